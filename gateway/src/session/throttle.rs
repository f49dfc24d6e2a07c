//! Keeps a volume within the limits that people have set for it ([`VolumeLimits`]).
//!
//! Each link hands its new requests to its [`Held`], and gets them back when they may go: at once,
//! or when it is their turn. All links of a volume share one [`Throttle`]. Held requests are merely
//! unanswered: they have no permit, no engine knows them, and a link that ends leaves them to the
//! next one. A volume without limits pays with one look at a version number for each burst of
//! requests.
//!
//! Must not know: how requests are executed. `bounded`: a link holds no more requests than nebd
//! may have unanswered.

mod queue;

use crate::metrics::VolumeMetrics;
use futures_util::FutureExt;
use queue::{Client, Next, Queue};
use spline_types::lock::Mutex;
use spline_types::{BlockOp, BlockRequest, VolumeLimits};
use std::collections::HashMap;
use std::sync::{Arc, MutexGuard};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};

/// Most clients of a link that are told apart, as many as a nebd may have.
const CLIENTS_MAX: u16 = 1024;

/// If several requests wait, those of this time go together, because the cluster writes neighbours
/// in one round. Far less than the shortest burst, so the volume loses nothing.
const TOGETHER: Duration = Duration::from_millis(10);

/// The limits of one volume, and the requests that wait for them.
pub(crate) struct Throttle {
    limits: watch::Receiver<VolumeLimits>,
    metrics: Arc<VolumeMetrics>,
    state: Mutex<State>,
}

struct State {
    queue: Queue<Ticket>,
    /// Number of links that there have been.
    links: u64,
    /// A task lets waiting requests go.
    is_running: bool,
}

/// Stands for a request that waits at its link.
struct Ticket {
    number: u64,
    link: mpsc::UnboundedSender<u64>,
    since: Instant,
}

impl Throttle {
    /// Follows `limits`, and counts in `metrics` what was held back.
    pub(crate) fn new(
        limits: watch::Receiver<VolumeLimits>,
        metrics: Arc<VolumeMetrics>,
    ) -> Arc<Self> {
        let state = State { queue: Queue::new(), links: 0, is_running: false };
        Arc::new(Self { limits, metrics, state: Mutex::new(state) })
    }

    /// Whether a request may go at once. Otherwise its ticket is sent to its link when its turn has
    /// come.
    fn pass(self: &Arc<Self>, client: Client, bytes: u32, ticket: Ticket) -> bool {
        let now = ticket.since;
        let mut state = self.state_at(now);
        if state.queue.pass(client, bytes, now) {
            return true;
        }
        state.queue.push(client, bytes, ticket);
        if !std::mem::replace(&mut state.is_running, true) {
            tokio::spawn(Arc::clone(self).run().boxed());
        }
        false
    }

    /// The state, with the present limits.
    fn state_at(&self, now: Instant) -> MutexGuard<'_, State> {
        let limits = *self.limits.borrow();
        let mut state = self.state.lock();
        state.queue.set(limits, now);
        state
    }

    /// Lets requests go when their turn has come. Ends when none waits.
    async fn run(self: Arc<Self>) {
        let mut limits = self.limits.clone();
        loop {
            let now = *limits.borrow_and_update();
            let Some(at) = self.let_go(now, Instant::now()) else { return };
            tokio::select! {
                () = tokio::time::sleep_until(at.into()) => {}
                Ok(()) = limits.changed() => {}
            }
        }
    }

    /// Lets go whom the limits allow. Returns when to call this again; `None` if nobody waits.
    fn let_go(&self, limits: VolumeLimits, now: Instant) -> Option<Instant> {
        let mut state = self.state.lock();
        state.queue.set(limits, now);
        loop {
            match state.queue.next(now, |ticket| !ticket.link.is_closed()) {
                Next::Go(Ticket { number, link, since }) => {
                    self.metrics.held(now.saturating_duration_since(since));
                    // The link may have ended just now.
                    let _ = link.send(number);
                }
                Next::At(at) if state.queue.waiting() > 1 => return Some(at + TOGETHER),
                Next::At(at) => return Some(at),
                Next::Nobody => {
                    state.is_running = false;
                    return None;
                }
            }
        }
    }
}

/// The requests of one link that wait for their turn. `T` is what the link needs to go on with one.
pub(crate) struct Held<T> {
    throttle: Arc<Throttle>,
    link: u64,
    limits: watch::Receiver<VolumeLimits>,
    is_limited: bool,
    waiting: HashMap<u64, T>,
    /// Number of requests that ever waited.
    count: u64,
    turn: mpsc::UnboundedSender<u64>,
    turns: mpsc::UnboundedReceiver<u64>,
}

impl<T> Held<T> {
    /// For a new link of the volume.
    pub(crate) fn new(throttle: &Arc<Throttle>) -> Self {
        let link = {
            let mut state = throttle.state.lock();
            state.links += 1;
            state.links
        };
        let mut limits = throttle.limits.clone();
        let is_limited = limits.borrow_and_update().is_limited();
        let (turn, turns) = mpsc::unbounded_channel();
        let throttle = Arc::clone(throttle);
        let waiting = HashMap::new();
        Self { throttle, link, limits, is_limited, waiting, count: 0, turn, turns }
    }

    /// Learns of new limits. Called before a burst of requests.
    pub(crate) fn look(&mut self) {
        if self.limits.has_changed().unwrap_or(false) {
            self.is_limited = self.limits.borrow_and_update().is_limited();
        }
    }

    /// Returns a new request if it may go at once, and holds it otherwise. `bytes` is the length of
    /// its data. A flush and a question about allocation are never held.
    pub(crate) fn pass(&mut self, request: &BlockRequest, bytes: u32, it: T) -> Option<T> {
        let Some(client) = self.limited_client(request) else { return Some(it) };
        let ticket = Ticket { number: self.count, link: self.turn.clone(), since: Instant::now() };
        if self.throttle.pass(client, bytes, ticket) {
            return Some(it);
        }
        self.waiting.insert(self.count, it);
        self.count += 1;
        None
    }

    /// Whether a new request may go at once. It is not held otherwise.
    pub(crate) fn try_pass(&self, request: &BlockRequest, bytes: u32, now: Instant) -> bool {
        self.limited_client(request)
            .is_none_or(|client| self.throttle.state_at(now).queue.pass(client, bytes, now))
    }

    fn limited_client(&self, request: &BlockRequest) -> Option<Client> {
        let is_limited = self.is_limited && !matches!(request.op, BlockOp::Flush | BlockOp::Status);
        is_limited.then_some((self.link, request.id.client() % CLIENTS_MAX))
    }

    /// Ready with a held request whose turn has come. Otherwise the task is woken when there is
    /// one.
    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<T> {
        while self.is_limited || !self.waiting.is_empty() {
            let Some(number) = ready!(self.turns.poll_recv(cx)) else { break };
            if let Some(it) = self.waiting.remove(&number) {
                return Poll::Ready(it);
            }
        }
        Poll::Pending
    }

    /// Gives up all held requests.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = T> {
        std::mem::take(&mut self.waiting).into_values()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::tests::request;
    use crate::metrics::Metrics;
    use std::future::poll_fn;

    fn throttle(limits: &str) -> (watch::Sender<VolumeLimits>, Arc<Throttle>) {
        let set = watch::Sender::new(limits.parse().expect(limits));
        let metrics = Metrics::new(&mut prometheus_client::registry::Registry::default());
        let throttle =
            Throttle::new(set.subscribe(), metrics.of_volume(&"disk".parse().expect("a name")));
        (set, throttle)
    }

    async fn next(held: &mut Held<u32>) -> u32 {
        let next = poll_fn(|cx| held.poll_next(cx));
        tokio::time::timeout(Duration::from_secs(30), next).await.expect("in time")
    }

    /// How many of `count` requests pass at once.
    fn passing(held: &mut Held<u32>, count: u32) -> u32 {
        held.look();
        let write = request(BlockOp::Write, 0, 4096);
        (0..count).filter(|it| held.pass(&write, 4096, *it).is_some()).count() as u32
    }

    #[tokio::test]
    async fn held_requests_go_in_their_order() {
        let (_set, throttle) = throttle("iops=100");
        let mut held = Held::new(&throttle);
        let passed = passing(&mut held, 30);
        assert!(passed < 30 && held.pass(&request(BlockOp::Flush, 0, 4096), 0, 99) == Some(99));
        for expected in passed..30 {
            assert_eq!(next(&mut held).await, expected);
        }
    }

    #[tokio::test]
    async fn new_limits_reach_requests_that_wait_and_those_that_come() {
        let (set, throttle) = throttle("");
        let mut held = Held::new(&throttle);
        assert_eq!(passing(&mut held, 1000), 1000);
        set.send_replace("iops=10".parse().expect("limits"));
        // At this rate the last one would wait for more than a minute.
        let passed = passing(&mut held, 1000);
        assert!(passed < 500);
        set.send_replace(VolumeLimits::NONE);
        for expected in passed..1000 {
            assert_eq!(next(&mut held).await, expected);
        }
        assert_eq!(passing(&mut held, 1000), 1000);
    }

    #[tokio::test]
    async fn a_link_that_has_gone_takes_no_turn() {
        let (_set, throttle) = throttle("iops=10");
        let (mut gone, mut here) = (Held::new(&throttle), Held::new(&throttle));
        passing(&mut gone, 1000);
        passing(&mut here, 1);
        assert!(gone.drain().count() > 500);
        drop(gone);
        assert_eq!(next(&mut here).await, 0);
    }
}
