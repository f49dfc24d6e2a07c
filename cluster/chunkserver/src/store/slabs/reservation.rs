//! Space for changes that are about to be logged, so that no more is promised than there is.
//!
//! The copyset calls this before it logs a change, because a logged entry must be applied. Must
//! not know: the log. A reservation covers only this disk. Of the peers' disks only the reports of
//! the metadata server are known. Invariants: `bounded`.

use super::{SlabRefusal, Slabs};
use crate::store::StoreError;
use spline_process::resource_shortage::Shortage;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// How many servers may promise the same space at the same time, because each replica of a copyset
/// may lead others.
const PROMISERS: u64 = 3;

/// Space for a change that is about to be logged. Held until the change was answered.
pub struct Reservation {
    slabs: Arc<Slabs>,
    slots: u64,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.slabs.lock().promised -= self.slots;
    }
}

impl Slabs {
    /// Reserves `slots` for a change that is about to be logged.
    ///
    /// # Errors
    /// The reason, if there is no room for them. `Busy` if there may be room after other changes
    /// were applied, or after a checkpoint or merge.
    pub fn reserve(self: &Arc<Self>, slots: u64) -> Result<Reservation, StoreError> {
        self.has_room_for(slots).map_err(|why| match why {
            StoreError::Short(shortage) if shortage.is_room() && self.expects_room() => {
                self.asked.store(true, Ordering::Relaxed);
                StoreError::Busy
            }
            why => why,
        })?;
        let promised = self.lock().promised;
        // Without other promises a change is always allowed, because spare slots exist for writes
        // that peers have accepted.
        if promised > 0 && self.has_room_for(PROMISERS * (promised + slots)).is_err() {
            return Err(StoreError::Busy);
        }
        self.lock().promised += slots;
        Ok(Reservation { slabs: Arc::clone(self), slots })
    }

    /// Whether changes that need more space must be refused, because there are too few free slots
    /// and no more can be made. The remaining ones are for writes that other replicas have already
    /// accepted.
    pub fn full(&self) -> bool {
        matches!(self.refusal(), Some(SlabRefusal::Short(shortage)) if shortage.is_room())
    }

    /// Whether there are fewer free slots than there should always be.
    pub fn is_scarce(&self) -> bool {
        self.lock().space.free() < self.spare
    }

    /// Returns why more space must be refused, if it must.
    fn refusal(&self) -> Option<SlabRefusal> {
        let state = self.lock();
        state.refused.filter(|_| state.space.free() < self.spare)
    }

    fn has_room_for(&self, slots: u64) -> Result<(), StoreError> {
        if let Some(refused) = self.refusal() {
            return Err(refused.into());
        }
        let (free, all) = {
            let state = self.lock();
            (state.space.free(), state.space.all())
        };
        let missing =
            slots.saturating_sub(free.saturating_sub(self.logged.load(Ordering::Relaxed)));
        if missing == 0 || missing <= self.limit.saturating_sub(all).min(self.room()) {
            return Ok(());
        }
        Err(StoreError::Short(Shortage::Space))
    }
}
