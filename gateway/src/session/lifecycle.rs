//! The life cycle of a session: what upgrades, takeovers, moves and a close do to it.
//!
//! Called by the session, the registry, links, upgrades and the mover. Must not know: links,
//! engines. A request reads the state without a lock.
//!
//! | state | upgrade commits | upgrade fails | move | change while waiting | takeover |
//! |---|---|---|---|---|---|
//! | `Open` | `HandedOver` | in doubt | moving | `Due` | `Replaced` |
//! | `Open`, moving or in doubt | `HandedOver` | in doubt | moving | - | - |
//! | `HandedOver` | stays | in doubt | moving | - | - |
//! | `Due` | - | - | - | stays | `Replaced` |
//! | `Replaced` | - | - | - | stays, and is due | stays |
//!
//! A dash can not occur: only a session that waits for its volume is taken over, and such a session
//! is neither offered to the next process nor joined by the mover. A handover keeps the repeater
//! and the doubt, because the mover learns of it later, and a rollback hands over a session in
//! doubt.
//!
//! In any state the session may be *leaving*: its links must end. That is a cancellation token and
//! no state, because the gateway's shutdown cancels it through its parent, without an event.

use super::repeater::Repeater;
use arc_swap::ArcSwap;
use spline_types::lock::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio_util::sync::CancellationToken;

/// Where a session is in its life cycle. `R` is the repeater, which tests replace.
#[derive(Clone)]
enum State<R = Arc<Repeater>> {
    /// The session serves its volume, or waits for it.
    Open(Ongoing<R>),
    /// It goes to the next process, or to its reopened successor.
    HandedOver(Ongoing<R>),
    /// It waits for its volume, and a request wants to change it.
    Due,
    /// It waited, and a takeover has replaced it.
    Replaced { is_due: bool },
}

/// What may go on beside the requests of a session that has its volume.
#[derive(Clone)]
struct Ongoing<R> {
    /// Set while the volume is the source of a move, and after the switch.
    repeater: Option<R>,
    /// An upgrade failed after the new process may have opened the volume. Which session of this
    /// gateway is the newest is unknown until the volume is reopened.
    in_doubt: bool,
}

/// What can happen to a session. See the methods of [`Lifecycle`] with these names.
enum Event<R = Arc<Repeater>> {
    HandOver,
    BeginDoubt,
    EndDoubt,
    BeginMove(R),
    AbortMove,
    RequestTakeover,
    Replace,
    Close,
}

impl<R> Event<R> {
    /// A handover does not end the links, because they are frozen first.
    fn ends_links(&self) -> bool {
        matches!(self, Self::RequestTakeover | Self::Replace | Self::Close)
    }
}

impl<R: Clone> State<R> {
    fn initial() -> Self {
        Self::Open(Ongoing { repeater: None, in_doubt: false })
    }

    /// The state after an event, or `None` if the event can not occur in this state.
    fn after(&self, event: &Event<R>) -> Option<Self> {
        let mut next = self.clone();
        match (&mut next, event) {
            (_, Event::Close) => {}

            (Self::Open(it) | Self::HandedOver(it), Event::HandOver) => {
                return Some(Self::HandedOver(it.clone()));
            }
            (Self::Open(it) | Self::HandedOver(it), Event::BeginDoubt) => it.in_doubt = true,
            (Self::Open(it) | Self::HandedOver(it), Event::EndDoubt) => it.in_doubt = false,
            (Self::Open(it) | Self::HandedOver(it), Event::BeginMove(repeater)) => {
                it.repeater = Some(repeater.clone());
            }
            (Self::Open(it) | Self::HandedOver(it), Event::AbortMove) => it.repeater = None,

            (Self::Open(Ongoing { repeater: None, in_doubt: false }), Event::RequestTakeover) => {
                return Some(Self::Due);
            }
            (Self::Open(Ongoing { repeater: None, in_doubt: false }), Event::Replace) => {
                return Some(Self::Replaced { is_due: false });
            }
            (Self::Open(_) | Self::HandedOver(_), Event::RequestTakeover | Event::Replace) => {
                return None;
            }

            (Self::Due, Event::Replace) => return Some(Self::Replaced { is_due: true }),
            (Self::Replaced { is_due }, Event::RequestTakeover) => *is_due = true,
            (Self::Due, Event::RequestTakeover)
            | (Self::Replaced { .. }, Event::Replace)
            | (Self::Due | Self::Replaced { .. }, Event::EndDoubt) => {}
            (
                Self::Due | Self::Replaced { .. },
                Event::HandOver | Event::BeginDoubt | Event::BeginMove(_) | Event::AbortMove,
            ) => return None,
        }
        Some(next)
    }

    fn ongoing(&self) -> Option<&Ongoing<R>> {
        match self {
            Self::Open(ongoing) | Self::HandedOver(ongoing) => Some(ongoing),
            Self::Due | Self::Replaced { .. } => None,
        }
    }

    fn repeater(&self) -> Option<&R> {
        self.ongoing()?.repeater.as_ref()
    }

    fn is_in_doubt(&self) -> bool {
        self.ongoing().is_some_and(|ongoing| ongoing.in_doubt)
    }
}

/// The state of a session, and the only ways to change it.
pub(crate) struct Lifecycle {
    state: ArcSwap<State>,
    /// Cancelled when the session's links must end.
    leaving: CancellationToken,
    /// Wakes those that wait for [`State::Replaced`].
    replaced: CancellationToken,
    /// Set while a session that was handed over is not served yet: when the other process took its
    /// last request, in nanoseconds of the monotonic clock.
    paused_since: Mutex<Option<u64>>,
    /// The engine has a volatile cache, but a guest knows the volume from before a move, when it
    /// had none. That guest never flushes.
    writes_through: AtomicBool,
}

impl Lifecycle {
    /// `leaving` is a child of the token that is cancelled when the gateway stops.
    pub(super) fn new(leaving: CancellationToken) -> Self {
        Self {
            state: ArcSwap::from_pointee(State::initial()),
            leaving,
            replaced: CancellationToken::new(),
            paused_since: Mutex::default(),
            writes_through: AtomicBool::new(false),
        }
    }

    /// Returns the state before the event.
    fn apply(&self, event: &Event) -> Arc<State> {
        let before = self.state.rcu(|state| {
            let next = state.after(event);
            debug_assert!(next.is_some(), "the event can not occur in the session's state");
            next.map_or_else(|| Arc::clone(state), Arc::new)
        });

        // After the change, so that a link that ends finds the reason.
        if event.ends_links() {
            self.leaving.cancel();
        }
        before
    }

    /// The session goes to the next process or to its reopened successor. From now on requests that
    /// can not be executed here are withdrawn, not failed.
    pub(crate) fn hand_over(&self) {
        self.apply(&Event::HandOver);
    }

    /// An upgrade has failed after the new process may have opened the volume.
    pub(crate) fn begin_doubt(&self) {
        self.apply(&Event::BeginDoubt);
    }

    /// The session ends, so it need not be reopened. Returns whether it was in doubt.
    pub(super) fn end_doubt(&self) -> bool {
        self.apply(&Event::EndDoubt).is_in_doubt()
    }

    /// The volume becomes the source of a move. Requests pass this repeater from now on.
    pub(crate) fn begin_move(&self, repeater: Arc<Repeater>) {
        self.apply(&Event::BeginMove(repeater));
    }

    /// A move of the volume is given up. Returns whether requests passed its repeater.
    pub(crate) fn abort_move(&self) -> bool {
        self.apply(&Event::AbortMove).repeater().is_some()
    }

    /// A request wants to change the volume that the session waits for. Ends the links.
    pub(super) fn request_takeover(&self) {
        self.apply(&Event::RequestTakeover);
    }

    /// A takeover has replaced the session, which waited. Ends the links.
    pub(super) fn replace(&self) {
        self.apply(&Event::Replace);
        self.replaced.cancel();
    }

    /// Ends the links, and refuses new ones. The registry then gives the volume back.
    pub(crate) fn close(&self) {
        self.apply(&Event::Close);
    }

    /// Whether the links must end.
    pub(super) fn is_leaving(&self) -> bool {
        self.leaving.is_cancelled()
    }

    pub(crate) fn is_handed_over(&self) -> bool {
        matches!(**self.state.load(), State::HandedOver(_))
    }

    pub(crate) fn is_in_doubt(&self) -> bool {
        self.state.load().is_in_doubt()
    }

    /// Whether the session waits for its volume, and must now take it over.
    pub(super) fn is_due(&self) -> bool {
        matches!(**self.state.load(), State::Due | State::Replaced { is_due: true })
    }

    /// The repeater, if the volume is the source of a move.
    pub(crate) fn repeater(&self) -> Option<Arc<Repeater>> {
        self.state.load().repeater().cloned()
    }

    /// Waits until the links must end.
    pub(crate) async fn leaving(&self) {
        self.leaving.cancelled().await;
    }

    /// Runs `work`. Returns `None` if the links must end first.
    pub(crate) async fn unless_leaving<F: Future>(&self, work: F) -> Option<F::Output> {
        self.leaving.run_until_cancelled(work).await
    }

    /// Waits until a takeover has replaced the session.
    pub(super) async fn replaced(&self) {
        self.replaced.cancelled().await;
    }

    /// Notes when the other process took its last request, in nanoseconds of the monotonic clock.
    pub(crate) fn begin_pause(&self, since_ns: u64) {
        *self.paused_since.lock() = Some(since_ns);
    }

    /// Returns when the pause began, to the first caller only.
    pub(super) fn end_pause(&self) -> Option<u64> {
        self.paused_since.lock().take()
    }

    /// From now on every change is durable before it is answered.
    pub(super) fn begin_write_through(&self) {
        self.writes_through.store(true, Ordering::Relaxed);
    }

    pub(super) fn writes_through(&self) -> bool {
        self.writes_through.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests;
