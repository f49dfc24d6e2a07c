//! Metrics of each volume: how long requests take, and which errors guests get. Errors are also
//! logged.
//!
//! Called by [`Metrics`](super::Metrics). A session holds the counters of its volume, so that a
//! request needs no lookup. A volume is shown as long as somebody holds its counters, and [`KEPT`]
//! longer. `bounded`: at most [`LABELLED_MAX`] volumes have labels of their own.

mod limits;
pub(crate) mod load;

use super::latency::Latency;
use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::{Registry, Unit};
use spline_link::loan_counters::OpCounters;
use spline_types::lock::Mutex;
use spline_types::{BlockOp, Fault, VolumeLimits, VolumeName};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Most volumes with labels of their own. One takes about 70 lines or 7 KB of the metrics page, so
/// all take 4 MB, which a scraper can still read. Further volumes are counted together.
const LABELLED_MAX: usize = 512;
/// How long a volume is shown after it is closed. A guest's last errors often come milliseconds
/// before that, and a scraper reads the page about once a minute.
const KEPT: Duration = Duration::from_secs(600);
/// The label of all volumes without one of their own. No volume can have this name.
const OTHERS: &str = "(others)";

/// The counters of one volume.
#[derive(Debug)]
pub(crate) struct VolumeMetrics {
    name: VolumeName,
    counters: Arc<Counters>,
}

#[derive(Debug, Default)]
struct Counters {
    latency: [Latency; BlockOp::ALL.len()],
    /// Data of requests that succeeded.
    bytes: [AtomicU64; BlockOp::ALL.len()],
    inflight: load::Inflight,
    faults: [AtomicU64; Fault::ALL.len()],
    limited: limits::LimitCounters,
    /// When the counters were last dropped by a session.
    left: Mutex<Option<Instant>>,
}

impl Drop for VolumeMetrics {
    fn drop(&mut self) {
        *self.counters.left.lock() = Some(Instant::now());
    }
}

impl VolumeMetrics {
    /// Counts a request that has succeeded or failed.
    pub(super) fn ended(&self, op: BlockOp, fault: Option<Fault>, took: Duration) {
        self.counters.latency[op.index()].observe(took);
        if let Some(fault) = fault {
            self.failed(op, fault, 1);
        }
    }

    /// Counts the data of requests that succeeded.
    pub(super) fn moved(&self, op: BlockOp, bytes: u64) {
        self.counters.bytes[op.index()].fetch_add(bytes, Ordering::Relaxed);
    }

    /// Shows the requests in flight of a session until it ends.
    pub(crate) fn follow_inflight(&self, probe: load::Probe) {
        self.counters.inflight.follow(probe);
    }

    /// Counts a request that had to wait for `time` because of the volume's limits.
    pub(crate) fn held(&self, time: Duration) {
        self.counters.limited.held(time);
    }

    /// Shows these limits from now on.
    pub(crate) fn follow(&self, limits: watch::Receiver<VolumeLimits>) {
        self.counters.limited.follow(limits);
    }

    /// As [`Metrics::reported`](super::Metrics::reported).
    pub(super) fn reported(&self, op: BlockOp, counts: &OpCounters) {
        self.counters.latency[op.index()].add(counts);
        self.moved(op, counts.bytes);
        for (fault, count) in Fault::ALL.into_iter().zip(counts.faults) {
            self.failed(op, fault, count.into());
        }
    }

    fn failed(&self, op: BlockOp, fault: Fault, count: u64) {
        if count == 0
            || matches!((op, fault), (BlockOp::WriteZeroes { fast: true, .. }, Fault::Unsupported))
        {
            // The client asked for an error if zeroing is not faster than writing.
            return;
        }
        self.counters.faults[fault.index()].fetch_add(count, Ordering::Relaxed);
        // The log limits equal lines to one a minute. Another field, such as the operation, would
        // make each line different.
        tracing::warn!(
            volume = %self.name,
            fault = fault.name(),
            remedy = fault.remedy(),
            "requests of a guest fail"
        );
    }
}

/// A volume with labels of its own.
#[derive(Debug)]
struct LabelledVolume {
    held: Weak<VolumeMetrics>,
    counters: Arc<Counters>,
}

impl LabelledVolume {
    fn is_held(&self) -> bool {
        self.held.strong_count() > 0
    }

    /// Whether a scraper may not have read the last counts yet.
    fn is_news(&self, now: Instant) -> bool {
        self.is_held()
            || self.counters.left.lock().is_none_or(|left| now.duration_since(left) < KEPT)
    }
}

/// The counters of all volumes.
#[derive(Clone, Debug, Default)]
pub(super) struct Volumes {
    labelled: Arc<Mutex<BTreeMap<VolumeName, LabelledVolume>>>,
    /// The counters of all volumes without labels of their own.
    others: Arc<Counters>,
}

impl Volumes {
    /// Returns the counters of a volume: the existing ones if they are still held or shown,
    /// otherwise new ones.
    pub(super) fn of(&self, name: &VolumeName) -> Arc<VolumeMetrics> {
        let mut labelled = self.labelled.lock();
        let known = labelled.get(name);
        if let Some(held) = known.and_then(|known| known.held.upgrade()) {
            return held;
        }
        let lately = known.map(|known| Arc::clone(&known.counters));
        if lately.is_none() && labelled.len() >= LABELLED_MAX {
            labelled.retain(|_, volume| volume.is_held());
        }
        let has_label = lately.is_some() || labelled.len() < LABELLED_MAX;
        let counters =
            if has_label { lately.unwrap_or_default() } else { Arc::clone(&self.others) };
        let volume =
            Arc::new(VolumeMetrics { name: name.clone(), counters: Arc::clone(&counters) });
        if has_label {
            labelled
                .insert(name.clone(), LabelledVolume { held: Arc::downgrade(&volume), counters });
        }
        volume
    }

    /// The counters to show, by label.
    fn shown(&self) -> Vec<(String, Arc<Counters>)> {
        self.forget(Instant::now());
        let mut shown: Vec<_> = self
            .labelled
            .lock()
            .iter()
            .map(|(name, known)| (name.to_string(), Arc::clone(&known.counters)))
            .collect();
        shown.push((OTHERS.to_owned(), Arc::clone(&self.others)));
        shown
    }

    /// Removes volumes that were closed long ago.
    fn forget(&self, now: Instant) {
        self.labelled.lock().retain(|_, volume| volume.is_news(now));
    }

    fn metric(&self, kind: MetricType, encode: Encode) -> VolumesMetric {
        VolumesMetric { volumes: self.clone(), kind, encode }
    }

    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register_with_unit(
            "volume_request_latency",
            "From a request's last byte to its answer, by volume and operation",
            Unit::Seconds,
            self.metric(MetricType::Histogram, latencies),
        );
        registry.register(
            "volume_faults",
            "Requests that failed with an error for the guest, by volume and fault",
            self.metric(MetricType::Counter, faults),
        );
        limits::register(self, registry);
        load::register(self, registry);
    }
}

/// Encodes what one volume adds to a metric, from its label and its counters.
type Encode = fn(&mut MetricEncoder<'_>, &str, &Counters) -> fmt::Result;

/// One metric of all volumes.
#[derive(Debug)]
struct VolumesMetric {
    volumes: Volumes,
    kind: MetricType,
    encode: Encode,
}

impl EncodeMetric for VolumesMetric {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        for (volume, counters) in self.volumes.shown() {
            (self.encode)(&mut encoder, &volume, &counters)?;
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        self.kind
    }
}

/// Latencies by volume and operation, without operations that a volume has not seen.
fn latencies(encoder: &mut MetricEncoder<'_>, volume: &str, counters: &Counters) -> fmt::Result {
    for (op, latency) in BlockOp::ALL.iter().zip(&counters.latency) {
        if !latency.is_empty() {
            latency.encode(encoder.encode_family(&[("volume", volume), ("op", op.name())])?)?;
        }
    }
    Ok(())
}

/// Faults by volume. Faults that have not occurred are shown as 0, because an alert on an increase
/// needs an earlier value.
fn faults(encoder: &mut MetricEncoder<'_>, volume: &str, counters: &Counters) -> fmt::Result {
    for (fault, count) in Fault::ALL.iter().zip(&counters.faults) {
        let count = count.load(Ordering::Relaxed);
        if count > 0 || volume != OTHERS {
            let labels = [("volume", volume), ("fault", fault.name())];
            encoder.encode_family(&labels)?.encode_counter::<NoLabelSet, _, u64>(&count, None)?;
        }
    }
    Ok(())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use spline_types::Unavailable;

    pub(super) fn page(volumes: &Volumes) -> String {
        let (mut registry, mut text) = (Registry::default(), String::new());
        volumes.register(&mut registry);
        prometheus_client::encoding::text::encode(&mut text, &registry).expect("encodes");
        text
    }

    fn name(text: &str) -> VolumeName {
        text.parse().expect("a name")
    }

    #[test]
    fn a_volume_is_shown_while_it_is_held_and_until_every_scraper_has_come() {
        let volumes = Volumes::default();
        let (first, again) = (volumes.of(&name("vm/a")), volumes.of(&name("vm/a")));
        first.ended(BlockOp::Read, None, Duration::from_millis(1));
        again.ended(BlockOp::Write, Some(Fault::NoSpace), Duration::from_millis(1));
        let zeroes = BlockOp::WriteZeroes { no_hole: true, fast: true };
        again.ended(zeroes, Some(Fault::Unsupported), Duration::ZERO);
        drop(first);

        let shown = page(&volumes);
        for line in [
            "volume_faults_total{volume=\"vm/a\",fault=\"no_space\"} 1\n",
            "volume_request_latency_seconds_count{volume=\"vm/a\",op=\"read\"} 1\n",
            "volume_request_latency_seconds_count{volume=\"vm/a\",op=\"write\"} 1\n",
            // From which an alert sees the first one.
            "volume_faults_total{volume=\"vm/a\",fault=\"fenced\"} 0\n",
            "volume_faults_total{volume=\"vm/a\",fault=\"unsupported\"} 0\n",
        ] {
            assert!(shown.contains(line), "{line} in {shown}");
        }
        assert!(!shown.contains("flush") && !shown.contains(OTHERS), "{shown}");

        again.ended(BlockOp::Write, Some(Fault::Fenced), Duration::ZERO);
        drop(again);
        let fenced = "volume_faults_total{volume=\"vm/a\",fault=\"fenced\"} 1\n";
        assert!(page(&volumes).contains(fenced), "the last fault is seen after the close");

        let back = volumes.of(&name("vm/a"));
        volumes.forget(Instant::now() + 2 * KEPT);
        assert!(page(&volumes).contains(fenced), "a volume that comes back goes on");

        drop(back);
        volumes.forget(Instant::now() + 2 * KEPT);
        assert!(!page(&volumes).contains("vm/a"));
    }

    /// Keeps what is logged.
    #[derive(Clone, Default)]
    pub(crate) struct Log(pub(crate) Arc<Mutex<Vec<String>>>);

    impl tracing::Subscriber for Log {
        fn enabled(&self, _: &tracing::Metadata<'_>) -> bool {
            true
        }
        fn new_span(&self, _: &tracing::span::Attributes<'_>) -> tracing::span::Id {
            tracing::span::Id::from_u64(1)
        }
        fn record(&self, _: &tracing::span::Id, _: &tracing::span::Record<'_>) {}
        fn record_follows_from(&self, _: &tracing::span::Id, _: &tracing::span::Id) {}
        fn event(&self, event: &tracing::Event<'_>) {
            let mut line = String::new();
            let mut add = |field: &tracing::field::Field, value: &dyn fmt::Debug| {
                line += &format!("{field}={value:?} ");
            };
            event.record(&mut add);
            self.0.lock().push(line);
        }
        fn enter(&self, _: &tracing::span::Id) {}
        fn exit(&self, _: &tracing::span::Id) {}
    }

    #[test]
    fn what_guests_get_as_errors_is_one_message_for_each_volume_and_fault() {
        let log = Log::default();
        tracing::subscriber::with_default(log.clone(), || {
            let volumes = Volumes::default();
            let (a, b) = (volumes.of(&name("a")), volumes.of(&name("b")));
            for op in [BlockOp::Write, BlockOp::Flush, BlockOp::Discard] {
                a.ended(op, Some(Fault::NoSpace), Duration::ZERO);
                a.ended(op, None, Duration::ZERO);
                b.ended(op, Some(Fault::NoSpace), Duration::ZERO);
                b.ended(op, Some(Fault::Corrupt), Duration::ZERO);
            }
            for why in [Unavailable::NotLeader, Unavailable::Unreachable] {
                b.ended(BlockOp::Read, Some(Fault::Unavailable(why)), Duration::ZERO);
            }
        });
        // What is the same is written once a minute.
        let mut lines = log.0.lock().clone();
        lines.sort();
        lines.dedup();
        assert_eq!(lines.len(), 4, "{lines:?}");
        let remedy = format!("remedy={:?}", Fault::NoSpace.remedy());
        assert!(lines[0].contains("volume=a ") && lines[0].contains(&remedy), "{lines:?}");
        for (line, fault) in lines[1..].iter().zip(["corrupt", "no_space", "unavailable"]) {
            assert!(line.contains(&format!("volume=b fault={fault:?}")), "{lines:?}");
        }
    }

    #[test]
    fn volumes_beyond_the_limit_are_counted_together() {
        let volumes = Volumes::default();
        let mut held: Vec<_> =
            (0..LABELLED_MAX + 2).map(|number| volumes.of(&name(&format!("v{number}")))).collect();
        for volume in &held {
            volume.ended(BlockOp::Write, Some(Fault::NoSpace), Duration::ZERO);
        }
        let shown = page(&volumes);
        assert_eq!(shown.matches("fault=\"no_space\"} 1\n").count(), LABELLED_MAX);
        assert!(
            shown.contains("volume_faults_total{volume=\"(others)\",fault=\"no_space\"} 2\n"),
            "{shown}"
        );
        held.remove(0);
        volumes.of(&name("late")).ended(BlockOp::Write, Some(Fault::NoSpace), Duration::ZERO);
        assert!(!volumes.labelled.lock().contains_key(&name("v0")), "the place is free again");
    }
}
