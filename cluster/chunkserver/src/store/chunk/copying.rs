//! The disk's part in copying a chunk to another replica, or a part to another slot.
//!
//! Called by the state machine and by mending. Must not know: the network, throttling.

use super::{BLOCK, Chunk};
use crate::store::history::{History, Moment};
use crate::store::map::{Map, PART_BLOCKS, Place, Run, Start, parts_of, within};
use crate::store::slab::SLOT_BYTES;
use crate::store::{MapId, Patience, StoreError, block_io, checksum};
use rustix::fs::{Advice, fadvise};
use std::io;
use std::num::NonZero;
use std::ops::Range;
use std::sync::Arc;

/// Blocks of a chunk.
#[derive(Default)]
pub struct Blocks {
    /// Number and checksum of each.
    pub sums: Vec<(u32, u32)>,
    /// Their bytes, one block after the other.
    pub data: Vec<u8>,
}

impl Chunk {
    /// Asks the kernel to read a part if a write to it must copy it. Only a hint, so it never waits and never fails.
    pub fn read_ahead(&self, part: usize, now: Moment) {
        if let Ok(map) = self.map_within(Patience::Inline)
            && let Place::At(slot) = map.place(part)
            && (map.history.is_needed(now) || self.slabs.is_shared(slot))
            && let Ok(Some((file, at))) = self.locate(slot, 0, Patience::Inline)
        {
            let _ = fadvise(&file, at, NonZero::new(SLOT_BYTES), Advice::WillNeed);
        }
    }

    /// Returns the map, after the slabs have got the checksums of its slots.
    ///
    /// # Errors
    /// If these can not be written.
    pub fn saved_map(&self) -> io::Result<Arc<Map>> {
        let mut state = self.exclusive();
        self.save_sums(&mut state)?;
        Ok(Arc::clone(&state.map))
    }

    /// Like [`Chunk::fork`], but the copy has no history, and lacks some parts.
    ///
    /// # Errors
    /// If the checksums can not be written.
    pub fn excerpt(&self, key: MapId, without: impl Iterator<Item = usize>) -> io::Result<Self> {
        let mut state = self.exclusive();
        self.save_sums(&mut state)?;
        let mut map = Map::clone(&state.map);
        map.history = History::PLAIN;
        for part in without {
            map.clear(part, u16::MAX);
        }
        self.slabs.add_names(map.slots().map(|(_, slot)| slot));
        Ok(Self::new(key, Arc::new(map), &self.slabs, &self.changes))
    }

    /// Returns the blocks of a range that are there, with their checksums, unchecked. The checksum of a damaged block says
    /// that it is damaged.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn export(&self, blocks: Range<u32>) -> Result<Blocks, StoreError> {
        let state = self.with_sums(&blocks, Patience::Blocking)?;
        let mut out = Blocks::default();
        for Run { blocks: run, start } in state.map.runs(blocks) {
            let place = match start {
                Start::Nowhere => continue,
                Start::Lost => None,
                Start::At(slot, skip) => self.locate(slot, skip, Patience::Blocking)?,
            };
            let whole =
                place.as_ref().and_then(|(file, at)| block_io::read_new(file, run.len() * BLOCK, *at));
            let is_read = whole.is_some();
            let mut data = whole.unwrap_or_else(|| vec![0; run.len() * BLOCK]);
            for (block, bytes) in run.clone().zip(data.chunks_exact_mut(BLOCK)) {
                let mut is_damaged = place.is_none() || state.is_unknown(block);
                // One bad sector must not cost the other blocks of its run.
                let skip = u64::from(block - run.start) * BLOCK as u64;
                if !is_read
                    && let Some((file, at)) = &place
                    && block_io::read_all(file, bytes, at + skip, Patience::Blocking)?.is_some()
                {
                    tracing::error!(chunk = %self.id, block, "the disk can not read a block");
                    bytes.fill(0);
                    is_damaged = true;
                }
                out.sums.push((block, if is_damaged { checksum::DAMAGED } else { state.sums.get(block) }));
            }
            match out.data.is_empty() {
                true => out.data = data,
                false => out.data.append(&mut data),
            }
        }
        Ok(out)
    }

    /// Like [`Chunk::fill_unknown`], for parts of which no block is known: where `other` has these bytes, its slot is shared. The store
    /// must be kept still. Blocks.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn share_equal(&self, other: &Self, first: u32, bytes: &[u8]) -> Result<usize, StoreError> {
        let given = first..first + (bytes.len() / BLOCK) as u32;
        let (mut state, mut theirs, mut filled) = (self.exclusive(), other.exclusive(), 0);
        self.load_sums(&mut state, &given, Patience::Blocking)?;
        other.save_sums(&mut theirs)?;
        for part in parts_of(&given) {
            let (Place::At(slot), (all, u16::MAX)) = (theirs.map.place(part), within(part, &given)) else {
                continue;
            };
            let (bits, blocks) =
                (state.map.blocks(part), Vec::from_iter(all.clone().filter(|block| state.map.has(*block))));
            let is_open = |block: &u32| state.is_unknown(*block) && !state.overlaid.contains(block);
            if bits == 0 || bits & !theirs.map.blocks(part) != 0 || !blocks.iter().all(is_open) {
                continue;
            }
            other.load_sums(&mut theirs, &all, Patience::Blocking)?;
            let sums = theirs.sums.of(&all);
            let Ok(data) = other.read_runs(&theirs.map.runs(all.clone()), &all, sums, Patience::Blocking)?
            else {
                continue;
            };
            let is_equal = |block: &u32| {
                data[(block % PART_BLOCKS) as usize * BLOCK..][..BLOCK]
                    == bytes[(block - first) as usize * BLOCK..][..BLOCK]
            };
            if blocks.iter().all(is_equal) {
                self.slabs.add_names([slot]);
                state.sums.set_parts(part, sums);
                self.enter(&mut state, part, slot, bits, true);
                state.doubtful.retain(|block| !all.contains(block));
                filled += blocks.len();
            }
        }
        Ok(filled)
    }

    /// Begins to write imported blocks to the disk. Otherwise the disk idles until the next sync, and then gets hundreds of MiB at once,
    /// behind which the writes of guests wait.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn write_behind(&self, blocks: Range<u32>) -> Result<(), StoreError> {
        let runs = self.shared().map.runs(blocks);
        for Run { blocks, start } in runs {
            if let Start::At(slot, skip) = start
                && let Some((file, at)) = self.locate(slot, skip, Patience::Blocking)?
            {
                block_io::write_behind(&file, at, blocks.len() * BLOCK)?;
            }
        }
        Ok(())
    }
}
