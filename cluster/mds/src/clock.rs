//! The wall clock. Commands carry its time, so that applying them needs none.

use nix::time::{ClockId, clock_gettime};
use spline_types::lock::Mutex;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// A larger step of the wall clock is a jump.
const STEP_MAX: Duration = Duration::from_mins(1);
/// A jump that has lasted so long counts as a correction.
const DOUBT_TIME: Duration = Duration::from_hours(24);

/// The wall clock, in milliseconds since 1970.
pub(crate) fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

/// The wall clock, checked against the machine's uptime, for what a date ends for good.
#[derive(Debug)]
pub(crate) struct CheckedClock {
    reference: Mutex<Reference>,
    /// The uptime when this server started.
    started: Duration,
}

/// The time, in milliseconds since 1970. After a jump it is unknown which side of the jump is
/// right.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Reading {
    /// For the question whether something has expired.
    pub earliest_ms: u64,
    /// For the time from which something is kept.
    pub latest_ms: u64,
    /// As if there were no jump. For the end of a new token, which must be neither early nor late.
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
        let trusted = Sample::now();
        Self {
            reference: Mutex::new(Reference { trusted, jumped_at: None }),
            started: trusted.uptime,
        }
    }

    /// The time now.
    pub(crate) fn read(&self) -> Reading {
        self.reference.lock().read(Sample::now())
    }

    /// Whether this server has itself seen so much time pass, or a day. A clock that was wrong at
    /// its start can not be told from a long outage.
    pub(crate) fn has_watched(&self, time: Duration) -> bool {
        Sample::now().uptime.saturating_sub(self.started) >= time.min(DOUBT_TIME)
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

    #[test]
    fn a_jump_that_lasts_for_a_day_is_a_correction() {
        let mut clock = started();
        assert_eq!(read(&mut clock, 0, 2 * START_S)[0], START_S);
        assert_eq!(read(&mut clock, DAY_S - 1, 2 * START_S + DAY_S - 1)[0], START_S + DAY_S - 1);
        assert_eq!(read(&mut clock, DAY_S, 2 * START_S + DAY_S), [2 * START_S + DAY_S; 2]);
    }
}
