//! Tells how fast and how full this disk is: to the metadata server for `spline top`, and as
//! metrics.
//!
//! [`Activity::run`] loops from start to shutdown. It is apart from the heartbeat, which writes
//! files and so waits for a disk that hangs. Must not know: copysets, orders.

use crate::metrics::Metrics;
use crate::store::Disk;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use spline_disk::{BusyTimes, DiskQueue};
use spline_raft::LogSpaceNeeds;
use spline_raft::wal::sync_latency::Syncs;
use spline_rpc::activity_reporter::{OFTEN, report_disk};
use spline_rpc::cluster_id::ClusterId;
use spline_rpc::mds as pb;
use spline_rpc::metadata_leader::Leader;
use spline_types::ChunkserverId;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// The activity of one chunkserver.
pub(crate) struct Activity {
    id: ChunkserverId,
    log: LogSpaceNeeds,
    disk: Arc<Disk>,
    queue: DiskQueue,
    written_once: Counter,
    used: Gauge,
    capacity: Gauge,
}

impl Activity {
    /// Registers the metrics.
    pub(crate) fn new(
        id: ChunkserverId,
        log: LogSpaceNeeds,
        disk: Arc<Disk>,
        queue: DiskQueue,
        metrics: &Metrics,
        registry: &mut Registry,
    ) -> Self {
        let (used, capacity) = (Gauge::default(), Gauge::default());
        let identity = Family::<[(&str, u32); 1], Gauge>::default();
        identity.get_or_create(&[("chunkserver", id.get())]).set(1);
        let registry = registry.sub_registry_with_prefix("spline_chunkserver");
        registry.register("identity", "always 1; the label is the chunkserver's id", identity);
        registry.register("used_bytes", "space that chunks use", used.clone());
        registry.register("capacity_bytes", "space that chunks may use", capacity.clone());
        disk.io.metrics.add_to(registry);
        registry.register("maps_kept", "maps of chunks kept for snapshots", disk.kept_maps.clone());
        registry.register(
            "maps_dropped",
            "kept maps dropped with their snapshots",
            disk.dropped_maps.clone(),
        );
        registry.register(
            "maps_freed",
            "maps of deleted volumes and snapshots and of replaced replicas that were freed",
            disk.freed_maps.clone(),
        );
        registry.register(
            "copied_on_write_bytes",
            "bytes copied out of shared slots",
            disk.slabs.copied.clone(),
        );
        registry.register(
            "redirected_writes",
            "writes to shared slots that split their part",
            disk.slabs.redirected.clone(),
        );
        registry.register("merges", "split parts whose slots were merged", disk.merges.clone());
        registry.register("merged_bytes", "bytes moved by merges", disk.merged_bytes.clone());
        Self { id, log, disk, queue, written_once: metrics.written_once.clone(), used, capacity }
    }

    /// Reports to the metadata servers of `cluster` until `stop`.
    pub(crate) async fn run(
        self,
        mds: Arc<Leader>,
        cluster: Option<ClusterId>,
        stop: CancellationToken,
    ) {
        let reporting = async {
            // What the start has written belongs to no period.
            self.log.take_syncs();
            let mut before = self.totals();
            let mut pause = OFTEN;
            loop {
                let usage = self.disk.slabs.usage();
                self.used.set(usage.used.try_into().unwrap_or(i64::MAX));
                self.capacity.set(usage.capacity.try_into().unwrap_or(i64::MAX));
                tokio::time::sleep(pause).await;
                let (syncs, after) = (self.log.take_syncs(), self.totals());
                let report = activity_report(self.id, syncs, before, after);
                before = after;
                pause = report_disk(&mds, cluster.as_ref(), report).await;
            }
        };
        stop.run_until_cancelled(reporting).await;
    }

    fn totals(&self) -> Totals {
        Totals {
            at: Instant::now(),
            bypassed: self.written_once.get(),
            busy: self.queue.busy_times(),
        }
    }
}

/// Counts since the start of the process.
#[derive(Clone, Copy)]
struct Totals {
    at: Instant,
    /// Bytes that were written outside of the log.
    bypassed: u64,
    busy: BusyTimes,
}

/// The report of the period between two totals.
fn activity_report(
    id: ChunkserverId,
    syncs: Syncs,
    before: Totals,
    after: Totals,
) -> pb::DiskActivity {
    let (now, bypassed) = (after.at, after.bypassed - before.bypassed);
    let seconds = (now - before.at).as_secs_f64();
    let percent = |busy: Duration| Some((100.0 * busy.as_secs_f64() / seconds).min(100.0) as u32);
    let micros = |time: Duration| time.as_micros() as u64;
    let running = syncs.running_since.map(|since| micros(now - since));
    pb::DiskActivity {
        chunkserver_id: id.get(),
        syncs_per_second: syncs.count as f64 / seconds,
        sync_us: micros(syncs.time).checked_div(syncs.count).or(running),
        slowest_sync_us: (syncs.count > 0).then(|| micros(syncs.slowest)).max(running),
        write_bytes_per_second: ((syncs.bytes + bypassed) as f64 / seconds) as u64,
        disk_busy_percent: percent(after.busy.disk - before.busy.disk),
        thread_busy_percent: percent(after.busy.thread - before.busy.thread),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The report of two seconds.
    fn report(syncs: Syncs, since: Instant, busy: BusyTimes) -> pb::DiskActivity {
        let before = Totals { at: since, bypassed: 7, busy: BusyTimes::default() };
        let after = Totals { at: since + Duration::from_secs(2), bypassed: 1007, busy };
        activity_report(ChunkserverId::new(1), syncs, before, after)
    }

    #[test]
    fn work_that_began_before_the_period_makes_it_no_more_than_full() {
        let busy = BusyTimes { disk: Duration::from_millis(500), thread: Duration::from_secs(3) };
        let it = report(Syncs::default(), Instant::now(), busy);
        assert_eq!((it.disk_busy_percent, it.thread_busy_percent), (Some(25), Some(100)));
    }

    #[test]
    fn a_disk_that_hangs_is_slow_and_not_idle() {
        let (since, ms) = (Instant::now(), Duration::from_millis);
        let told = |syncs| {
            let it = report(syncs, since, BusyTimes::default());
            (it.sync_us, it.slowest_sync_us, it.write_bytes_per_second)
        };
        let busy =
            Syncs { count: 4, bytes: 3000, time: ms(8), slowest: ms(5), running_since: None };
        assert_eq!(told(busy), (Some(2000), Some(5000), 2000));
        assert_eq!(told(Syncs::default()), (None, None, 500));
        let hung = Syncs { running_since: Some(since), ..Syncs::default() };
        assert_eq!(told(hung), (Some(2_000_000), Some(2_000_000), 500));
    }
}
