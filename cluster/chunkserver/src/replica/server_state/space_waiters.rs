//! The changes that wait for space on this server. Each volume has at most one that has not
//! begun, so that all have the same chance to get the next free slot.

use spline_types::VolumeId;
use spline_types::lock::Mutex;
use std::collections::BTreeMap;
use tokio::sync::{Semaphore, SemaphorePermit};

/// The bytes of all changes that have not begun. They count among those of all requests.
const BYTES_MAX: u32 = 32 << 20;
/// A shorter change counts as so many bytes, which bounds their number.
const BYTES_MIN: u32 = 128 << 10;
/// The bytes of all changes that are written in part, and wait for space for their next piece.
const BEGUN_BYTES_MAX: usize = 64 << 20;

/// The changes that wait.
pub struct SpaceWaiters {
    /// The bytes of each that has not begun.
    by_volume: Mutex<BTreeMap<VolumeId, u32>>,
    begun_bytes: Semaphore,
}

impl Default for SpaceWaiters {
    fn default() -> Self {
        Self { by_volume: Mutex::default(), begun_bytes: Semaphore::new(BEGUN_BYTES_MAX) }
    }
}

/// The right to wait, until it is dropped.
pub(crate) struct Waiter<'a> {
    all: &'a SpaceWaiters,
    volume: VolumeId,
}

impl SpaceWaiters {
    /// `None` if the volume has a waiter, or all of them have too many bytes.
    pub(crate) fn enter(&self, volume: VolumeId, bytes: u32) -> Option<Waiter<'_>> {
        let (mut all, bytes) = (self.by_volume.lock(), bytes.max(BYTES_MIN));
        if all.contains_key(&volume) || all.values().sum::<u32>() + bytes > BYTES_MAX {
            return None;
        }
        all.insert(volume, bytes);
        Some(Waiter { all: self, volume })
    }

    /// The right of a change to wait between its pieces. `None` if those have too many bytes.
    pub(crate) fn enter_begun(&self, bytes: u32) -> Option<SemaphorePermit<'_>> {
        self.begun_bytes.try_acquire_many(bytes).ok()
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.all.by_volume.lock().remove(&self.volume);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LARGE: u32 = 16 << 20;

    #[test]
    fn a_volume_has_one_waiter_and_all_have_few_bytes() {
        let waiters = SpaceWaiters::default();
        let enter = |volume| waiters.enter(VolumeId::new(volume), LARGE);
        let first = enter(1);
        assert!(first.is_some() && enter(1).is_none());

        let second = enter(2);
        assert!(second.is_some() && enter(3).is_none());
        drop(first);
        assert!(enter(3).is_some());
    }

    #[test]
    fn changes_between_their_pieces_leave_memory_for_reads() {
        let waiters = SpaceWaiters::default();
        let mut held = Vec::from_iter((0..16).map_while(|_| waiters.enter_begun(LARGE)));
        assert_eq!(held.len(), 4);

        held.pop();
        assert!(waiters.enter_begun(LARGE).is_some());
    }
}
