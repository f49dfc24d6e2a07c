//! Gives all maps of a chunk a new stripe, and fills coded blocks back into slots.
//!
//! Called by the state machine. Must not know: shards, the log. Eras, change bits and clone bitmaps
//! stay as they are (`coding_is_invisible`). Invariants: `one_stripe`, `replicas_identical`.
//!
//! Bytes of a new stripe, little-endian: the [stripe](crate::store::stripe) | the carried blocks |
//! for each map its end u64 and its new blocks.

use super::ChunkStore;
use crate::store::StoreError;
use crate::store::checksum::SumKind;
use crate::store::chunk::WriteMode;
use crate::store::chunk_map::{Map, Parts};
use crate::store::map_history::MapId;
use crate::store::stripe::{BlockSet, Coded, Stripe, StripeId};
use bytes::{Buf, BufMut, Bytes, TryGetError};
use spline_types::limits::CHUNK_BLOCK_BYTES;
use spline_types::{ChunkId, ChunkRange, CloneBitmap, Era};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A stripe whose fragments are stored, and what it has of a chunk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NewStripe {
    /// The stripe.
    pub stripe: Stripe,
    /// The blocks that it has from the stripe before it.
    pub carried: BlockSet,
    /// The other blocks that it has of each map, by [`MapId::until`]. Replicas share slots in
    /// different ways, so none could tell this by itself.
    pub maps: BTreeMap<Era, BlockSet>,
}

impl NewStripe {
    /// Encodes it for the log.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        self.stripe.encode(&mut out);
        self.carried.encode(&mut out);
        for (until, blocks) in &self.maps {
            out.put_u64_le(until.get());
            blocks.encode(&mut out);
        }
        out.into()
    }

    /// Decodes what the log has.
    ///
    /// # Errors
    /// If it is too short.
    pub fn decode(mut body: &[u8]) -> Result<Self, TryGetError> {
        let stripe = Stripe::decode(&mut body)?;
        let carried = BlockSet::decode(&mut body)?;
        let mut maps = BTreeMap::new();
        while !body.is_empty() {
            maps.insert(Era::new(body.try_get_u64_le()?), BlockSet::decode(&mut body)?);
        }
        Ok(Self { stripe, carried, maps })
    }
}

impl ChunkStore {
    /// Switches all maps of a chunk to a new stripe. Parts that have `changed` since it was begun
    /// keep their slots. Returns false, and changes nothing, if it lacks a coded block.
    /// `newest_before` is as for [`ChunkStore::drop_dead`].
    pub fn adopt_stripe(
        &self,
        id: ChunkId,
        new: &NewStripe,
        changed: Parts,
        newest_before: impl Fn(Era) -> Era,
    ) -> bool {
        // The leader may have dropped these already, and then has not carried their blocks.
        self.drop_dead_of(id, newest_before);

        let _still = self.still();
        let is_carried =
            |map: &Map| map.history.coded.iter().all(|it| new.carried.has_all(&it.blocks));
        let mut maps = self.maps_of(id);
        if !maps.iter().all(|chunk| is_carried(&chunk.map())) {
            return false;
        }

        let new_blocks = |until: Era| {
            let mut blocks = new.maps.get(&until).cloned().unwrap_or(BlockSet::EMPTY);
            changed.iter().for_each(|part| blocks.0[part] = 0);
            blocks
        };
        // A repair turns zeros into holes, so a replica may lack a map that has nothing else.
        if !self.has(id) && new_blocks(MapId::LIVING) != BlockSet::EMPTY {
            let living = self.chunk(id, Arc::default());
            self.insert(id.into(), Arc::clone(&living));
            maps.push(living);
        }

        for chunk in &maps {
            chunk.adopt_stripe(new.stripe, &new_blocks(chunk.key().until));
        }
        true
    }

    /// Writes those blocks of a range to slots that the living map still has in `stripe`. `data` is
    /// what that stripe has in the range.
    ///
    /// # Errors
    /// As [`ChunkStore::write`]. It must then be called again.
    pub fn fill(
        &self,
        id: ChunkId,
        stripe: StripeId,
        range: ChunkRange,
        data: &Bytes,
        sums: SumKind,
    ) -> Result<(), StoreError> {
        let coded = self.get(id).and_then(|chunk| chunk.map().history.coded.clone());
        let Some(coded) = coded.filter(|coded| coded.stripe.id == stripe) else { return Ok(()) };

        for run in coded.blocks.runs(CloneBitmap::blocks_of(range)) {
            let (offset, length) =
                (run.start * CHUNK_BLOCK_BYTES, run.len() as u32 * CHUNK_BLOCK_BYTES);
            let Some(blocks) = ChunkRange::new(offset, length) else { continue };
            let skipped = (offset - range.offset()) as usize;
            self.write(
                id,
                blocks,
                &data.slice(skipped..skipped + length as usize),
                WriteMode { sums, is_replayed: false },
            )?;
        }
        Ok(())
    }

    /// Whether any map of a chunk has coded blocks.
    pub fn has_stripe(&self, id: ChunkId) -> bool {
        self.maps_of(id).iter().any(|chunk| chunk.map().history.coded.is_some())
    }

    /// The stripe of a chunk, with the blocks that any of its maps has there.
    pub fn coded_of(&self, id: ChunkId) -> Option<Coded> {
        let maps = self.family(id);
        let mut each = maps.iter().filter_map(|(_, map)| map.history.coded.as_deref());
        let mut all = each.next()?.clone();
        each.for_each(|coded| all.blocks.add(&coded.blocks));
        Some(all)
    }

    /// The chunks that have got other slots, coded blocks or maps since the last call; `None` if
    /// any may have. Only one task may call this.
    pub fn take_changed_chunks(&self) -> Option<BTreeSet<ChunkId>> {
        self.changes.maps.take_unplanned()
    }

    /// All maps of a chunk at one moment, the oldest first.
    pub fn family(&self, id: ChunkId) -> Vec<(MapId, Arc<Map>)> {
        let _still = self.still();
        self.maps_of(id).iter().map(|chunk| (chunk.key(), chunk.map())).collect()
    }
}
