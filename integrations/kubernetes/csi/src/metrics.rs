//! Counts and times the driver's work, and logs each failure once.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use spline_process::metrics::declare_metrics;
use std::time::Instant;
use tonic::{Code, Response, Status};

#[derive(Clone, PartialEq, Eq, Hash, Debug, EncodeLabelSet)]
struct Operation {
    operation: &'static str,
}

declare_metrics! {
    /// The metrics of one process.
    #[derive(Clone, Debug)]
    pub struct Metrics {
        seconds: Family<Operation, Histogram>
            = Family::new_with_constructor(|| Histogram::new(exponential_buckets(0.01, 4.0, 8)))
            => "operation_seconds", "Time of operations";
        failures: Family<Operation, Counter> => "failures", "Operations that have failed";
    }

    pub fn new(registry) with prefix "spline_csi";
}

impl Metrics {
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
