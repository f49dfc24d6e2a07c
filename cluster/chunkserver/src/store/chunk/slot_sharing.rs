//! Shares a chunk's slots with a copy of it, or with another of its maps.
//!
//! Called for replica transfers and by repairing. Must not know: the network, throttling.

use super::{BLOCK, Chunk};
use crate::store::chunk_map::{Location, Map, within};
use crate::store::map_history::History;
use crate::store::{MapId, StoreError};
use std::sync::Arc;

impl Chunk {
    /// Like [`Chunk::fork`], but the copy has no history, and lacks some parts.
    pub fn excerpt(&self, key: MapId, without: impl Iterator<Item = usize>) -> Self {
        let state = self.shared();
        let mut map = Map::clone(&state.map);
        map.history = History::PLAIN;
        for part in without {
            map.clear(part, u16::MAX);
        }
        self.io.slabs.add_names(map.slots().map(|(_, slot)| slot));
        Self::new(key, Arc::new(map), &self.io, &self.changes)
    }

    /// Like [`Chunk::restore_unknown`], for a part of which no block is known: if `other` has these
    /// bytes there, its slot is shared. Returns how many blocks are sound again. The store must be
    /// kept still.
    ///
    /// # Errors
    /// `Missed`.
    pub fn share_equal(
        &self,
        other: &Self,
        part: usize,
        first: u32,
        bytes: &[u8],
    ) -> Result<usize, StoreError> {
        let mut state = self.exclusive();
        let theirs = other.shared();
        let given = first..first + (bytes.len() / BLOCK) as u32;
        let (Location::At(slot), (all, u16::MAX)) =
            (theirs.map.location(part), within(part, &given))
        else {
            return Ok(0);
        };
        let bits = state.map.blocks(part);
        if bits == 0 || bits & !theirs.map.blocks(part) != 0 {
            return Ok(0);
        }
        for block in all.clone().filter(|block| state.map.has(*block)) {
            if !self.is_unknown_in(&state, block)? || state.overlaid.contains(&block) {
                return Ok(0);
            }
        }

        let stored = other.stored(&theirs.map, &all)?;
        let is_equal =
            stored.iter().filter(|(block, _)| state.map.has(*block)).all(|(block, stored)| {
                let wanted = &bytes[(block - first) as usize * BLOCK..][..BLOCK];
                stored.bytes.as_deref() == Some(wanted)
                    && self.checksums(*block, wanted).eq([stored.sum])
            });
        if !is_equal {
            return Ok(0);
        }

        self.io.slabs.add_names([slot]);
        self.enter(&mut state, part, slot, bits, true);
        state.doubtful.retain(|block| !all.contains(block));
        Ok(bits.count_ones() as usize)
    }
}
