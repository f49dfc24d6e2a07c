//! Counts and times the driver's work, and logs each failure once.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use std::time::Instant;
use tonic::{Code, Response, Status};

#[derive(Clone, PartialEq, Eq, Hash, Debug, EncodeLabelSet)]
struct Operation {
    operation: &'static str,
}

/// The metrics of one process.
#[derive(Clone, Debug)]
pub struct Metrics {
    seconds: Family<Operation, Histogram>,
    failures: Family<Operation, Counter>,
}

impl Metrics {
    /// Registers them.
    pub fn new(registry: &mut Registry) -> Self {
        let histogram: fn() -> Histogram = || Histogram::new(exponential_buckets(0.01, 4.0, 8));
        let metrics =
            Self { seconds: Family::new_with_constructor(histogram), failures: Family::default() };

        let registry = registry.sub_registry_with_prefix("spline_csi");
        registry.register("operation_seconds", "Time of operations", metrics.seconds.clone());
        registry.register("failures", "Operations that have failed", metrics.failures.clone());
        metrics
    }

    /// Does the work of a call.
    pub(crate) async fn call<T>(
        &self,
        operation: &'static str,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<Response<T>, Status> {
        let (begun, label) = (Instant::now(), Operation { operation });
        let result = work.await;
        self.seconds.get_or_create(&label).observe(begun.elapsed().as_secs_f64());

        if let Err(status) = &result
            && status.code() != Code::Aborted
        {
            self.failures.get_or_create(&label).inc();
            tracing::warn!(operation, code = ?status.code(), error = status.message(), "failed");
        }
        result.map(Response::new)
    }
}
