//! The clock of leases, promises and grants. It counts the time for which the machine is suspended.
//!
//! Everything that decides whether one of them still holds reads this clock. std's `Instant`
//! (CLOCK_MONOTONIC) stops during a suspension, while the peers keep running and elect another
//! leader. tokio's timers stop too, so they only decide when to check again, never what holds.

use std::ops::Add;
use std::time::Duration;

use nix::time::{ClockId, clock_gettime};

/// A moment of CLOCK_BOOTTIME (clock_getres(2)): the time since the machine started, including
/// suspensions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Moment(Duration);

impl Moment {
    /// The present moment.
    #[expect(clippy::missing_panics_doc, reason = "every Linux has this clock")]
    pub fn now() -> Moment {
        Moment(clock_gettime(ClockId::CLOCK_BOOTTIME).expect("Linux has this clock").into())
    }

    /// The time since this moment; zero if it is in the future.
    pub fn elapsed(self) -> Duration {
        Moment::now().since(self)
    }

    /// The time from `earlier` to this moment; zero if `earlier` is later.
    pub fn since(self, earlier: Moment) -> Duration {
        self.0.saturating_sub(earlier.0)
    }

    /// The moment that is `duration` earlier, but not before the start of the machine.
    #[must_use]
    pub fn before(self, duration: Duration) -> Moment {
        Moment(self.0.saturating_sub(duration))
    }
}

impl Add<Duration> for Moment {
    type Output = Moment;

    fn add(self, duration: Duration) -> Moment {
        Moment(self.0.saturating_add(duration))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    #[test]
    fn moments_are_ordered_and_differences_never_negative() {
        let (first, later) = (Moment(Duration::from_secs(5)), Moment(Duration::from_secs(7)));
        assert_eq!(
            (later.since(first), first.since(later)),
            (Duration::from_secs(2), Duration::ZERO)
        );
        assert_eq!(
            (first + Duration::from_secs(2), later.before(DAY)),
            (later, Moment(Duration::ZERO))
        );
        assert!(Moment::now() <= Moment::now() && (Moment::now() + DAY).elapsed().is_zero());
    }

    mod system {
        use std::process::Command;

        use super::*;

        /// Set in the child process, whose clock is a day ahead.
        const IN_THE_FUTURE: &str = "SPLINE_TEST_IN_THE_FUTURE";

        /// After a suspension of a day, CLOCK_BOOTTIME is a day ahead of CLOCK_MONOTONIC. A time
        /// namespace can imitate that.
        #[test]
        fn a_suspension_counts() {
            if std::env::var_os(IN_THE_FUTURE).is_some() {
                println!("moment={}", Moment::now().0.as_secs());
                return;
            }
            let before = Moment::now();
            let mut unshare = Command::new("unshare");
            let me = std::env::current_exe().expect("this program");
            unshare.args(["--time", "--boottime", &DAY.as_secs().to_string()]).arg(me);
            unshare.args(["--exact", "--nocapture", "clock::tests::system::a_suspension_counts"]);
            let output = unshare
                .env(IN_THE_FUTURE, "1")
                .output()
                .expect("unshare of util-linux 2.36 or newer");
            let text = String::from_utf8_lossy(&output.stdout);
            let moment = text.split("moment=").nth(1).and_then(|rest| rest.lines().next());
            let moment = moment.unwrap_or_else(|| panic!("it has said its time: {output:?}"));
            let moment = Duration::from_secs(moment.trim().parse().expect("a number"));
            assert!(
                moment + Duration::from_secs(1) > before.0 + DAY,
                "{moment:?} after {before:?}"
            );
        }
    }
}
