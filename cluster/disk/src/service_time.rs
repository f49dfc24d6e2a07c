//! How fast the disk is, including the requests that have not ended. Pure: callers pass the time.
//!
//! The measure is the *service time*: the time in which the disk had work, divided by the work that
//! it did. Latency grows with the length of the queue, so it would make a busy disk look sick. The
//! service time does not.

use crate::AccessKind;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// A request counts once more for each so many bytes. A rotating disk seeks in the time in which it
/// transfers several times as many.
const BYTES_PER_UNIT: usize = 128 << 10;
/// The shortest time over which a service time is taken.
const PERIOD: Duration = Duration::from_secs(1);
/// A request that others pass is blamed on so many of them at most. One that is stuck alone then
/// shows after some seconds.
const PASSED_MAX: u32 = 1024;
/// What a period with work leaves of the weight of earlier ones. The usual service time is thus
/// that of about a minute of work.
const DECAY: f64 = 63.0 / 64.0;
/// A busy period that is so many times slower than usual is not learned from.
const OUTLIER: u32 = 4;
/// No disk is usually slower than a healthy rotating one, even if it has crawled from the start.
const USUAL_MAX: Duration = Duration::from_millis(10);

/// A healthy disk under load may take so long for a sync, while reads and writes go on.
const SYNC_GRACE: Duration = Duration::from_secs(60);

/// The speed of a disk at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskSpeed {
    /// The service time of the last period; the usual one if the disk had no work in it.
    pub recent: Duration,
    /// Whether it had work for a third of that period. A few requests prove little.
    pub is_busy: bool,
    /// The service time of the last minutes in which it was healthy.
    pub usual: Duration,
    /// The service time since the oldest read or write began that has not ended; zero if there is
    /// none.
    pub current: Duration,
    /// As `current`, for requests that are overdue.
    pub overdue: Duration,
    /// For how long reads or writes have waited without one of their kind ending, or syncs beyond a
    /// minute.
    pub silent_for: Duration,
}

/// A request that has not ended.
#[derive(Clone, Copy)]
pub(crate) struct Ticket {
    kind: AccessKind,
    number: u64,
    units: u64,
}

/// When a request or a series began.
struct Begun {
    since: Instant,
    /// The units that had ended at that time.
    done: u64,
}

/// How long a request or a series has waited, and the service time since it began.
#[derive(Clone, Copy)]
struct Wait {
    age: Duration,
    service_time: Duration,
}

impl Begun {
    /// `done` units have ended by now. The wait is blamed on `blamed_max` of them at most.
    fn wait(&self, done: u64, blamed_max: u32, now: Instant) -> Wait {
        let age = now.saturating_duration_since(self.since);
        Wait { age, service_time: age / (done - self.done + 1).min(blamed_max.into()) as u32 }
    }
}

/// The request of a [`Ticket`].
struct Pending {
    number: u64,
    begun: Begun,
}

/// The requests of one kind.
#[derive(Default)]
struct Requests {
    /// Oldest first.
    pending: VecDeque<Pending>,
    /// Units of work that have ended.
    done: u64,
    last_end: Option<Instant>,
}

impl Requests {
    fn oldest(&self, now: Instant) -> Option<Wait> {
        Some(self.pending.front()?.begun.wait(self.done, PASSED_MAX, now))
    }

    fn silent_for(&self, now: Instant) -> Duration {
        let since = self.pending.front().map(|oldest| oldest.begun.since);
        since.map_or(Duration::ZERO, |since| {
            now.saturating_duration_since(since.max(self.last_end.unwrap_or(since)))
        })
    }
}

/// Times the requests of one disk. Syncs count only for `silent_for`: no guest waits for one.
pub(crate) struct Timing {
    /// By [`AccessKind`].
    kinds: [Requests; 3],
    /// Writes that follow one another. Reads share the disk with them, so their units count too.
    series: Option<Begun>,
    next: u64,
    /// The period under way: its start, the time in which reads or writes were pending until
    /// `counted`, and the units that ended.
    period_since: Instant,
    counted: Instant,
    busy: Duration,
    units: u64,
    /// The busy time of all earlier periods.
    busy_before: Duration,
    /// The service time of the last period, and whether the disk was busy in it.
    recent: Option<(Duration, bool)>,
    /// The busy time and the units of the healthy periods. Each request weighs the same, so the few
    /// slow ones of a start hide nothing.
    past: (Duration, f64),
}

impl Timing {
    pub(crate) fn new(now: Instant) -> Self {
        let (kinds, next, busy, units, busy_before, recent, past) = Default::default();
        Self {
            kinds,
            series: None,
            next,
            period_since: now,
            counted: now,
            busy,
            units,
            busy_before,
            recent,
            past,
        }
    }

    pub(crate) fn begin(&mut self, kind: AccessKind, bytes: usize, now: Instant) -> Ticket {
        self.count_until(now);
        self.next += 1;
        let requests = &mut self.kinds[kind as usize];
        let begun = Begun { since: now, done: requests.done };
        requests.pending.push_back(Pending { number: self.next, begun });
        Ticket { kind, number: self.next, units: 1 + (bytes / BYTES_PER_UNIT) as u64 }
    }

    /// Begins a series of writes, in place of an earlier one.
    pub(crate) fn begin_series(&mut self, now: Instant) {
        self.series = Some(Begun { since: now, done: self.transferred() });
    }

    pub(crate) fn end_series(&mut self) {
        self.series = None;
    }

    pub(crate) fn end(&mut self, Ticket { kind, number, units }: Ticket, now: Instant) {
        self.count_until(now);
        let requests = &mut self.kinds[kind as usize];
        requests.pending.remove(requests.pending.partition_point(|it| it.number < number));
        requests.done += units;
        requests.last_end = Some(now);
        self.units += if kind == AccessKind::Sync { 0 } else { units };
    }

    /// The whole time in which reads or writes were pending.
    pub(crate) fn busy_until(&mut self, now: Instant) -> Duration {
        self.count_until(now);
        self.busy_before + self.busy
    }

    /// Whether no write is pending, and none has ended for `time`.
    pub(crate) fn is_unwritten_for(&self, time: Duration, now: Instant) -> bool {
        let writes = &self.kinds[AccessKind::Write as usize];
        writes.pending.is_empty() && writes.last_end.is_none_or(|end| now >= end + time)
    }

    /// The speed now. Requests are overdue from the age `limit` on. Periods end only in this call.
    pub(crate) fn speed(&mut self, limit: Duration, now: Instant) -> DiskSpeed {
        self.count_until(now);
        if now >= self.period_since + PERIOD {
            self.end_period(now);
        }

        // A series goes through the queue many times, so any number of units may pass it.
        let series = self.series.as_ref().map(|it| it.wait(self.transferred(), u32::MAX, now));
        let oldest = || self.transfers().iter().filter_map(|it| it.oldest(now)).chain(series);
        let worst = |limit| oldest().filter(|it| it.age >= limit).map(|it| it.service_time).max();
        let usual = self.usual().unwrap_or_default();
        let (recent, is_busy) = self.recent.unwrap_or((usual, false));
        let of_syncs =
            self.kinds[AccessKind::Sync as usize].silent_for(now).saturating_sub(SYNC_GRACE);
        DiskSpeed {
            recent,
            is_busy,
            usual,
            current: worst(Duration::ZERO).unwrap_or_default(),
            overdue: worst(limit).unwrap_or_default(),
            silent_for: self
                .transfers()
                .iter()
                .map(|requests| requests.silent_for(now))
                .fold(of_syncs, Duration::max),
        }
    }

    /// The reads and the writes.
    fn transfers(&self) -> &[Requests] {
        &self.kinds[..AccessKind::Sync as usize]
    }

    /// The units of all reads and writes that have ended.
    fn transferred(&self) -> u64 {
        self.transfers().iter().map(|requests| requests.done).sum()
    }

    fn count_until(&mut self, now: Instant) {
        if self.transfers().iter().any(|requests| !requests.pending.is_empty()) {
            self.busy += now.saturating_duration_since(self.counted);
        }
        self.counted = self.counted.max(now);
    }

    fn end_period(&mut self, now: Instant) {
        let length = now - std::mem::replace(&mut self.period_since, now);
        let (busy, units) = (std::mem::take(&mut self.busy), std::mem::take(&mut self.units));
        self.busy_before += busy;
        let time = busy.div_f64(units.max(1) as f64);
        let is_busy = 3 * busy >= length;
        self.recent = (!busy.is_zero()).then_some((time, is_busy));

        let is_outlier = is_busy && self.usual().is_some_and(|usual| time > OUTLIER * usual);
        if units > 0 && !is_outlier {
            self.past = (self.past.0.mul_f64(DECAY) + busy, self.past.1 * DECAY + units as f64);
        }
    }

    fn usual(&self) -> Option<Duration> {
        let (busy, units) = self.past;
        (units > 0.0).then(|| busy.div_f64(units).min(USUAL_MAX))
    }
}

/// Times a request until it is dropped.
pub(crate) struct TimingGuard(pub(crate) Arc<Mutex<Timing>>, pub(crate) Ticket);

impl Drop for TimingGuard {
    fn drop(&mut self) {
        lock(&self.0).end(self.1, Instant::now());
    }
}

/// Times a series of writes until it is dropped.
pub(crate) struct SeriesGuard(pub(crate) Arc<Mutex<Timing>>);

impl Drop for SeriesGuard {
    fn drop(&mut self) {
        lock(&self.0).end_series();
    }
}

pub(crate) fn lock(timing: &Mutex<Timing>) -> MutexGuard<'_, Timing> {
    timing.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::VecDeque;

    const MS: Duration = Duration::from_millis(1);
    const LIMIT: Duration = Duration::from_millis(400);

    /// A disk that ends one of `depth` reads in each `time`, for two seconds.
    fn serve(timing: &mut Timing, now: &mut Instant, depth: usize, time: Duration) -> DiskSpeed {
        let mut queue =
            VecDeque::from_iter((0..depth).map(|_| timing.begin(AccessKind::Read, 4096, *now)));
        for _ in 0..2000 / time.as_millis() {
            *now += time;
            timing.end(queue.pop_front().expect("is full"), *now);
            queue.push_back(timing.begin(AccessKind::Read, 4096, *now));
        }
        let speed = timing.speed(LIMIT, *now);
        queue.into_iter().for_each(|ticket| timing.end(ticket, *now));
        timing.units = 0;
        speed
    }

    #[test]
    fn a_long_queue_does_not_make_a_disk_slow() {
        let mut now = Instant::now();
        let speed = serve(&mut Timing::new(now), &mut now, 200, 8 * MS);
        assert_eq!((speed.recent, speed.usual, speed.silent_for), (8 * MS, 8 * MS, Duration::ZERO));
        assert!((7 * MS..=8 * MS).contains(&speed.overdue), "{speed:?}");
    }

    #[test]
    fn a_disk_that_crawls_does_not_become_its_own_measure() {
        let mut now = Instant::now();
        let mut timing = Timing::new(now);
        serve(&mut timing, &mut now, 1, MS);
        let speed =
            (0..500).map(|_| serve(&mut timing, &mut now, 1, 100 * MS)).last().expect("has run");
        assert_eq!((speed.recent, speed.is_busy, speed.usual), (100 * MS, true, MS));
    }

    #[test]
    fn a_slow_start_is_forgotten_within_seconds() {
        let mut now = Instant::now();
        let mut timing = Timing::new(now);
        assert_eq!(serve(&mut timing, &mut now, 1, 100 * MS).usual, USUAL_MAX);
        assert!(serve(&mut timing, &mut now, 1, MS).usual < 2 * MS);
    }

    #[test]
    fn a_write_that_hangs_shows_although_reads_are_served() {
        let mut now = Instant::now();
        let mut timing = Timing::new(now);
        let write = timing.begin(AccessKind::Write, 512, now);
        assert_eq!(timing.speed(LIMIT, now + LIMIT - MS).overdue, Duration::ZERO);
        let speed = serve(&mut timing, &mut now, 1, MS);
        assert_eq!((speed.overdue, speed.silent_for), (2000 * MS, 2000 * MS));

        timing.end(write, now);
        let speed = timing.speed(LIMIT, now);
        assert_eq!((speed.overdue, speed.silent_for), (Duration::ZERO, Duration::ZERO));
    }

    #[test]
    fn a_series_blames_no_write_for_the_reads_beside_it_and_hides_no_hang() {
        let mut now = Instant::now();
        let mut timing = Timing::new(now);
        timing.begin_series(now);
        let speed = serve(&mut timing, &mut now, 1, 4 * MS);
        assert!((3 * MS..=4 * MS).contains(&speed.overdue), "{speed:?}");

        timing.begin(AccessKind::Write, 512, now);
        assert_eq!(timing.speed(LIMIT, now + LIMIT).overdue, LIMIT);
    }

    #[test]
    fn a_series_behind_a_long_queue_does_not_make_a_disk_slow() {
        let mut now = Instant::now();
        let mut timing = Timing::new(now);
        timing.begin_series(now);
        let speed = (0..4).map(|_| serve(&mut timing, &mut now, 200, MS)).last().expect("has run");
        assert!(speed.overdue <= MS, "{speed:?}");
    }

    #[test]
    fn a_long_sync_is_not_overdue() {
        let now = Instant::now();
        let mut timing = Timing::new(now);
        timing.begin(AccessKind::Sync, 0, now);
        let speed = timing.speed(LIMIT, now + SYNC_GRACE + 3000 * MS);
        assert_eq!(speed, DiskSpeed { silent_for: 3000 * MS, ..DiskSpeed::default() });
    }
}
