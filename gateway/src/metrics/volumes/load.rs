//! The load of each volume: its data and its requests in flight as metrics, and all its counters as
//! a [`Sample`] for `spline top`.
//!
//! Used by [`volumes`](super). Requests in flight are not counted here: the sessions are asked when
//! somebody looks.

use super::{Counters, OTHERS, Volumes};
use prometheus_client::encoding::{MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::{Registry, Unit};
use spline_link::loan_counters::LATENCIES;
use spline_types::lock::Mutex;
use spline_types::{BlockOp, VolumeName};
use std::fmt;
use std::sync::atomic::Ordering;

/// The operations that carry data.
const WITH_DATA: [BlockOp; 2] = [BlockOp::Read, BlockOp::Write];

/// Returns the requests in flight of a session; `None` once it has ended.
pub(crate) type Probe = Box<dyn Fn() -> Option<u64> + Send>;

/// The probes of all sessions that are counted under one label.
#[derive(Default)]
pub(super) struct Inflight(Mutex<Vec<Probe>>);

impl fmt::Debug for Inflight {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.now().fmt(f)
    }
}

impl Inflight {
    pub(super) fn follow(&self, probe: Probe) {
        let mut probes = self.0.lock();
        probes.retain(|probe| probe().is_some());
        probes.push(probe);
    }

    /// `None` if no session is open.
    fn now(&self) -> Option<u64> {
        self.0.lock().iter().filter_map(|probe| probe()).reduce(|a, b| a + b)
    }
}

/// The counters of a volume at one moment. All but `inflight` only grow.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sample {
    /// Reads and writes.
    pub(crate) requests: [u64; 2],
    /// Their data.
    pub(crate) bytes: [u64; 2],
    /// Requests of all kinds, by latency.
    pub(crate) latencies: [u64; LATENCIES],
    /// Their time, all together.
    pub(crate) nanoseconds: u64,
    pub(crate) faults: u64,
    pub(crate) held: u64,
    /// `None` if the volume is closed.
    pub(crate) inflight: Option<u64>,
}

impl Counters {
    fn sample(&self) -> Sample {
        let classes = self.latency.each_ref().map(|latency| latency.counts());
        Sample {
            requests: WITH_DATA.map(|op| classes[op.index()].iter().sum()),
            bytes: WITH_DATA.map(|op| self.bytes[op.index()].load(Ordering::Relaxed)),
            latencies: std::array::from_fn(|class| classes.iter().map(|of_op| of_op[class]).sum()),
            nanoseconds: self
                .latency
                .iter()
                .map(|latency| latency.nanoseconds())
                .fold(0, u64::wrapping_add),
            faults: self.faults.iter().map(|count| count.load(Ordering::Relaxed)).sum(),
            held: self.limited.count(),
            inflight: self.inflight.now(),
        }
    }
}

impl Volumes {
    /// Samples of the volumes that are `wanted`, and of those that are counted together, by label.
    pub(in crate::metrics) fn samples(
        &self,
        wanted: impl Fn(&VolumeName) -> bool,
    ) -> Vec<(String, Sample)> {
        let is_wanted =
            |label: &str| label == OTHERS || label.parse().is_ok_and(|name| wanted(&name));
        let shown = self.shown().into_iter().filter(|(label, _)| is_wanted(label));
        shown.map(|(label, counters)| (label, counters.sample())).collect()
    }
}

pub(super) fn register(volumes: &Volumes, registry: &mut Registry) {
    registry.register_with_unit(
        "volume_data",
        "Data of requests that succeeded, by volume and operation",
        Unit::Bytes,
        volumes.metric(MetricType::Counter, data),
    );
    registry.register(
        "volume_inflight_requests",
        "Requests in flight, by volume",
        volumes.metric(MetricType::Gauge, requests),
    );
}

fn data(encoder: &mut MetricEncoder<'_>, volume: &str, counters: &Counters) -> fmt::Result {
    for op in WITH_DATA {
        let bytes = counters.bytes[op.index()].load(Ordering::Relaxed);
        if bytes > 0 || volume != OTHERS {
            let labels = [("volume", volume), ("op", op.name())];
            encoder.encode_family(&labels)?.encode_counter::<NoLabelSet, _, u64>(&bytes, None)?;
        }
    }
    Ok(())
}

fn requests(encoder: &mut MetricEncoder<'_>, volume: &str, counters: &Counters) -> fmt::Result {
    if let Some(requests) = counters.inflight.now() {
        encoder.encode_family(&[("volume", volume)])?.encode_gauge(&requests)?;
    }
    Ok(())
}
