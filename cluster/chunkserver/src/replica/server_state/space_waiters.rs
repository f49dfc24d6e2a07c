//! The changes that wait for space on this server. Each volume has at most one, so that all have
//! the same chance to get the next free slot.

use spline_types::VolumeId;
use spline_types::lock::Mutex;
use std::collections::BTreeMap;

/// The bytes of all waiters. They count among those of all requests, as reads do.
const BYTES_MAX: u32 = 32 << 20;
/// A shorter change counts as so many bytes, which bounds their number.
const BYTES_MIN: u32 = 128 << 10;

/// The bytes of each waiting change.
#[derive(Default)]
pub struct SpaceWaiters(Mutex<BTreeMap<VolumeId, u32>>);

/// The right to wait, until it is dropped.
pub(crate) struct Waiter<'a> {
    all: &'a SpaceWaiters,
    volume: VolumeId,
}

impl SpaceWaiters {
    /// `None` if the volume has a waiter, or all of them have too many bytes.
    pub(crate) fn enter(&self, volume: VolumeId, bytes: u32) -> Option<Waiter<'_>> {
        let (mut all, bytes) = (self.0.lock(), bytes.max(BYTES_MIN));
        if all.contains_key(&volume) || all.values().sum::<u32>() + bytes > BYTES_MAX {
            return None;
        }
        all.insert(volume, bytes);
        Some(Waiter { all: self, volume })
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.all.0.lock().remove(&self.volume);
    }
}
