//! Slots that the log names, because they have the data of large writes.
//!
//! Called by [`crate::state_machine::blobs`]. Must not know: entries, how data is written.
//!
//! Each slot that the log names keeps a free slot back. A small write to the same part needs a copy
//! as long as the log has the entry, and a logged write can not be refused any more. With only such
//! slots left, large writes stay in the log.

use super::Slabs;
use crate::store::chunk_map::Slot;
use std::sync::atomic::Ordering;

impl Slabs {
    /// Takes free slots for `count` parts of a chunk from `first` on: those from `wanted` on, or
    /// others that are neighbours, or any. Returns `None` if too few would be left. Each has one
    /// name.
    pub fn take_for_log(
        &self,
        wanted: Option<Slot>,
        first: usize,
        count: usize,
    ) -> Option<Vec<Slot>> {
        let mut state = self.lock();
        let kept = self.logged.load(Ordering::Relaxed) + 2 * count as u64;
        let slots = if state.space.free() < kept {
            None
        } else {
            state.space.take_run(wanted, first, count)
        };
        if let Some(slots) = &slots {
            self.add_names(slots.iter().copied());
            self.logged.fetch_add(count as u64, Ordering::Relaxed);
        }
        let is_scarce = state.space.free() < self.wanted_free();
        drop(state);
        debug_assert!(
            slots.iter().flatten().all(|slot| !self.is_shared(*slot)),
            "free_without_names"
        );

        if is_scarce {
            self.changed.notify_all();
        }
        slots
    }

    /// Names slots that the log has named since before the start. Must be called before
    /// [`Slabs::serve`].
    pub fn claim_for_log(&self, slots: &[Slot]) {
        self.reserve_numbers(slots.iter().copied());
        slots
            .iter()
            .filter_map(|slot| Some((slot, self.find(*slot)?)))
            .for_each(|(slot, slab)| slab.add_name(*slot));
        self.logged.fetch_add(slots.len() as u64, Ordering::Relaxed);
    }

    /// Ends the log's names of these slots.
    pub fn end_log_names(&self, slots: &[Slot]) {
        self.logged.fetch_sub(slots.len() as u64, Ordering::Relaxed);
        self.end_names(slots.iter().copied().filter(|slot| self.find(*slot).is_some()));
    }

    /// Leaves slots out until the next start, because the disk could not write them.
    pub fn give_up(&self, slots: &[Slot]) {
        self.logged.fetch_sub(slots.len() as u64, Ordering::Relaxed);
    }

    /// The number of free slots that there should be.
    pub(super) fn wanted_free(&self) -> u64 {
        self.spare + self.logged.load(Ordering::Relaxed)
    }
}
