//! One chunk: where its blocks lie, their checksums, and what damage means.
//!
//! Called by [`super::chunk_store`]. [`sums`] has the checksums in memory, [`writing`] changes content, [`copying`] serves snapshots,
//! [`scanning`] serves checks. Must not know: which copyset it belongs to, what a log is.
//!
//! Writes go to the page cache. Map and checksums change in memory. A checkpoint writes the checksums to the slabs, syncs
//! them, and has the map as it was when the checkpoint began. After a crash the slots are therefore a mixture: any block
//! written since the last checkpoint may be old, new or torn, with an old or a new checksum. The log is then applied again
//! from that checkpoint on. The result does not depend on the mixture, because the last write of each byte is applied
//! again; bytes without one are as the checkpoint left them. Only one operation reads old bytes: merging a part into a
//! block (read-modify-write). If the old bytes do not match their checksum, the block is damaged. It is marked
//! [`checksum::DAMAGED`], durably before its bytes change, until it is written whole or filled from a peer. So no reader
//! ever gets its damaged bytes.
//!
//! While the log is applied again, the meaning of a mismatch depends on the crash. After a crash of the machine it means
//! nothing ([`Merge::Mixed`]). After a crash of the process alone, the kernel still has everything that was written
//! ([`Merge::Kept`]). A merge writes the new checksum to the slab before the block. So the checksum there matches the
//! block, or the block with that part of the write during which the process died. A block that matches neither stays as it
//! is until a log entry makes it match or writes it whole. If none does, it is damaged.
//!
//! *one_name_to_change*: a slot that anything else names is never changed. The part gets another slot with a copy first.
//! Mending is no change: it writes what the checksum says.
//!
//! Reads take no lock while they read: they note slots and checksums, read the data, and compare. After a mismatch, which a
//! write in between may cause, the data is read again while writers wait. So it is if the chunk has given up a slot meanwhile:
//! that may hold another chunk's block by now, which can match the checksum. Invariants: `replicas_identical`.

mod copying;
mod scanning;
mod sums;
mod writing;

use super::checksum;
use super::history::{History, MapId};
use super::map::{Map, Parts, Place, Run, Slot, Start, part_of, parts_of};
use super::slabs::Slabs;
use super::{Patience, StoreError, block_io};
use spline_types::limits::{CHUNK_BLOCK_BYTES, CHUNK_BLOCKS};
use spline_types::{ChunkId, ChunkRange, Era, Extent};
use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use sums::Sums;

pub use copying::Blocks;
pub use scanning::PartHash;
pub use writing::Damaged;
pub(super) use writing::partial_blocks;

const BLOCK: usize = CHUNK_BLOCK_BYTES as usize;

/// What a checksum mismatch means when a part is merged into a block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Merge {
    /// Nothing: the log is applied again after the machine crashed, and the slots may be any mixture of old and new.
    Mixed,
    /// Damage, unless a later entry explains it: the log is applied again after only the process crashed.
    Kept,
    /// Damage.
    Verified,
}

/// What the chunks of a copyset have changed since its last checkpoint began. They share it.
#[derive(Default)]
pub struct Changes {
    /// Slots that no map has any more. The last checkpoint may still name them.
    pub left: Mutex<Vec<Slot>>,
    /// First slots of the slabs that were written.
    pub slabs: Mutex<BTreeSet<u32>>,
}

/// Pieces of a chunk in which replicas are compared and copied.
pub const PIECES: u32 = 32;
/// Blocks of a piece: 512 KiB of data.
pub const PIECE_BLOCKS: u32 = CHUNK_BLOCKS / PIECES;

/// Digests of a chunk's checksums. Other digests prove other content; equal ones prove nothing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Summary {
    /// As [`checksum::digest`], of the whole chunk.
    pub digest: u64,
    /// As [`checksum::piece_digest`]; 0 for a piece without any block.
    pub pieces: [u32; PIECES as usize],
}

struct State {
    map: Arc<Map>,
    sums: Sums,
    /// Parts that were changed since the last checkpoint began.
    changed: Parts,
    /// `None` after a change.
    summary: Option<Summary>,
    /// The chunk is gone, and its slots may belong to others.
    removed: bool,
    /// The block that [`Chunk::watch`] was last called for.
    watched: Option<u32>,
    /// Blocks for which a peer's bytes are out of date: the watched one if it was written since, and damaged ones written in part.
    overlaid: BTreeSet<u32>,
    /// Blocks that match no checksum while the log is applied again after [`Merge::Kept`].
    doubtful: BTreeSet<u32>,
}

/// Where blocks lay at one moment, and their checksums.
struct Located {
    runs: Vec<Run>,
    sums: Vec<u32>,
    releases: u64,
}

/// A chunk.
pub struct Chunk {
    id: ChunkId,
    /// As [`MapId::until`].
    until: Era,
    slabs: Arc<Slabs>,
    changes: Arc<Changes>,
    state: RwLock<State>,
    /// How often it has given up slots.
    releases: AtomicU64,
    /// When the chunk was last used, in the cache's ticks.
    pub used: AtomicU64,
    /// Whether the cache knows that its checksums are in memory.
    pub is_cached: AtomicBool,
}

impl Chunk {
    /// Makes a chunk from its map, whose slots have a name for it.
    pub fn new(id: impl Into<MapId>, map: Arc<Map>, slabs: &Arc<Slabs>, changes: &Arc<Changes>) -> Self {
        let MapId { chunk: id, until } = id.into();
        let state = State {
            map,
            sums: Sums::default(),
            changed: Parts::default(),
            summary: None,
            removed: false,
            watched: None,
            overlaid: BTreeSet::new(),
            doubtful: BTreeSet::new(),
        };
        Self {
            id,
            until,
            slabs: Arc::clone(slabs),
            changes: Arc::clone(changes),
            state: RwLock::new(state),
            releases: AtomicU64::default(),
            used: AtomicU64::default(),
            is_cached: AtomicBool::default(),
        }
    }

    /// Which chunk.
    pub fn id(&self) -> ChunkId {
        self.id
    }

    /// Reads a range. Blocks that are not there read as zeros.
    ///
    /// # Errors
    /// `Corrupt` if a block does not match its checksum or the disk can not read it; `WouldBlock` with
    /// [`Patience::Inline`] if the disk is needed.
    pub fn read(&self, range: ChunkRange, patience: Patience) -> Result<Vec<u8>, StoreError> {
        let blocks = blocks_of(range);
        // The data is read without the lock, because usually nothing writes these blocks at the same time.
        let located = self.locate_all(&blocks, patience)?;
        if let Some(data) = self.read_unlocked(&located, &blocks, patience)? {
            return Ok(cut(data, range, &blocks));
        }
        if patience == Patience::Inline {
            return Err(StoreError::WouldBlock);
        }
        let state = self.with_sums(&blocks, patience)?;
        match self.read_runs(&state.map.runs(blocks.clone()), &blocks, state.sums.of(&blocks), patience)? {
            Ok(data) => Ok(cut(data, range, &blocks)),
            Err(block) => Err(StoreError::Corrupt { chunk: self.key(), block }),
        }
    }

    fn locate_all(&self, blocks: &Range<u32>, patience: Patience) -> Result<Located, StoreError> {
        let state = self.with_sums(blocks, patience)?;
        let (runs, sums) = (state.map.runs(blocks.clone()), state.sums.of(blocks).to_vec());
        Ok(Located { runs, sums, releases: self.releases.load(Ordering::SeqCst) })
    }

    /// Returns `None` if a block does not match its checksum, or if its slot may belong to another chunk by now.
    fn read_unlocked(
        &self,
        located: &Located,
        blocks: &Range<u32>,
        patience: Patience,
    ) -> Result<Option<Vec<u8>>, StoreError> {
        let data = self.read_runs(&located.runs, blocks, &located.sums, patience)?;
        Ok(data.ok().filter(|_| self.releases.load(Ordering::SeqCst) == located.releases))
    }

    /// Tells reads under way that a slot is given up. Called under the exclusive lock, before the slot's name can end.
    fn note_release(&self) {
        self.releases.fetch_add(1, Ordering::SeqCst);
    }

    /// Reads whole blocks and compares checksums. The inner error is the first block that does not match.
    fn read_runs(
        &self,
        runs: &[Run],
        blocks: &Range<u32>,
        sums: &[u32],
        patience: Patience,
    ) -> Result<Result<Vec<u8>, u32>, StoreError> {
        // Most large reads are of one run. It can be read without filling the memory with zeros first.
        let whole = match (runs, patience) {
            ([Run { start: Start::At(slot, skip), .. }], Patience::Blocking) => self
                .locate(*slot, *skip, patience)?
                .and_then(|(file, at)| block_io::read_new(&file, blocks.len() * BLOCK, at)),
            _ => None,
        };
        let is_read = whole.is_some();
        let mut data = whole.unwrap_or_else(|| vec![0; blocks.len() * BLOCK]);
        for Run { blocks: run, start } in runs {
            let part = &mut data
                [(run.start - blocks.start) as usize * BLOCK..(run.end - blocks.start) as usize * BLOCK];
            // To the caller, unreadable data is the same as wrong data.
            let unreadable = match start {
                Start::Nowhere => continue,
                Start::Lost => Some(0),
                Start::At(..) if is_read => None,
                Start::At(slot, skip) => match self.locate(*slot, *skip, patience)? {
                    Some((file, at)) => block_io::read_all(&file, part, at, patience)?,
                    None => Some(0),
                },
            };
            if let Some(skip) = unreadable {
                let block = run.start + skip;
                tracing::error!(chunk = %self.id, block, "the disk can not read a block");
                return Ok(Err(block));
            }
            for (block, bytes) in run.clone().zip(part.chunks_exact(BLOCK)) {
                if checksum::of_block(self.id, block, bytes) != sums[(block - blocks.start) as usize] {
                    return Ok(Err(block));
                }
            }
        }
        Ok(Ok(data))
    }

    /// Returns the file that has a slot, and where the block after the first `skip` is in it. `None` if the slot was given
    /// up meanwhile and its slab was deleted.
    fn locate(
        &self,
        slot: Slot,
        skip: u32,
        patience: Patience,
    ) -> Result<Option<(Arc<std::fs::File>, u64)>, StoreError> {
        let Some(slab) = self.slabs.find(slot) else { return Ok(None) };
        let file = self.slabs.file(&slab, patience)?;
        Ok(Some((file, slab.data_at(slot) + u64::from(skip) * BLOCK as u64)))
    }

    /// Returns the allocation of a range, as extents that cover it exactly.
    pub fn extents(&self, range: ChunkRange) -> Vec<Extent> {
        let mut list = Vec::new();
        for Run { blocks, start } in self.shared().map.runs(blocks_of(range)) {
            let from = (blocks.start * CHUNK_BLOCK_BYTES).max(range.offset());
            let to = (blocks.end * CHUNK_BLOCK_BYTES).min(range.end());
            let hole = start == Start::Nowhere;
            Extent::push_merged(&mut list, Extent { length: u64::from(to - from), hole, zero: hole });
        }
        list
    }

    /// Whether no block is there.
    pub fn is_empty(&self) -> bool {
        self.shared().map.is_empty()
    }

    /// Whether the slab of any part is missing.
    pub fn has_lost(&self) -> bool {
        self.shared().map.has_lost()
    }

    /// The number of parts that have data.
    pub fn parts(&self) -> u32 {
        self.shared().map.taken()
    }

    /// Which of the chunk's maps this is.
    pub fn key(&self) -> MapId {
        MapId { chunk: self.id, until: self.until }
    }

    /// The map as it is now. While it is held, the next change copies it.
    pub fn map(&self) -> Arc<Map> {
        Arc::clone(&self.shared().map)
    }

    /// As [`Chunk::map`].
    ///
    /// # Errors
    /// `WouldBlock` with [`Patience::Inline`] if the chunk is being changed.
    pub fn map_within(&self, patience: Patience) -> Result<Arc<Map>, StoreError> {
        Ok(Arc::clone(&self.shared_within(patience)?.map))
    }

    /// Replaces eras and cover.
    pub fn set_history(&self, history: History) {
        Arc::make_mut(&mut self.exclusive().map).history = history;
    }

    /// Notes that the map changes in `era`, and which range will read otherwise, if any.
    pub(super) fn enter_era(&self, era: Era, range: Option<ChunkRange>) {
        let map = &mut self.exclusive().map;
        let changed = range.map_or(map.history.changed, |range| map.history.marked(range, era));
        if (map.history.since, map.history.changed) != (era, changed) {
            let history = &mut Arc::make_mut(map).history;
            (history.since, history.changed) = (era, changed);
        }
    }

    /// Makes the blocks of a range the chunk's own.
    pub(super) fn cover(&self, range: ChunkRange) {
        let map = &mut self.exclusive().map;
        if !map.history.covers(range)
            && let Some(cover) = &mut Arc::make_mut(map).history.cover
        {
            cover.add(range);
        }
    }

    /// Returns the map as it is now, for a checkpoint that begins, and whether the checkpoint must write the checksums.
    pub fn capture(&self) -> (Arc<Map>, bool) {
        let mut state = self.exclusive();
        let is_changed = !std::mem::take(&mut state.changed).is_empty();
        (Arc::clone(&state.map), is_changed || !state.doubtful.is_empty())
    }

    /// Ends the use of the chunk. Returns its slots, each with the name that the chunk had for it.
    pub fn remove(&self) -> Vec<Slot> {
        let mut state = self.exclusive();
        self.note_release();
        state.removed = true;
        state.summary = None;
        state.doubtful.clear();
        let map = std::mem::take(&mut state.map);
        map.slots().map(|(_, slot)| slot).collect()
    }

    /// Returns another chunk with the same content. Both name its slots, so each changes only its own copies.
    ///
    /// # Errors
    /// If the checksums can not be written.
    pub fn fork(&self, id: MapId, changes: &Arc<Changes>) -> io::Result<Self> {
        let mut state = self.exclusive();
        self.save_sums(&mut state)?;
        self.slabs.add_names(state.map.slots().map(|(_, slot)| slot));
        Ok(Self::new(id, Arc::clone(&state.map), &self.slabs, changes))
    }

    /// Whether there are blocks that match no checksum, and that a later log entry may still explain.
    pub fn has_doubts(&self) -> bool {
        !self.shared().doubtful.is_empty()
    }

    /// Marks all blocks that no entry has explained as damaged. Called when the log has been applied again.
    pub fn end_doubts(&self) {
        let mut state = self.exclusive();
        for block in std::mem::take(&mut state.doubtful) {
            tracing::error!(chunk = %self.id, block, "a part of the block was written, and the rest of it is damaged");
            if let Place::At(slot) = state.map.place(part_of(block)) {
                self.note_written(&mut state, part_of(block), slot, false);
            }
            state.sums.set(block, checksum::DAMAGED);
            state.summary = None;
        }
    }

    /// Writes the checksums to the slabs. [`Slabs::sync`] then makes them durable.
    ///
    /// # Errors
    /// If writing fails.
    pub fn persist(&self) -> io::Result<()> {
        self.save_sums(&mut self.exclusive())
    }

    /// Frees the memory that the checksums take, after they were written. Does nothing if the chunk is in use.
    ///
    /// # Errors
    /// If writing fails.
    pub fn shed(&self) -> io::Result<()> {
        let Ok(mut state) = self.state.try_write() else { return Ok(()) };
        self.save_sums(&mut state)?;
        // `end_doubts` needs them, and can not read them again.
        if state.doubtful.is_empty() {
            state.sums = Sums::default();
        }
        Ok(())
    }

    /// Returns the digests of the checksums. Blocks.
    ///
    /// # Errors
    /// If the checksums can not be read.
    pub fn summary(&self) -> Result<Summary, StoreError> {
        if let Some(summary) = self.shared().summary {
            return Ok(summary);
        }
        let blocks = 0..CHUNK_BLOCKS;
        let mut state = self.exclusive();
        self.load_sums(&mut state, &blocks, Patience::Blocking)?;
        let table = state.sums.of(&blocks);
        let piece = |piece: usize| {
            let first = piece as u32 * PIECE_BLOCKS;
            checksum::piece_digest(&state.map, table, first..first + PIECE_BLOCKS)
        };
        let summary =
            Summary { digest: checksum::digest(&state.map, table), pieces: std::array::from_fn(piece) };
        state.summary = Some(summary);
        Ok(summary)
    }

    /// The number of blocks of a range that are there.
    pub fn present(&self, blocks: &Range<u32>) -> u64 {
        let state = self.shared();
        blocks.clone().filter(|block| state.map.has(*block)).count() as u64
    }

    /// Whether a block is damaged and no checksum tells what it should contain.
    ///
    /// # Errors
    /// If its checksum can not be read.
    pub fn is_unknown(&self, block: u32) -> Result<bool, StoreError> {
        Ok(self.with_sums(&(block..block + 1), Patience::Blocking)?.is_unknown(block))
    }

    /// Returns a digest of the checksums; `None` if that is not known of every block. Blocks.
    ///
    /// # Errors
    /// If the checksums can not be read.
    pub fn content_digest(&self) -> Result<Option<u64>, StoreError> {
        let blocks = 0..CHUNK_BLOCKS;
        let state = self.with_sums(&blocks, Patience::Blocking)?;
        let is_known = !blocks.clone().any(|block| state.is_unknown(block));
        Ok(is_known.then(|| checksum::content_digest(self.id, &state.map, state.sums.of(&blocks))))
    }

    /// Starts to note whether `block` is written, and which unknown blocks are written in part. Called before a peer is asked for them.
    pub fn watch(&self, block: u32) {
        let mut state = self.exclusive();
        state.watched = Some(block);
        state.overlaid.clear();
    }

    /// Returns the state with the checksums of `blocks` in memory.
    fn with_sums(
        &self,
        blocks: &Range<u32>,
        patience: Patience,
    ) -> Result<RwLockReadGuard<'_, State>, StoreError> {
        loop {
            let state = self.shared_within(patience)?;
            if state.sums.has(&parts_of(blocks)) {
                return Ok(state);
            }
            drop(state);
            let mut state = match patience {
                Patience::Inline => self.state.try_write().map_err(|_| StoreError::WouldBlock)?,
                Patience::Blocking => self.exclusive(),
            };
            self.load_sums(&mut state, blocks, patience)?;
        }
    }

    /// A writer may hold the lock while it waits for the disk.
    fn shared_within(&self, patience: Patience) -> Result<RwLockReadGuard<'_, State>, StoreError> {
        match patience {
            Patience::Inline => self.state.try_read().map_err(|_| StoreError::WouldBlock),
            Patience::Blocking => Ok(self.shared()),
        }
    }

    fn shared(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().expect("no panic under the lock")
    }

    fn exclusive(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write().expect("no panic under the lock")
    }

    /// Notes that the chunk was used, for the cache.
    pub fn touch(&self, tick: u64) {
        self.used.store(tick, Ordering::Relaxed);
    }
}

impl State {
    fn is_unknown(&self, block: u32) -> bool {
        let is_damaged = self.sums.get(block) == checksum::DAMAGED || self.doubtful.contains(&block);
        self.map.has(block) && is_damaged
    }
}

/// The blocks that a range touches.
fn blocks_of(range: ChunkRange) -> Range<u32> {
    let start = range.offset() / CHUNK_BLOCK_BYTES;
    start..range.end().div_ceil(CHUNK_BLOCK_BYTES).max(start)
}

/// Cuts the bytes of `range` out of those of whole `blocks`.
fn cut(mut data: Vec<u8>, range: ChunkRange, blocks: &Range<u32>) -> Vec<u8> {
    let skip = (range.offset() - blocks.start * CHUNK_BLOCK_BYTES) as usize;
    if skip > 0 {
        data.drain(..skip);
    }
    data.truncate(range.length() as usize);
    data
}

#[cfg(test)]
mod tests;
