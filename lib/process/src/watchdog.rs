//! systemd's watchdog (`WatchdogSec=`): systemd kills and restarts a process that does not report
//! in time that it is working.
//!
//! Called first by [`crate::readiness`], then by the code that can tell whether the process makes
//! progress. This module has no thread and no timer: the caller reports, and only while work gets
//! done. Must not know: what work.

use sd_notify::NotifyState;
use std::time::Duration;

/// Reports within the time that systemd waits. One of them may be late.
const FEEDINGS: u32 = 3;

/// The watchdog of this service.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Watchdog {
    limit: Duration,
}

impl Watchdog {
    /// The watchdog that systemd has set for this service (`WATCHDOG_USEC`), if any. `WATCHDOG_PID`
    /// is ignored: it names the process that systemd started, and another one may have replaced
    /// that. systemd itself ignores reports of processes that are not the service's main process.
    pub fn of_environment() -> Option<Self> {
        Self::parse(&std::env::var("WATCHDOG_USEC").ok()?)
    }

    pub(crate) fn parse(microseconds: &str) -> Option<Self> {
        let limit = Duration::from_micros(microseconds.parse().ok()?);
        (!limit.is_zero()).then_some(Self { limit })
    }

    /// How long systemd waits before it kills the process.
    pub const fn limit(&self) -> Duration {
        self.limit
    }

    /// How often to call [`Self::feed`].
    pub fn period(&self) -> Duration {
        self.limit / FEEDINGS
    }

    /// Reports that this process is working (`WATCHDOG=1`).
    pub fn feed(&self) {
        crate::readiness::notify(&[NotifyState::Watchdog]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_fed_often_enough() {
        let watchdog = Watchdog::parse("10000000").expect("a watchdog");
        assert_eq!(watchdog.limit(), Duration::from_secs(10));
        assert!(watchdog.period() * 2 < watchdog.limit(), "{:?}", watchdog.period());
        assert_eq!(Watchdog::parse("0"), None, "none is kept");
        assert_eq!(Watchdog::parse("soon"), None);
    }
}
