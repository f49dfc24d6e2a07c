//! The era of one session, and the hold of its answers during a cut of several volumes.
//!
//! `era_follower` brings the metadata server's orders; `volume` reads the era for each attempt.
//! Must never know: snapshots, other volumes.
//!
//! `cut_is_a_point`: the moment at which the era rises is the cut. A hold begins before it, so no
//! guest learns of anything behind the cut of this volume before all other volumes are cut too.

use spline_types::{Epoch, Era, VolumeId};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// Longest hold. Then the cut fails, so that a guest does not wait for another host that hangs.
const HOLD_LIMIT: Duration = Duration::from_secs(1);

/// What has become of the hold of the cut that began an era.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Hold {
    /// None is wanted.
    None,
    /// Answers are held back since before the cut.
    Holding,
    /// They were held back until the release came.
    Released,
    /// They were not.
    Broken,
}

/// A session as it is, or as the metadata server wants it to be.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SessionEra {
    pub(crate) session: (VolumeId, Epoch),
    pub(crate) era: Era,
    pub(crate) hold: Hold,
    /// Of a report: no change has ended in this era or a later one. So a mirror skips its rounds.
    pub(crate) quiet_since: Era,
}

/// The newest cut of a session. Pure.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Cut {
    era: Era,
    hold: Hold,
    at: Instant,
}

impl Cut {
    fn hold_at(self, now: Instant) -> Hold {
        if self.hold == Hold::Holding && now >= self.at + HOLD_LIMIT {
            Hold::Broken
        } else {
            self.hold
        }
    }

    /// The state after an order. Orders may come twice or late.
    fn after(self, order: SessionEra, now: Instant) -> Self {
        if order.era < self.era {
            return self;
        }
        if order.era > self.era {
            let hold = if order.hold == Hold::Released { Hold::Broken } else { order.hold };
            return Self { era: order.era, hold, at: now };
        }
        let hold = match (self.hold_at(now), order.hold) {
            (_, wanted @ Hold::None) | (Hold::Holding, wanted) => wanted,
            // A hold that begins after its cut proves nothing.
            (Hold::None, _) => Hold::Broken,
            (ended, _) => ended,
        };
        Self { hold, ..self }
    }
}

/// The era and the hold of one session.
#[derive(Debug)]
pub(crate) struct Eras {
    pub(crate) session: (VolumeId, Epoch),
    cut: watch::Sender<Cut>,
    /// Copies from `cut`, which requests read without a lock.
    era: AtomicU64,
    may_hold: AtomicBool,
    quiet_since: AtomicU64,
}

impl Eras {
    pub(crate) fn new(session: (VolumeId, Epoch), era: Era) -> Self {
        let cut = watch::Sender::new(Cut { era, hold: Hold::None, at: Instant::now() });
        let [era, quiet_since] = [era.get(); 2].map(AtomicU64::new);
        Self { session, cut, era, may_hold: AtomicBool::new(false), quiet_since }
    }

    /// False for a data path that only reads or copies up.
    pub(crate) const fn has_session(&self) -> bool {
        self.session.1.get() > 0
    }

    /// The era of an attempt that begins now.
    pub(crate) fn now(&self) -> Era {
        Era::new(self.era.load(Ordering::SeqCst))
    }

    /// Called between the end of a change and its answer.
    pub(crate) fn note_change(&self) {
        self.quiet_since.fetch_max(self.now().get().saturating_add(1), Ordering::SeqCst);
    }

    pub(crate) fn report(&self) -> SessionEra {
        let cut = *self.cut.borrow();
        SessionEra {
            session: self.session,
            era: cut.era,
            hold: cut.hold_at(Instant::now()),
            quiet_since: Era::new(self.quiet_since.load(Ordering::SeqCst)),
        }
    }

    /// Executes an order. Returns whether that was a cut.
    pub(crate) fn obey(&self, order: SessionEra) -> bool {
        let mut is_cut = false;
        self.cut.send_modify(|cut| {
            is_cut = order.era > cut.era;
            *cut = cut.after(order, Instant::now());
            debug_assert!(cut.era >= self.now(), "{order:?} lowers the era");

            // In this order: whoever sees the new era also sees the hold.
            self.may_hold.store(cut.hold == Hold::Holding, Ordering::SeqCst);
            self.era.store(cut.era.get(), Ordering::SeqCst);
        });
        is_cut
    }

    /// Whether [`Eras::released`] may have to wait.
    pub(crate) fn may_hold(&self) -> bool {
        self.may_hold.load(Ordering::SeqCst)
    }

    /// Waits until an answer that is complete now may be given, and returns how long it was held. A
    /// later cut does not hold it: it lies before that one.
    pub(crate) async fn released(&self) -> Option<Duration> {
        if !self.may_hold() {
            return None;
        }
        let mut cuts = self.cut.subscribe();
        let since = Instant::now();
        let held = Some(*cuts.borrow()).filter(|cut| cut.hold_at(since) == Hold::Holding)?;
        // Boxed, because every request has this future. It ends the same way with or without a
        // release.
        drop(
            Box::pin(tokio::time::timeout_at(
                held.at + HOLD_LIMIT,
                cuts.wait_for(|cut| *cut != held),
            ))
            .await,
        );
        Some(since.elapsed())
    }
}

#[cfg(test)]
mod tests;
