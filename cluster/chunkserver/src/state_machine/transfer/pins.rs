//! The slots that a sender keeps as they are until it has sent them.
//!
//! Made by [`super::sender`]; [`super::supervision`] takes them away if guests need the space. Must
//! not know: the receiver. A read under way keeps the pins of its chunk until it ends.

use crate::store::Slabs;
use crate::store::chunk_map::Slot;
use crate::store::chunk_store::{Steps, drop_many};
use spline_types::ChunkId;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use tokio::time::Instant;

/// Has a name for some slots of one chunk until it is dropped.
pub(super) struct SlotPins {
    chunk: ChunkId,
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
    fn count_unshared(&self) -> usize {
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

impl Drop for Pins {
    fn drop(&mut self) {
        self.release();
    }
}

impl Pins {
    /// Pins the slots of a chunk.
    pub(super) fn add(&self, id: ChunkId, slabs: &Arc<Slabs>, slots: Vec<Slot>) -> Weak<SlotPins> {
        slabs.add_names(slots.iter().copied());
        let pins = Arc::new(SlotPins { chunk: id, slabs: Arc::clone(slabs), slots });
        let weak = Arc::downgrade(&pins);
        self.chunks().insert(id, pins);
        weak
    }

    /// Ends the pins of the chunks before this one.
    pub(super) fn release_before(&self, id: ChunkId) {
        drop_before(&mut *self.chunks(), &id);
    }

    /// Whether all chunks are sent or released.
    pub(super) fn is_empty(&self) -> bool {
        self.chunks().is_empty()
    }

    /// How many slots would be free without them.
    pub(super) async fn count_unshared(&self) -> u64 {
        let (mut slots, mut steps) = (0, Steps::default());
        let mut from = Bound::Unbounded;
        while let Some(pins) = self.first_from(from) {
            slots += pins.count_unshared() as u64;
            from = Bound::Excluded(pins.chunk);
            drop(pins);
            steps.visited_slots().await;
        }
        slots
    }

    fn first_from(&self, from: Bound<ChunkId>) -> Option<Arc<SlotPins>> {
        self.chunks().range((from, Bound::Unbounded)).next().map(|(_, pins)| Arc::clone(pins))
    }

    /// Ends all pins, and with them the transfer.
    pub(super) fn release(&self) {
        let released = std::mem::take(&mut *self.chunks());
        let count = released.len();
        drop_many(released, count);
    }

    fn chunks(&self) -> MutexGuard<'_, BTreeMap<ChunkId, Arc<SlotPins>>> {
        self.chunks.lock().expect("no panic under the lock")
    }
}

/// Drops the entries before `first`. A receiver may skip very many.
pub(super) fn drop_before<K, V>(entries: &mut BTreeMap<K, V>, first: &K)
where
    K: Ord + Send + 'static,
    V: Send + 'static,
{
    let rest = entries.split_off(first);
    let before = std::mem::replace(entries, rest);
    let count = before.len();
    drop_many(before, count);
}
