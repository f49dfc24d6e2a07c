//! The clocks of a host, as functions of the simulated time.

use std::time::Duration;

/// How long a host has been up at the start. Programs subtract durations from the present.
const UPTIME: Duration = Duration::from_hours(100);
/// The date at the start: 1 January 2026.
const DATE_SECONDS: u64 = 1_767_225_600;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    /// Its speed, in thousandths of the right one.
    pub(crate) permille: u32,
    /// By how much its date is ahead.
    pub(crate) ahead: Duration,
    /// By so many seconds its date has been set forward, or back.
    pub(crate) step_seconds: i64,
    /// For how long the host has been suspended.
    pub(crate) suspended: Duration,
    /// For how long a hypervisor has paused it. None of its clocks counts that time.
    pub(crate) paused: Duration,
}

impl Clock {
    pub(crate) const EXACT: Self = Self {
        permille: 1000,
        ahead: Duration::ZERO,
        step_seconds: 0,
        suspended: Duration::ZERO,
        paused: Duration::ZERO,
    };

    /// What the clock `id` of clock_gettime(2) shows.
    pub(crate) fn read(&self, id: libc::clockid_t, now: Duration) -> Duration {
        let now = now - self.paused;
        let counted = |time: Duration| {
            Duration::from_nanos(time.as_nanos() as u64 * u64::from(self.permille) / 1000)
        };
        match id {
            libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => {
                let date = DATE_SECONDS.saturating_add_signed(self.step_seconds);
                Duration::from_secs(date) + self.ahead + counted(now)
            }
            libc::CLOCK_BOOTTIME => UPTIME + counted(now),
            _ => UPTIME + counted(now - self.suspended),
        }
    }

    /// The simulated time in which this clock counts `time`.
    pub(crate) fn time_for(&self, time: Duration) -> Duration {
        time.saturating_mul(1000) / self.permille
    }
}
