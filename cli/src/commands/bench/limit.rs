//! Names the part that limits a workload. Pure.

use super::usage::{Busiest, Usage};
use serde::Serialize;

/// A part that has work for this share of the time counts as the limit. Requests move in batches,
/// so even the limiting part pauses.
const BUSY_PERCENT: u32 = 80;

/// What keeps a workload from being faster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Limit {
    /// The one thread of this command.
    Command,
    /// The processors of this host.
    Host,
    /// The IO thread of a chunkserver.
    Chunkserver,
    Disk,
    /// One request at a time passes the parts one after the other.
    Latency,
    /// Nothing that is measured is busy.
    Network,
    /// The chunkservers have not reported.
    Unknown,
}

impl Limit {
    /// Processors are judged first. One that is busy is certainly a limit, while a disk that always
    /// has a request may still take more at once.
    pub(super) fn of(usage: &Usage, depth: usize) -> Self {
        let percent = |part: Option<Busiest>| part.map(|it| it.percent);
        let parts = [
            (Self::Command, Some(usage.command_percent)),
            (Self::Chunkserver, percent(usage.thread).filter(|_| !is_busy(usage.host_percent))),
            (Self::Host, usage.host_percent),
            (Self::Disk, percent(usage.disk)),
        ];

        match parts.into_iter().find(|(_, percent)| is_busy(*percent)) {
            Some((limit, _)) => limit,
            None if depth == 1 => Self::Latency,
            None if usage.disk.is_some() => Self::Network,
            None => Self::Unknown,
        }
    }

    /// In words, with the figure that it rests on.
    pub(super) fn describe(self, usage: &Usage) -> String {
        let of_server = |what: &str, part: Option<Busiest>| {
            let text = |it: Busiest| format!("{what} {}, {} % busy", it.chunkserver, it.percent);
            part.map(text).unwrap_or_default()
        };
        match self {
            Self::Command => format!("this command's thread, {} % busy", usage.command_percent),
            Self::Host => {
                format!("this host's CPUs, {} % busy", usage.host_percent.unwrap_or_default())
            }
            Self::Chunkserver => of_server("the CPU of chunkserver", usage.thread),
            Self::Disk => of_server("the disk of chunkserver", usage.disk),
            Self::Latency => "the latency of each part".to_owned(),
            Self::Network => "the network, or the depth".to_owned(),
            Self::Unknown => "unknown, not all disks have reported".to_owned(),
        }
    }
}

fn is_busy(percent: Option<u32>) -> bool {
    percent >= Some(BUSY_PERCENT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_is_the_first_busy_part() {
        let judge = |[command_percent, host, thread, disk]: [u32; 4], depth| {
            let [thread, disk] =
                [thread, disk].map(|percent| Some(Busiest { chunkserver: 7, percent }));
            let usage = Usage { command_percent, host_percent: Some(host), thread, disk };
            Limit::of(&usage, depth).describe(&usage)
        };

        assert_eq!(judge([99, 90, 90, 90], 32), "this command's thread, 99 % busy");
        assert_eq!(judge([20, 20, 95, 99], 32), "the CPU of chunkserver 7, 95 % busy");
        // A thread that waits for a processor of this host only seems busy.
        assert_eq!(judge([20, 90, 95, 99], 32), "this host's CPUs, 90 % busy");
        assert_eq!(judge([20, 20, 20, 85], 1), "the disk of chunkserver 7, 85 % busy");
        assert_eq!(judge([20, 20, 20, 20], 1), "the latency of each part");
        assert_eq!(judge([20, 20, 20, 20], 32), "the network, or the depth");
    }

    #[test]
    fn without_reports_the_network_is_not_blamed() {
        assert_eq!(Limit::of(&Usage::default(), 32), Limit::Unknown);
    }
}
