//! Changes of a chunk's content.
//!
//! Called by [`super::super::chunk_store`]. A change first finds a slot for each part that it touches: the part's own, or a
//! new one with a copy if anything else names the old one. Then it writes the data, and last it changes the map. So after an
//! error the chunk has its old slots. Must not know: which entry asked for the change.

use super::sums::gone;
use super::{BLOCK, Chunk, Merge, State, blocks_of};
use crate::store::checksum::{self, ZERO_BLOCK};
use crate::store::map::{Map, PART_BLOCKS, PARTS, Place, Slot, Start, part_of, parts_of, within};
use crate::store::slabs::Taking;
use crate::store::{Patience, StoreError, block_io};
use spline_types::ChunkRange;
use spline_types::limits::{CHUNK_BLOCK_BYTES, CHUNK_BLOCKS};
use std::io;
use std::ops::Range;
use std::sync::Arc;

/// A block into which a part was merged although its old content is damaged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Damaged(pub u32);

/// The state of a block after a part was merged into it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Merged {
    /// Sound, with this checksum.
    Sound(u32),
    /// Its other bytes are damaged.
    Damaged,
    /// Unchanged: a later entry shows whether it is damaged.
    Doubtful,
}

/// Where a change writes each part that it touches.
struct Targets<'a> {
    chunk: &'a Chunk,
    /// Part, slot, and whether the slot is new.
    parts: Vec<(usize, Slot, bool)>,
}

impl Drop for Targets<'_> {
    fn drop(&mut self) {
        // The change failed, so the map does not have the new slots.
        self.chunk
            .slabs
            .end_names(self.parts.iter().filter(|(.., is_new)| *is_new).map(|(_, slot, _)| *slot));
    }
}

impl Chunk {
    /// Writes `payload`, which must be as long as `range`. Returns the damaged blocks into which it merged a part.
    ///
    /// # Errors
    /// `WouldBlock`, before anything is changed. After `Short` and `Io` the range is undefined until the write is applied
    /// again.
    pub fn write(
        &self,
        range: ChunkRange,
        payload: &[u8],
        merge: Merge,
        patience: Patience,
    ) -> Result<Vec<Damaged>, StoreError> {
        debug_assert_eq!(payload.len(), range.length() as usize);
        if range.length() == 0 {
            return Ok(Vec::new());
        }
        let mut state = self.exclusive();
        let blocks = blocks_of(range);
        self.load_sums(&mut state, &blocks, patience)?;
        let (first, last) = (blocks.start, blocks.end - 1);
        let head_skip = range.offset() as usize % BLOCK;
        let tail_bytes = range.end() as usize % BLOCK;
        // Only the first and the last block can be written in part. Those between are written directly from the payload.
        let mut head = None;
        let mut tail = None;
        let mut middle = payload;
        if head_skip != 0 || (first == last && tail_bytes != 0) {
            let length = middle.len().min(BLOCK - head_skip);
            let (part, rest) = middle.split_at(length);
            head = Some(self.merged(&state, first, head_skip, part, merge, patience)?);
            middle = rest;
        }
        if tail_bytes != 0 && !middle.is_empty() {
            let (rest, part) = middle.split_at(middle.len() - tail_bytes);
            tail = Some(self.merged(&state, last, 0, part, merge, patience)?);
            middle = rest;
        }
        let edges = [(first, &head), (last, &tail)];
        let edges = edges.into_iter().filter_map(|(block, merged)| Some((block, merged.as_ref()?.1)));
        let edges: Vec<_> = edges.collect();
        let targets = self.targets(&state, &blocks, patience)?;
        self.note(&state, &targets, &edges, patience)?;
        let [head_bytes, tail_bytes] =
            [&head, &tail].map(|merged| merged.as_ref().map_or(&[][..], |(bytes, _)| bytes.as_slice()));
        self.put(&mut state, targets, &blocks, [head_bytes, middle, tail_bytes])?;

        let from = first + u32::from(head.is_some());
        for (block, bytes) in (from..).zip(middle.chunks_exact(BLOCK)) {
            state.set(block, checksum::of_block(self.id, block, bytes));
        }
        let mut damaged = Vec::new();
        for (block, merged) in edges {
            match merged {
                Merged::Sound(sum) => state.set(block, sum),
                Merged::Doubtful => {
                    state.doubtful.insert(block);
                }
                Merged::Damaged => {
                    state.set(block, checksum::DAMAGED);
                    state.overlaid.insert(block);
                    damaged.push(Damaged(block));
                }
            }
        }
        Ok(damaged)
    }

    /// Puts whole parts, from `first` on, into slots that have their data already. `sums` has the checksums of all blocks.
    pub fn put_parts(&self, first: usize, slots: &[Slot], sums: &[u32]) {
        self.slabs.add_names(slots.iter().copied());
        let mut state = self.exclusive();
        state.sums.set_parts(first, sums);
        for (part, slot) in (first..).zip(slots) {
            self.enter(&mut state, part, *slot, u16::MAX, true);
        }
        let blocks = first as u32 * PART_BLOCKS..(first + slots.len()) as u32 * PART_BLOCKS;
        state.doubtful.retain(|block| !blocks.contains(block));
        state.note_write(&blocks);
    }

    /// Makes a range zeros. Whole blocks then count as never written; parts of blocks are overwritten. A part of the chunk
    /// without any block gives up its slot. Returns damaged blocks as [`Chunk::write`] does.
    ///
    /// # Errors
    /// As [`Chunk::write`].
    pub fn discard(
        &self,
        range: ChunkRange,
        merge: Merge,
        patience: Patience,
    ) -> Result<Vec<Damaged>, StoreError> {
        let mut damaged = Vec::new();
        for part in partial_blocks(range) {
            if self.shared().map.has(part.offset() / CHUNK_BLOCK_BYTES) {
                damaged.extend(self.write(part, &ZERO_BLOCK[..part.length() as usize], merge, patience)?);
            }
        }
        let whole = range.offset().div_ceil(CHUNK_BLOCK_BYTES)..range.end() / CHUNK_BLOCK_BYTES;
        self.clear_blocks(whole.start..whole.end.max(whole.start));
        Ok(damaged)
    }

    /// Makes whole blocks zeros, as [`Chunk::discard`] does.
    pub fn clear_blocks(&self, blocks: Range<u32>) {
        let mut state = self.exclusive();
        for part in parts_of(&blocks) {
            self.clear(&mut state, part, within(part, &blocks).1);
        }
        state.doubtful.retain(|block| !blocks.contains(block));
    }

    /// Removes whole parts of a chunk that no file names, so that their slots need not wait for a checkpoint.
    pub fn give_up(&self, blocks: Range<u32>) {
        let mut state = self.exclusive();
        state.summary = None;
        for part in parts_of(&blocks) {
            if state.map.blocks(part) != 0 {
                state.sums.forget_part(part);
                self.note_release();
                self.slabs.end_names(Arc::make_mut(&mut state.map).clear(part, u16::MAX));
            }
        }
    }

    /// Writes blocks that [`Chunk::export`] returned on another replica, in their order. `data` has all their bytes.
    ///
    /// # Errors
    /// As [`Chunk::write`].
    pub fn import(&self, sums: &[(u32, u32)], mut data: &[u8]) -> Result<(), StoreError> {
        let mut state = self.exclusive();
        for run in
            sums.chunk_by(|(block, ..), (next, ..)| *next == block + 1 && part_of(*next) == part_of(*block))
        {
            let range = run[0].0..run[0].0 + run.len() as u32;
            self.load_sums(&mut state, &range, Patience::Blocking)?;
            let targets = self.targets(&state, &range, Patience::Blocking)?;
            let (bytes, rest) = data.split_at(run.len() * BLOCK);
            data = rest;
            self.put(&mut state, targets, &range, [bytes])?;
            run.iter().for_each(|(block, sum)| state.set(*block, *sum));
        }
        Ok(())
    }

    /// Writes a damaged block again, durably, with `bytes` of a replica that was in the same state as this one. Returns false if they do
    /// not match its checksum, or if it was written since [`Chunk::watch`]. Blocks the thread.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn mend(&self, block: u32, bytes: &[u8]) -> Result<bool, StoreError> {
        let mut state = self.exclusive();
        self.load_sums(&mut state, &(block..block + 1), Patience::Blocking)?;
        let Place::At(slot) = state.map.place(part_of(block)) else { return Ok(false) };
        let fits = bytes.len() == BLOCK
            && state.map.has(block)
            && !state.is_unknown(block)
            && !state.overlaid.contains(&block)
            && checksum::of_block(self.id, block, bytes) == state.sums.get(block);
        if fits {
            self.write_slot(slot, block % PART_BLOCKS, [bytes])?;
        }
        drop(state);
        if fits {
            self.slabs.sync(&self.slabs.find(slot).map(|slab| slab.first).into_iter().collect())?;
        }
        Ok(fits)
    }

    /// Fills unknown blocks from `first` on with `bytes`: whole blocks of another replica that was in the same state as this
    /// one. Blocks that were written in part since [`Chunk::watch`] are left out. Returns how many blocks are sound
    /// again. Blocks the thread.
    ///
    /// # Errors
    /// As [`Chunk::write`].
    pub fn fill_unknown(&self, first: u32, bytes: &[u8]) -> Result<usize, StoreError> {
        let mut state = self.exclusive();
        let end = CHUNK_BLOCKS.min(first + (bytes.len() / BLOCK) as u32);
        self.load_sums(&mut state, &(first..end), Patience::Blocking)?;
        let mut filled = 0;
        for (block, bytes) in (first..end).zip(bytes.chunks_exact(BLOCK)) {
            if state.removed || !state.is_unknown(block) || state.overlaid.contains(&block) {
                continue;
            }
            // Where eras count, all replicas must agree on when a map is empty.
            if bytes == ZERO_BLOCK && state.map.history.is_plain() && !self.key().is_kept() {
                self.clear(&mut state, part_of(block), 1 << (block % PART_BLOCKS));
                state.doubtful.remove(&block);
            } else {
                let range = block..block + 1;
                let targets = self.targets(&state, &range, Patience::Blocking)?;
                self.put(&mut state, targets, &range, [bytes])?;
                state.set(block, checksum::of_block(self.id, block, bytes));
            }
            filled += 1;
        }
        Ok(filled)
    }

    /// Returns the bytes of a block after `part` was written over it at `skip`, and the state of the block.
    pub(super) fn merged(
        &self,
        state: &State,
        block: u32,
        skip: usize,
        part: &[u8],
        merge: Merge,
        patience: Patience,
    ) -> Result<(Vec<u8>, Merged), StoreError> {
        let mut bytes = ZERO_BLOCK.to_vec();
        let mut mismatch = None;
        if state.map.has(block) {
            let kept = state.sums.get(block);
            if !self.read_block(&state.map, block, &mut bytes, patience)? {
                tracing::error!(chunk = %self.id, block, "the disk can not read the rest of a block of which a part is written");
                bytes.fill(0);
                mismatch = Some(checksum::DAMAGED);
            } else if checksum::of_block(self.id, block, &bytes) != kept {
                mismatch = Some(kept);
            }
        }
        let before = (merge == Merge::Kept && mismatch.is_some()).then(|| bytes.clone());
        bytes[skip..skip + part.len()].copy_from_slice(part);
        let sum = checksum::of_block(self.id, block, &bytes);
        Ok(match (mismatch, merge, before) {
            (None, ..) => (bytes, Merged::Sound(sum)),
            (Some(checksum::DAMAGED), ..) | (_, Merge::Verified, _) => (bytes, Merged::Damaged),
            (Some(kept), Merge::Kept, Some(before)) if kept != sum => (before, Merged::Doubtful),
            _ => (bytes, Merged::Sound(sum)),
        })
    }

    /// Reads a block that is there. Returns false if the disk can not read it.
    fn read_block(
        &self,
        map: &Map,
        block: u32,
        into: &mut [u8],
        patience: Patience,
    ) -> Result<bool, StoreError> {
        let Place::At(slot) = map.place(part_of(block)) else { return Ok(false) };
        let (file, at) = self.locate(slot, block % PART_BLOCKS, patience)?.ok_or_else(gone)?;
        Ok(block_io::read_all(&file, into, at, patience)?.is_none())
    }

    /// Finds a slot for each part of `blocks`, which are about to be written. A new slot gets the part's other blocks.
    fn targets(
        &self,
        state: &State,
        blocks: &Range<u32>,
        patience: Patience,
    ) -> Result<Targets<'_>, StoreError> {
        let taking = if patience == Patience::Inline { Taking::Ready } else { Taking::Owed };
        let mut targets = Targets { chunk: self, parts: Vec::new() };
        for part in parts_of(blocks) {
            let before = match state.map.place(part) {
                Place::At(slot) if !self.slabs.is_shared(slot) => {
                    targets.parts.push((part, slot, false));
                    continue;
                }
                Place::At(slot) => Some(slot),
                Place::Nowhere | Place::Lost => None,
            };
            let slot = self.slabs.take(self.wanted(state, &targets, part), part, taking)?;
            targets.parts.push((part, slot, true));
            if let Some(before) = before {
                self.save_part(state, part, before)?;
                self.copy(state, part, &within(part, blocks).0, slot, patience)?;
            }
        }
        Ok(targets)
    }

    /// Where a part should lie: as far from its neighbour as in the chunk.
    fn wanted(&self, state: &State, targets: &Targets<'_>, part: usize) -> Option<Slot> {
        if let Some((before, slot, _)) = targets.parts.last() {
            return Some(Slot(slot.0 + (part - before) as u32));
        }
        let near = |other: usize| match state.map.place(other) {
            Place::At(slot) => (slot.0 + part as u32).checked_sub(other as u32).map(Slot),
            Place::Nowhere | Place::Lost => None,
        };
        (0..part).rev().chain(part + 1..PARTS).find_map(near)
    }

    /// Copies the blocks of a part to another slot, unchecked: a damaged one keeps its checksum, and so can still be mended.
    fn copy(
        &self,
        state: &State,
        part: usize,
        written: &Range<u32>,
        to: Slot,
        patience: Patience,
    ) -> Result<(), StoreError> {
        let first = part as u32 * PART_BLOCKS;
        for run in state.map.runs(first..first + PART_BLOCKS) {
            let Start::At(from, skip) = run.start else { continue };
            // A run that is `written` only in part is copied whole, because one read and one write cost less than two of each.
            if written.start <= run.blocks.start && run.blocks.end <= written.end {
                continue;
            }
            let (file, at) = self.locate(from, skip, patience)?.ok_or_else(gone)?;
            let mut bytes = vec![0; run.blocks.len() * BLOCK];
            // Where the disk can not read a block, zeros are written, which do not match its checksum.
            if block_io::read_all(&file, &mut bytes, at, patience)?.is_some() {
                for (number, block) in bytes.chunks_exact_mut(BLOCK).enumerate() {
                    block_io::read_all(&file, block, at + (number * BLOCK) as u64, patience)?;
                }
            }
            self.write_slot(to, run.blocks.start - first, [&bytes])?;
            self.slabs.copied.inc_by(bytes.len() as u64);
        }
        Ok(())
    }

    /// Writes the checksums of merged blocks to their slabs, before the blocks themselves. When this returns, it is durable
    /// which blocks are damaged. A block that gets another slot is left out, because the old one stays as it is.
    fn note(
        &self,
        state: &State,
        targets: &Targets<'_>,
        merged: &[(u32, Merged)],
        patience: Patience,
    ) -> Result<(), StoreError> {
        let known = |block: u32| state.sums.get(block) == checksum::DAMAGED;
        let in_place = |block: u32| {
            let target = targets.parts.iter().find(|(part, ..)| *part == part_of(block));
            target.filter(|(.., is_new)| !is_new).map(|(_, slot, _)| *slot)
        };
        let mut news = Vec::new();
        for (block, merged) in merged {
            let (sum, Some(slot)) = (merged, in_place(*block)) else { continue };
            let sum = match sum {
                Merged::Sound(sum) => *sum,
                Merged::Damaged => checksum::DAMAGED,
                Merged::Doubtful => continue,
            };
            if sum == checksum::DAMAGED && !known(*block) {
                if patience == Patience::Inline {
                    return Err(StoreError::WouldBlock);
                }
                news.extend(self.slabs.find(slot).map(|slab| slab.first));
            }
            self.write_sums(slot, block % PART_BLOCKS, &sum.to_le_bytes())?;
        }
        Ok(self.slabs.sync(&news.into_iter().collect())?)
    }

    /// Writes whole blocks, given as slices that follow one another, and changes the map.
    fn put<const N: usize>(
        &self,
        state: &mut State,
        mut targets: Targets<'_>,
        blocks: &Range<u32>,
        bytes: [&[u8]; N],
    ) -> Result<(), StoreError> {
        for (part, slot, _) in &targets.parts {
            let (here, _) = within(*part, blocks);
            let skip = (here.start - blocks.start) as usize * BLOCK;
            let slices = block_io::cut(bytes, skip, here.len() * BLOCK);
            self.write_slot(*slot, here.start % PART_BLOCKS, slices.each_ref().map(|slice| &**slice))?;
        }
        for (part, slot, is_new) in std::mem::take(&mut targets.parts) {
            let bits = within(part, blocks).1 | state.map.blocks(part);
            self.enter(state, part, slot, bits, is_new);
        }
        Ok(())
    }

    /// Puts a part into a slot that it may change. `is_new` says that it is another one than before.
    pub(super) fn enter(&self, state: &mut State, part: usize, slot: Slot, bits: u16, is_new: bool) {
        let before = state.map.place(part);
        if is_new || state.map.blocks(part) != bits {
            Arc::make_mut(&mut state.map).put(part, slot, bits);
        }
        state.summary = None;
        self.note_written(state, part, slot, is_new);
        if is_new {
            state.sums.renew_part(part);
            if let Place::At(before) = before {
                self.leave(before);
            }
        }
    }

    /// Notes for the next checkpoint that the slot of a part was written.
    pub(super) fn note_written(&self, state: &mut State, part: usize, slot: Slot, is_new: bool) {
        if state.changed.add(part) || is_new {
            let slab = self.slabs.find(slot).map(|slab| slab.first);
            self.changes.slabs.lock().expect("no panic under the lock").extend(slab);
        }
    }

    /// Removes blocks of a part.
    fn clear(&self, state: &mut State, part: usize, blocks: u16) {
        if state.map.blocks(part) & blocks == 0 {
            return;
        }
        state.summary = None;
        let left = Arc::make_mut(&mut state.map).clear(part, blocks);
        if state.map.blocks(part) == 0 {
            state.sums.forget_part(part);
        }
        left.into_iter().for_each(|slot| self.leave(slot));
    }

    /// Notes that the chunk does not need a slot any more. Its name ends after the next checkpoint.
    fn leave(&self, slot: Slot) {
        self.note_release();
        self.slabs.note_ending(1, 0);
        self.changes.left.lock().expect("no panic under the lock").push(slot);
    }

    fn write_slot<const N: usize>(&self, slot: Slot, skip: u32, bytes: [&[u8]; N]) -> Result<(), StoreError> {
        let slab = self.slabs.find(slot).ok_or_else(gone)?;
        let file = self.slabs.file(&slab, Patience::Blocking)?;
        let at = slab.data_at(slot) + u64::from(skip) * BLOCK as u64;
        let written = block_io::write(&file, &mut bytes.map(io::IoSlice::new), at);
        slab.soil();
        written
    }
}

impl State {
    /// Sets the checksum of a block that was written.
    fn set(&mut self, block: u32, sum: u32) {
        self.sums.set(block, sum);
        self.doubtful.remove(&block);
        self.note_write(&(block..block + 1));
    }

    /// The checksum does not show that the watched block was written, because its new version may have the same one.
    fn note_write(&mut self, blocks: &Range<u32>) {
        if let Some(block) = self.watched.filter(|block| blocks.contains(block)) {
            self.overlaid.insert(block);
        }
    }
}

/// The parts of a range that cover only a part of a block: at most one at each end.
pub(in crate::store) fn partial_blocks(range: ChunkRange) -> impl Iterator<Item = ChunkRange> {
    let mut blocks = blocks_of(range);
    let edges = [blocks.next(), blocks.next_back()];
    edges.into_iter().flatten().filter_map(move |block| {
        let start = range.offset().max(block * CHUNK_BLOCK_BYTES);
        let end = range.end().min((block + 1) * CHUNK_BLOCK_BYTES);
        let is_partial = start < end && end - start < CHUNK_BLOCK_BYTES;
        if is_partial { ChunkRange::new(start, end - start) } else { None }
    })
}
