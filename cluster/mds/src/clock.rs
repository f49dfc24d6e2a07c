//! The wall clock. Commands carry its time, so that applying them needs none.
//!
//! It may be set at any time, and the next leader has another. So [`unix_ms`] is for dates that are
//! only shown. A deadline in a row goes by a [`Reading`], and one that ends data also by
//! [`Retentions`]. A duration within one process takes a monotonic clock.

use nix::time::{ClockId, clock_gettime};
use spline_process::clock::Moment;
use spline_types::lock::Mutex;
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// A larger step of the wall clock is a jump.
const STEP_MAX: Duration = Duration::from_mins(1);
/// A jump that has lasted so long counts as a correction.
const DOUBT_TIME: Duration = Duration::from_hours(24);

/// The wall clock, in milliseconds since 1970.
pub(crate) fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

/// The wall clock, checked against the machine's uptime, for what a date ends for good. It
/// outlasts a leadership, and so does what it counts. Its locks come last.
#[derive(Debug)]
pub(crate) struct CheckedClock {
    reference: Mutex<Reference>,
    /// For how long this server has led, in all.
    led: Mutex<Duration>,
    /// Of the volumes in the trash.
    pub trash_retentions: Mutex<Retentions>,
    /// Of the tiers of deleted file systems.
    pub tier_retentions: Mutex<Retentions>,
}

/// The time, in milliseconds since 1970. After a jump it is unknown which side of the jump is
/// right.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Reading {
    /// For the question whether data has expired.
    pub earliest_ms: u64,
    /// For the time from which something is kept.
    pub latest_ms: u64,
    /// As if there were no jump. For what must end neither early nor late, such as a token.
    pub steady_ms: u64,
    /// How long the jump is still doubted; `None` without a jump.
    pub doubted_for: Option<Duration>,
}

/// Both clocks at one moment.
#[derive(Clone, Copy, Debug)]
struct Sample {
    unix_ms: u64,
    uptime: Duration,
}

#[derive(Debug)]
struct Reference {
    /// The last sample before any jump.
    trusted: Sample,
    /// The uptime at which the jump was first seen.
    jumped_at: Option<Duration>,
}

impl CheckedClock {
    /// Trusts the present time.
    pub(crate) fn start() -> Self {
        Self {
            reference: Mutex::new(Reference { trusted: Sample::now(), jumped_at: None }),
            led: Mutex::default(),
            trash_retentions: Mutex::default(),
            tier_retentions: Mutex::default(),
        }
    }

    /// Adds to the time for which this server has led.
    pub(crate) fn note_led(&self, time: Duration) {
        *self.led.lock() += time;
    }

    /// Whether data that is kept for `time` may end by its date, in a leadership of this age.
    pub(crate) fn is_trusted(&self, time: Duration, leadership_age: Duration) -> bool {
        leadership_age >= least_wait(time) || *self.led.lock() >= DOUBT_TIME
    }

    /// The time now.
    pub(crate) fn read(&self) -> Reading {
        self.reference.lock().read(Sample::now())
    }
}

/// How long a server waits before it ends data that is kept for `time`. A clock that is wrong from
/// the start can not be told from a long outage.
fn least_wait(time: Duration) -> Duration {
    time.min(DOUBT_TIME)
}

/// Data that is kept for some time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Retained {
    /// Tells it from all others, also from itself at an earlier time.
    pub key: [u64; 2],
    /// For how long in all.
    pub time: Duration,
    /// Until when, by the wall clock.
    pub ends_ms: u64,
}

/// Counts how long data has been kept while this server runs, so that no wall clock shortens that.
#[derive(Debug, Default)]
pub(crate) struct Retentions {
    watches: BTreeMap<[u64; 2], Watch>,
    has_looked: bool,
}

#[derive(Clone, Copy, Debug)]
struct Watch {
    began: Moment,
    /// What was left of the time then.
    rest: Duration,
    is_over: bool,
}

impl Retentions {
    /// Looks at all that is kept, and forgets the rest. `date_ms` is the earliest time.
    pub(crate) fn track_retained(&mut self, all: &[Retained], date_ms: u64, now: Moment) {
        let before = std::mem::take(&mut self.watches);
        let has_looked = std::mem::replace(&mut self.has_looked, true);
        for &Retained { key, time, ends_ms } in all {
            let by_date = Duration::from_millis(ends_ms.saturating_sub(date_ms));
            let (began, rest) = match before.get(&key) {
                Some(watch) => (watch.began, watch.rest),
                // Its time begins here. The date is from the leader, whose clock may differ.
                None if has_looked => (now, time),
                None => (now, by_date.clamp(least_wait(time), time)),
            };
            // After the whole time, an end that still lies ahead came from a wrong clock.
            let needed = if by_date.is_zero() { rest } else { time };
            self.watches.insert(key, Watch { began, rest, is_over: now.since(began) >= needed });
        }
    }

    /// Whether its time was over at the last look.
    pub(crate) fn is_over(&self, key: [u64; 2]) -> bool {
        self.watches.get(&key).is_some_and(|watch| watch.is_over)
    }
}

impl Sample {
    fn now() -> Self {
        // This clock also counts a suspension, which is no jump.
        let uptime = clock_gettime(ClockId::CLOCK_BOOTTIME).expect("Linux has this clock").into();
        Self { unix_ms: unix_ms(), uptime }
    }
}

impl Reference {
    fn read(&mut self, now: Sample) -> Reading {
        let passed = now.uptime.saturating_sub(self.trusted.uptime);
        let expected_ms = self.trusted.unix_ms + passed.as_millis() as u64;

        if Duration::from_millis(now.unix_ms.abs_diff(expected_ms)) > STEP_MAX {
            let ends = *self.jumped_at.get_or_insert(now.uptime) + DOUBT_TIME;
            if now.uptime < ends {
                return Reading {
                    earliest_ms: now.unix_ms.min(expected_ms),
                    latest_ms: now.unix_ms.max(expected_ms),
                    steady_ms: expected_ms,
                    doubted_for: Some(ends - now.uptime),
                };
            }
        }

        *self = Self { trusted: now, jumped_at: None };
        let now_ms = now.unix_ms;
        Reading { earliest_ms: now_ms, latest_ms: now_ms, steady_ms: now_ms, doubted_for: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_S: u64 = 86_400;
    const START_S: u64 = 1000 * DAY_S;

    fn started() -> Reference {
        let trusted = Sample { unix_ms: START_S * 1000, uptime: Duration::ZERO };
        Reference { trusted, jumped_at: None }
    }

    /// The earliest and the latest time, in seconds.
    fn read(clock: &mut Reference, uptime_s: u64, unix_s: u64) -> [u64; 2] {
        let now = Sample { unix_ms: unix_s * 1000, uptime: Duration::from_secs(uptime_s) };
        let reading = clock.read(now);
        assert_eq!(reading.doubted_for.is_some(), reading.earliest_ms != reading.latest_ms);
        [reading.earliest_ms / 1000, reading.latest_ms / 1000]
    }

    #[test]
    fn a_jump_in_either_direction_is_doubted_until_it_is_undone() {
        let mut clock = started();
        assert_eq!(read(&mut clock, 1, 2 * START_S), [START_S + 1, 2 * START_S]);
        assert_eq!(read(&mut clock, 2, 5), [5, START_S + 2]);
        assert_eq!(read(&mut clock, 3, START_S + 30), [START_S + 30; 2]);
    }

    /// Data is kept for 7 days, until day 107. A new server looks once a day, and its clock shows
    /// these days. Returns after how many days the time is over.
    fn days_kept(mut date_on: impl FnMut(u64) -> u64) -> Option<u64> {
        let time = Duration::from_secs(7 * DAY_S);
        let kept = [Retained { key: [1, 1], time, ends_ms: 107 * DAY_S * 1000 }];
        let (mut retentions, start) = (Retentions::default(), Moment::now());
        (0..1000).find(|day| {
            let now = start + Duration::from_secs(day * DAY_S);
            retentions.track_retained(&kept, date_on(*day) * DAY_S * 1000, now);
            retentions.is_over([1, 1])
        })
    }

    #[test]
    fn no_step_of_the_clock_shortens_or_prolongs_the_time_for_which_data_is_kept() {
        assert_eq!(days_kept(|day| 100 + day), Some(7));
        assert_eq!(days_kept(|day| if day < 2 { 100 + day } else { 500 + day }), Some(7));
        assert_eq!(days_kept(|day| if day < 2 { 100 + day } else { day }), Some(7));
    }

    #[test]
    fn a_new_server_keeps_data_for_at_least_a_day_and_at_most_its_whole_time() {
        assert_eq!(days_kept(|day| 104 + day), Some(3));
        assert_eq!(days_kept(|day| 500 + day), Some(1));
        assert_eq!(days_kept(|day| day), Some(7));
        let corrected = |day| if day == 0 { 500 } else { 104 + day };
        assert_eq!(days_kept(corrected), Some(3));
    }

    #[test]
    fn a_follower_whose_clock_is_ahead_counts_the_whole_time_of_a_new_deletion() {
        let (time, date_ms) = (Duration::from_secs(7 * DAY_S), 500 * DAY_S * 1000);
        let kept = [Retained { key: [1, 1], time, ends_ms: 107 * DAY_S * 1000 }];
        let (mut retentions, start) = (Retentions::default(), Moment::now());
        retentions.track_retained(&[], date_ms, start);

        for day in 0..=7 {
            retentions.track_retained(&kept, date_ms, start + Duration::from_secs(day * DAY_S));
            assert_eq!(retentions.is_over([1, 1]), day == 7, "day={day}");
        }
    }

    #[test]
    fn short_leaderships_add_up_to_trust_in_the_clock() {
        let (clock, time, half_day) = (CheckedClock::start(), 7 * DOUBT_TIME, DOUBT_TIME / 2);
        clock.note_led(half_day);
        assert!(!clock.is_trusted(time, half_day) && clock.is_trusted(half_day, half_day));
        clock.note_led(half_day);
        assert!(clock.is_trusted(time, Duration::ZERO));
    }

    #[test]
    fn a_jump_that_lasts_for_a_day_is_a_correction() {
        let mut clock = started();
        assert_eq!(read(&mut clock, 0, 2 * START_S)[0], START_S);
        assert_eq!(read(&mut clock, DAY_S - 1, 2 * START_S + DAY_S - 1)[0], START_S + DAY_S - 1);
        assert_eq!(read(&mut clock, DAY_S, 2 * START_S + DAY_S), [2 * START_S + DAY_S; 2]);
    }
}
