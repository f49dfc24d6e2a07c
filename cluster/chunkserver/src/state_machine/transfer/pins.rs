//! The slots that a sender keeps as they are until it has sent them.
//!
//! Made by [`super::sender`]; [`super::supervision`] takes them away if guests need the space. Must
//! not know: the receiver. A read under way keeps the pins of its chunk until it ends.

use crate::store::Slabs;
use crate::store::chunk_map::Slot;
use spline_types::ChunkId;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use tokio::time::Instant;

/// Has a name for some slots of one chunk until it is dropped.
pub(super) struct SlotPins {
    slabs: Arc<Slabs>,
    slots: Vec<Slot>,
}

impl Drop for SlotPins {
    fn drop(&mut self) {
        self.slabs.end_names(self.slots.drain(..));
    }
}

impl SlotPins {
    /// How many slots would be free without it.
    pub(super) fn count_unshared(&self) -> usize {
        self.slots.iter().filter(|slot| !self.slabs.is_shared(**slot)).count()
    }
}

/// The pins of one transfer.
#[derive(Default)]
pub(crate) struct Pins {
    chunks: Mutex<BTreeMap<ChunkId, Arc<SlotPins>>>,
    /// When the first item was read.
    pub(super) sends_since: OnceLock<Instant>,
}

impl Pins {
    /// Pins the slots of a chunk.
    pub(super) fn add(&self, id: ChunkId, slabs: &Arc<Slabs>, slots: Vec<Slot>) -> Weak<SlotPins> {
        slabs.add_names(slots.iter().copied());
        let pins = Arc::new(SlotPins { slabs: Arc::clone(slabs), slots });
        let weak = Arc::downgrade(&pins);
        self.chunks().insert(id, pins);
        weak
    }

    /// Ends the pins of the chunks before this one.
    pub(super) fn release_before(&self, id: ChunkId) {
        let mut chunks = self.chunks();
        *chunks = chunks.split_off(&id);
    }

    /// Those of all chunks that are not sent yet.
    pub(super) fn all(&self) -> Vec<Weak<SlotPins>> {
        self.chunks().values().map(Arc::downgrade).collect()
    }

    /// Ends all pins, and with them the transfer.
    pub(super) fn release(&self) {
        let released = std::mem::take(&mut *self.chunks());
        drop(released);
    }

    fn chunks(&self) -> MutexGuard<'_, BTreeMap<ChunkId, Arc<SlotPins>>> {
        self.chunks.lock().expect("no panic under the lock")
    }
}
