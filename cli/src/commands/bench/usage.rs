//! How busy each part is while a workload runs. Must not know what the workload does.

use rustix::time::{ClockId, clock_gettime};
use serde::Serialize;
use spline_admin::MdsClient;
use spline_admin::activity::{Disk, VolumeOrder};
use spline_rpc::activity_reporter::OFTEN;
use std::time::{Duration, Instant};

/// A chunkserver's report may be one period old, and covers the period before that.
const REPORT_LAG: Duration = OFTEN.saturating_mul(2);

/// Shares of the time in which a part had work. `None` if that is not known.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub(super) struct Usage {
    /// The one thread of this command.
    pub(super) command_percent: u32,
    /// All processors of this host.
    pub(super) host_percent: Option<u32>,
    /// The busiest IO thread of a chunkserver, shortly before the end.
    pub(super) thread: Option<Busiest>,
    /// The busiest disk, likewise.
    pub(super) disk: Option<Busiest>,
}

/// A part of a chunkserver.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub(super) struct Busiest {
    pub(super) chunkserver: u32,
    pub(super) percent: u32,
}

/// Makes the chunkservers report often. They take some seconds to learn that.
pub(super) async fn begin_watching(mds: &MdsClient) {
    reports(mds).await;
}

/// Does `work`, and measures meanwhile.
pub(super) async fn during<T>(mds: &MdsClient, work: impl Future<Output = T>) -> (T, Usage) {
    let (begun, command_before, host_before) = (Instant::now(), thread_time(), HostTicks::now());
    let mut disks = Vec::new();
    let watching = async {
        loop {
            let found = reports(mds).await;
            if let Some(found) = found.filter(|_| begun.elapsed() >= REPORT_LAG) {
                disks = found;
            }
            tokio::time::sleep(OFTEN).await;
        }
    };
    let done = tokio::select! {
        done = work => done,
        never = watching => never,
    };

    let busiest = |percent: fn(&Disk) -> Option<u32>| {
        let of = |disk: &Disk| Some(Busiest { chunkserver: disk.id, percent: percent(disk)? });
        disks.iter().filter_map(of).max_by_key(|it| it.percent)
    };
    let command_share = (thread_time() - command_before).div_duration_f64(begun.elapsed());
    let usage = Usage {
        command_percent: (100.0 * command_share) as u32,
        host_percent: host_before.and_then(|before| HostTicks::now()?.percent_since(before)),
        thread: busiest(|disk| disk.thread_busy_percent),
        disk: busiest(|disk| disk.disk_busy_percent),
    };
    (done, usage)
}

/// `None` if the metadata servers have no fresh ones. The workload needs none of them.
async fn reports(mds: &MdsClient) -> Option<Vec<Disk>> {
    let activity = mds.activity(VolumeOrder::Iops, 1).await.ok()?;
    activity.settled.then_some(activity.disks)
}

fn thread_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

/// The times of all processors since the host has started.
#[derive(Clone, Copy)]
struct HostTicks {
    busy: u64,
    all: u64,
}

impl HostTicks {
    fn now() -> Option<Self> {
        Self::parse(&std::fs::read_to_string("/proc/stat").ok()?)
    }

    fn parse(stat: &str) -> Option<Self> {
        let numbers = stat.lines().next()?.split_whitespace().skip(1).map(|it| it.parse().ok());
        let ticks: Vec<u64> = numbers.collect::<Option<_>>()?;
        // The times of guests follow, and are a part of the first two.
        let [user, nice, system, idle, iowait, irq, softirq, steal] = *ticks.first_chunk()?;
        let busy = user + nice + system + irq + softirq + steal;
        Some(Self { busy, all: busy + idle + iowait })
    }

    fn percent_since(self, before: Self) -> Option<u32> {
        let busy = self.busy.checked_sub(before.busy)?;
        (100 * busy).checked_div(self.all.checked_sub(before.all)?)?.try_into().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_that_waits_for_its_disks_is_not_busy() {
        let before = HostTicks::parse("cpu  1 1 1 1 1 1 1 1 1 1\ncpu0 1").expect("parses");
        let after = HostTicks::parse("cpu  11 2 6 26 51 3 4 5 9 9\n").expect("parses");
        assert_eq!(after.percent_since(before), Some(25));
        assert_eq!(after.percent_since(after), None);
        assert!(HostTicks::parse("cpu  1 2 3").is_none());
    }
}
