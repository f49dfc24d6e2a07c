//! The requests that a volume's limits hold back, and whose turn is next. Pure: its callers say
//! what time it is.
//!
//! Used by [`throttle`](super). Clients share the limits evenly, however many requests each of them
//! sends: the next turn belongs to the client that has used least of the volume's time (start-time
//! fair queueing). A client that was idle can not save up for later.

use spline_types::{TokenBucket, VolumeLimits};
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

/// A client of the volume: its link, and its number there.
pub(super) type Client = (u64, u16);

/// Held requests, and what the limits still allow.
pub(super) struct Queue<T> {
    limits: VolumeLimits,
    requests: Option<TokenBucket>,
    bytes: Option<TokenBucket>,
    clients: BTreeMap<Client, Line<T>>,
    waiting: usize,
    /// What the client of the last turn had used before it. Others count as having used at least as
    /// much.
    level: Duration,
}

/// The held requests of one client.
struct Line<T> {
    /// The volume's time that the client has used.
    used: Duration,
    waiting: VecDeque<(u32, T)>,
}

/// What [`Queue::next`] finds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Next<T> {
    /// This request may go.
    Go(T),
    /// None may go before this time.
    At(Instant),
    /// None waits.
    Nobody,
}

impl<T> Queue<T> {
    pub(super) const fn new() -> Self {
        Self {
            limits: VolumeLimits::NONE,
            requests: None,
            bytes: None,
            clients: BTreeMap::new(),
            waiting: 0,
            level: Duration::ZERO,
        }
    }

    /// Applies new limits, as if the volume had been idle before.
    pub(super) fn set(&mut self, limits: VolumeLimits, now: Instant) {
        if self.limits != limits {
            self.limits = limits;
            self.requests =
                limits.iops.map(|iops| TokenBucket::new(iops.into(), limits.burst, now));
            self.bytes =
                limits.bandwidth.map(|bandwidth| TokenBucket::new(bandwidth.0, limits.burst, now));
        }
    }

    /// Number of held requests.
    pub(super) const fn waiting(&self) -> usize {
        self.waiting
    }

    fn ready_at(&self) -> Option<Instant> {
        self.requests.iter().chain(&self.bytes).map(TokenBucket::ready_at).max()
    }

    /// Whether a new request with `bytes` of data may go at once.
    pub(super) fn pass(&mut self, client: Client, bytes: u32, now: Instant) -> bool {
        let passes = self.waiting == 0 && self.ready_at().is_none_or(|at| at <= now);
        if passes {
            self.charge(client, bytes, now);
        }
        passes
    }

    /// Holds a request back.
    pub(super) fn push(&mut self, client: Client, bytes: u32, request: T) {
        self.line(client).waiting.push_back((bytes, request));
        self.waiting += 1;
    }

    /// Takes the next request whose turn has come. Drops requests that are no longer `wanted`.
    pub(super) fn next(&mut self, now: Instant, wanted: impl Fn(&T) -> bool) -> Next<T> {
        loop {
            let level = self.level;
            let ready_at = self.ready_at();
            let lines = self.clients.iter_mut().filter(|(_, line)| !line.waiting.is_empty());
            let Some((client, line)) = lines.min_by_key(|(_, line)| line.used.max(level)) else {
                return Next::Nobody;
            };
            let is_wanted = line.waiting.front().is_some_and(|(_, request)| wanted(request));
            if let Some(at) = ready_at.filter(|at| is_wanted && *at > now) {
                return Next::At(at);
            }
            let client = *client;
            let first = line.waiting.pop_front();
            self.waiting -= 1;
            if let Some((bytes, request)) = first.filter(|_| is_wanted) {
                self.charge(client, bytes, now);
                return Next::Go(request);
            }
        }
    }

    /// Lets the volume and the client pay for a request.
    fn charge(&mut self, client: Client, bytes: u32, now: Instant) {
        let mut cost = Duration::ZERO;
        for (bucket, amount) in [(&mut self.requests, 1), (&mut self.bytes, u64::from(bytes))] {
            if let Some(bucket) = bucket {
                bucket.take(amount, now);
                cost = cost.max(bucket.time_of(amount));
            }
        }
        let level = self.level;
        let line = self.line(client);
        let before = line.used.max(level);
        line.used = before + cost;
        self.level = before;
    }

    fn line(&mut self, client: Client) -> &mut Line<T> {
        if !self.clients.contains_key(&client) {
            // Those who have used no more than others need not be remembered.
            let level = self.level;
            self.clients.retain(|_, line| !line.waiting.is_empty() || line.used > level);
        }
        self.clients
            .entry(client)
            .or_insert_with(|| Line { used: Duration::ZERO, waiting: VecDeque::new() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets clients send requests for ten seconds: each has `depth` of them unanswered, with
    /// `bytes` of data. An answer takes no time. Returns how many requests of each client went.
    fn ten_seconds(limits: &str, clients: &[(usize, u32)]) -> Vec<u64> {
        let (start, tick) = (Instant::now(), Duration::from_millis(1));
        let (mut queue, mut went) = (Queue::new(), vec![0; clients.len()]);
        queue.set(limits.parse().expect(limits), start);
        let client = |index: usize| (index as u64 / 2, index as u16 % 2);
        for (index, (depth, bytes)) in clients.iter().enumerate() {
            (0..*depth).for_each(|_| queue.push(client(index), *bytes, index));
        }
        for now in (0..10_000).map(|count| start + count * tick) {
            // Answers arrive after all turns of this moment.
            let mut answered = Vec::new();
            while let Next::Go(index) = queue.next(now, |_| true) {
                went[index] += 1;
                answered.push(index);
            }
            answered
                .into_iter()
                .for_each(|index| queue.push(client(index), clients[index].1, index));
        }
        went
    }

    #[test]
    fn a_volume_gets_what_its_limits_say() {
        for (limits, bytes, expected) in [
            ("iops=500", 4096, 5000),
            ("iops=20000", 4096, 200_000),
            ("bandwidth=100M", 1 << 20, 1000),
            ("iops=500 bandwidth=1G", 4096, 5000),
            ("iops=500 bandwidth=100M", 1 << 20, 1000),
        ] {
            let went = ten_seconds(limits, &[(256, bytes)])[0];
            assert!(
                (expected * 99 / 100..=expected * 102 / 100).contains(&went),
                "{limits}: {went}"
            );
        }
    }

    #[test]
    fn clients_share_evenly_however_much_they_ask_for() {
        // The second one sends its next request after an answer only.
        let went = ten_seconds("iops=500", &[(128, 4096), (1, 4096), (32, 4096)]);
        assert!(went.iter().all(|count| (1600..=1750).contains(count)), "{went:?}");
        let went = ten_seconds("bandwidth=100M", &[(32, 1 << 20), (32, 1 << 16)]);
        assert!(
            (490..=520).contains(&went[0]) && (490 * 16..=520 * 16).contains(&went[1]),
            "{went:?}"
        );
    }

    #[test]
    fn nobody_waits_without_limits_and_all_go_when_they_end() {
        let now = Instant::now();
        let mut queue = Queue::new();
        assert!((0..1000).all(|_| queue.pass((0, 0), 4096, now)));
        queue.set("iops=10".parse().expect("limits"), now);
        assert!(
            queue.pass((0, 0), 4096, now) && queue.pass((0, 0), 4096, now),
            "the burst and one more"
        );
        assert!(!queue.pass((0, 0), 4096, now));
        (0..3).for_each(|number| queue.push((0, 0), 4096, number));
        assert_eq!(queue.next(now, |_| true), Next::At(now + Duration::from_millis(100)));
        assert_eq!(
            queue.next(now, |number| *number > 1),
            Next::At(now + Duration::from_millis(100))
        );
        queue.set(VolumeLimits::NONE, now);
        assert_eq!(queue.next(now, |_| true), Next::Go(2), "the others are not wanted any more");
        assert_eq!(queue.next(now, |_| true), Next::Nobody);
    }

    #[test]
    fn clients_that_have_gone_are_forgotten() {
        let now = Instant::now();
        let mut queue: Queue<()> = Queue::new();
        queue.set("iops=1000".parse().expect("limits"), now);
        for client in 0..1000 {
            let now = now + client * Duration::from_millis(10);
            assert!(queue.pass((client.into(), 0), 0, now));
            assert!(queue.pass((client.into(), 0), 0, now));
        }
        assert!(queue.clients.len() < 10, "{}", queue.clients.len());
    }
}
