//! Checks `free_without_names` from outside: collects who names which slot, without the store's own
//! counts.

use spline_chunkserver::state_machine::blobs::Parts;
use spline_chunkserver::store::chunk_map::Slot;
use spline_chunkserver::store::{Maps, Slabs};
use spline_raft::Blob;
use spline_types::ChunkId;
use std::any::Any;
use std::collections::BTreeMap;

pub(crate) struct Audit {
    /// For each slot the part that it holds; `None` if it is free.
    slots: BTreeMap<u32, Option<(ChunkId, usize)>>,
}

impl Audit {
    /// Finds the free slots by taking them all. The slabs are of no use afterwards.
    pub(crate) fn new(slabs: &Slabs) -> Self {
        slabs.stop();
        let free = std::iter::from_fn(|| slabs.take(None, 0));
        Self { slots: free.map(|slot| (slot.0, None)).collect() }
    }

    pub(crate) fn maps(&mut self, who: &str, maps: &Maps) {
        for (chunk, map) in maps {
            map.slots().for_each(|(part, slot)| self.name(who, slot, chunk.chunk, part));
        }
    }

    pub(crate) fn entry(&mut self, blob: &dyn Blob) {
        let parts = parts(blob);
        for (part, slot) in (parts.first..).zip(&parts.slots) {
            self.name("the log", *slot, parts.chunk, part);
        }
    }

    fn name(&mut self, who: &str, slot: Slot, chunk: ChunkId, part: usize) {
        let held = *self.slots.entry(slot.0).or_insert(Some((chunk, part)));
        assert!(held.is_some(), "{who} names a free slot: {slot:?}");
        assert_eq!(
            held,
            Some((chunk, part)),
            "{who} names a slot that was given out twice: {slot:?}"
        );
    }
}

pub(crate) fn parts(blob: &dyn Blob) -> &Parts {
    (blob as &dyn Any).downcast_ref().expect("is the chunkserver's")
}
