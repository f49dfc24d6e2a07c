//! How busy each part is while a workload runs. Must not know what the workload does.

use rustix::time::{ClockId, clock_gettime};
use serde::Serialize;
use spline_admin::MdsClient;
use spline_admin::activity::{Disk, VolumeOrder};
use spline_rpc::activity_reporter::OFTEN;
use std::collections::{BTreeMap, BTreeSet};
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
    /// The busiest IO thread of the pool's chunkservers.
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

/// The chunkservers of the measured pool.
pub(super) struct Watch<'a> {
    mds: &'a MdsClient,
    chunkservers: BTreeSet<u32>,
}

impl<'a> Watch<'a> {
    /// It is empty on a tenant's host, which may not see chunkservers.
    pub(super) async fn of_pool(mds: &'a MdsClient, pool: &str) -> spline_admin::Result<Self> {
        let all = match mds.status().await {
            Err(spline_admin::Error::Refused { .. }) => Vec::new(),
            status => status?.chunkservers,
        };
        let chunkservers = all.iter().filter(|it| it.pool == pool).map(|it| it.id).collect();
        Ok(Self { mds, chunkservers })
    }

    /// Does `work`, and measures meanwhile. The first call makes the chunkservers report often,
    /// which takes some seconds.
    pub(super) async fn during<T>(&self, work: impl Future<Output = T>) -> (T, Usage) {
        let (begun, command_before, host_before) =
            (Instant::now(), thread_time(), HostTicks::now());
        let (mut threads, mut disks) = (Means::default(), Means::default());
        let watching = async {
            loop {
                let reports = self.reports().await;
                for report in reports.iter().filter(|_| begun.elapsed() >= REPORT_LAG) {
                    threads.add(report.id, report.thread_busy_percent);
                    disks.add(report.id, report.disk_busy_percent);
                }
                tokio::time::sleep(OFTEN).await;
            }
        };
        let done = tokio::select! {
            done = work => done,
            never = watching => never,
        };

        let command_share = (thread_time() - command_before).div_duration_f64(begun.elapsed());
        let usage = Usage {
            command_percent: (100.0 * command_share) as u32,
            host_percent: host_before.and_then(|before| HostTicks::now()?.percent_since(before)),
            thread: threads.busiest(),
            disk: disks.busiest(),
        };
        (done, usage)
    }

    /// None if the metadata servers have no fresh ones. The workload needs none of them.
    async fn reports(&self) -> Vec<Disk> {
        let activity = self.mds.activity(VolumeOrder::Iops, 1).await.ok();
        let mut disks = activity.filter(|it| it.settled).unwrap_or_default().disks;
        disks.retain(|disk| disk.up && self.chunkservers.contains(&disk.id));
        disks
    }
}

/// The reports on one part, by chunkserver.
#[derive(Default)]
struct Means(BTreeMap<u32, Mean>);

#[derive(Default)]
struct Mean {
    sum: u32,
    count: u32,
}

impl Means {
    fn add(&mut self, chunkserver: u32, percent: Option<u32>) {
        let mean = self.0.entry(chunkserver).or_default();
        if let Some(percent) = percent {
            mean.sum += percent.min(100);
            mean.count += 1;
        }
    }

    /// `None` unless each chunkserver has reported: a silent one may be the busiest.
    fn busiest(&self) -> Option<Busiest> {
        let mut busiest = None::<Busiest>;
        for (&chunkserver, mean) in &self.0 {
            let percent = mean.sum.checked_div(mean.count)?;
            busiest = busiest
                .filter(|it| it.percent >= percent)
                .or(Some(Busiest { chunkserver, percent }));
        }
        busiest
    }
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
    fn one_report_does_not_decide_and_a_silent_chunkserver_leaves_it_open() {
        let mut means = Means::default();
        for (id, percent) in [(1, 60), (2, 10), (1, 70), (2, 100)] {
            means.add(id, Some(percent));
        }
        assert_eq!(means.busiest(), Some(Busiest { chunkserver: 1, percent: 65 }));

        means.add(3, None);
        assert_eq!(means.busiest(), None);
    }

    #[test]
    fn a_host_that_waits_for_its_disks_is_not_busy() {
        let before = HostTicks::parse("cpu  1 1 1 1 1 1 1 1 1 1\ncpu0 1").expect("parses");
        let after = HostTicks::parse("cpu  11 2 6 26 51 3 4 5 9 9\n").expect("parses");
        assert_eq!(after.percent_since(before), Some(25));
        assert_eq!(after.percent_since(after), None);
        assert!(HostTicks::parse("cpu  1 2 3").is_none());
    }
}
