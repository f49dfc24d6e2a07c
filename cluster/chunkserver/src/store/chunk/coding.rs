//! Blocks that leave their slots for the chunk's stripe, and that leave the stripe again.
//!
//! Called by [`super::super::chunk_store`] and [`super::writes`]. Must not know: where a stripe
//! lies. Invariants: `one_stripe`.

use super::{Chunk, State};
use crate::store::chunk_map::{parts_of, within};
use crate::store::stripe::{BlockSet, Coded, Stripe};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl Chunk {
    /// Makes `stripe` the map's own. It has the blocks that are coded already, and the `new` ones,
    /// which leave their slots as after a discard.
    pub(in crate::store) fn adopt_stripe(&self, stripe: Stripe, new: &BlockSet) {
        let mut state = self.exclusive();
        let mut blocks = new.clone();
        state.map.history.coded.iter().for_each(|coded| blocks.add(&coded.blocks));
        if blocks == BlockSet::EMPTY {
            return;
        }

        // First, because a read that has taken the map before would find holes in the slots.
        self.codings.fetch_add(1, Ordering::SeqCst);
        Arc::make_mut(&mut state.map).history.coded = Some(Box::new(Coded { stripe, blocks }));
        for (part, coded) in new.0.iter().enumerate() {
            let rest = state.map.layout(part).only(!coded);
            self.enter(&mut state, part, rest);
        }

        state.doubtful.retain(|block| !new.has(*block));
        self.changes.maps.note_uncounted(self.id);
    }

    /// How often the map has got a new stripe.
    pub(in crate::store) fn codings(&self) -> u64 {
        self.codings.load(Ordering::SeqCst)
    }

    /// Takes blocks out of the stripe, because they are written or discarded.
    pub(super) fn end_coding(&self, state: &mut State, blocks: &Range<u32>) {
        if !state.map.has_coded(blocks) {
            return;
        }

        let coded = &mut Arc::make_mut(&mut state.map).history.coded;
        coded.take_if(|coded| {
            parts_of(blocks).for_each(|part| coded.blocks.0[part] &= !within(part, blocks).1);
            coded.blocks == BlockSet::EMPTY
        });
        self.changes.maps.note_uncounted(self.id);
    }
}
