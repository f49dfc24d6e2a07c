//! When each pool will be full, at the rate of the last day.
//!
//! Called by the tick, which passes the time. This is soft state: a new leader says nothing until
//! it has watched for an hour.

use crate::pool_space::Space;
use spline_types::PoolId;
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

/// The time between two samples.
const INTERVAL: Duration = Duration::from_mins(10);
/// The samples of a day, so that nights count as well as days.
const SAMPLES_MAX: usize = 24 * 6 + 1;
/// The samples of an hour.
const SAMPLES_MIN: usize = 6 + 1;
/// So many of the largest rises do not count, and as many of the largest falls. One burst or one
/// deletion may span two intervals.
const OUTLIERS: usize = 2;

#[derive(Clone, Copy, Debug)]
struct Sample {
    at: Instant,
    used: u64,
}

/// What the pools have held lately.
#[derive(Debug, Default)]
pub struct Growth(BTreeMap<PoolId, VecDeque<Sample>>);

impl Growth {
    /// Takes a sample of each pool for which one is due, and forgets pools that are gone.
    pub fn take_samples(&mut self, pools: &[Space], now: Instant) {
        self.0.retain(|id, _| pools.iter().any(|space| space.pool.id == *id));

        for space in pools.iter().filter(|space| space.is_complete) {
            let samples = self.0.entry(space.pool.id).or_default();
            if samples.back().is_none_or(|last| now.saturating_duration_since(last.at) >= INTERVAL)
            {
                samples.push_back(Sample { at: now, used: space.taken() });
            }
            if samples.len() > SAMPLES_MAX {
                samples.pop_front();
            }
        }
    }

    /// The time until a pool is full; `None` if it does not grow, or that is not known yet.
    pub fn time_to_full(&self, space: &Space) -> Option<Duration> {
        let samples = self.0.get(&space.pool.id)?;
        if samples.len() < SAMPLES_MIN || !space.is_complete {
            return None;
        }

        let rate = |(old, new): (&Sample, &Sample)| {
            (new.used as f64 - old.used as f64) / (new.at - old.at).as_secs_f64()
        };
        let mut rates = Vec::from_iter(samples.iter().zip(samples.iter().skip(1)).map(rate));
        rates.sort_by(f64::total_cmp);
        let usual = &rates[OUTLIERS..rates.len() - OUTLIERS];
        let rate = usual.iter().sum::<f64>() / usual.len() as f64;

        let seconds = (rate > 0.0).then(|| space.available as f64 / rate)?;
        Duration::try_from_secs_f64(seconds.round()).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The minutes that 6000 free bytes last, after the pool has held these bytes.
    fn minutes_left(history: impl IntoIterator<Item = u64>) -> Option<u64> {
        let (mut growth, mut now) = (Growth::default(), Instant::now());
        let mut space = Space { available: 6000, is_complete: true, ..Space::default() };
        for used in history {
            space.used = used;
            growth.take_samples(std::slice::from_ref(&space), now);
            growth.take_samples(std::slice::from_ref(&space), now + INTERVAL / 2);
            now += INTERVAL;
        }
        growth.time_to_full(&space).map(|time| time.as_secs() / 60)
    }

    #[test]
    fn steady_growth_is_told_after_an_hour() {
        assert_eq!(minutes_left((0..6).map(|step| 600 * step)), None);
        assert_eq!(minutes_left((0..7).map(|step| 600 * step)), Some(100));
    }

    #[test]
    fn one_burst_or_deletion_changes_nothing() {
        assert_eq!(minutes_left([0, 0, 0, 5000, 9000, 9000, 9000]), None);
        assert_eq!(minutes_left([9000, 9600, 10_200, 0, 600, 1200, 1800]), Some(100));
    }

    #[test]
    fn growth_that_ended_a_day_ago_is_forgotten() {
        assert_eq!(minutes_left((0..200).map(|step| 600 * step.min(50))), None);
    }
}
