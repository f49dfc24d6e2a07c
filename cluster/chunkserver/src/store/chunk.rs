//! One chunk: where its blocks lie, their checksums, and what damage means.
//!
//! Called by [`super::chunk_store`]. [`writes`] changes content, [`reads`] reads it,
//! [`slot_sharing`] shares slots, [`import`] takes another replica's blocks, [`coding`] gives
//! blocks to a stripe, [`scrubbing`] changes checksums alone. Must not know: which copyset it
//! belongs to, what a log is.
//!
//! Blocks, checksums and the map change in memory. A checkpoint waits until the slabs have blocks
//! and checksums, syncs them, and has the map as it was when the checkpoint began. After a crash
//! the slots are therefore a mixture: any block written since the last checkpoint may be old, new
//! or torn, with an old or a new checksum. The log is then applied again from that checkpoint on.
//! The result does not depend on the mixture, because the last write of each byte is applied again;
//! bytes without one are as the checkpoint left them. Only one operation reads old bytes: merging a
//! part into a block (read-modify-write). If the old bytes do not match their checksum, the block
//! is damaged. It is marked [`checksum::DAMAGED`], durably before its bytes change, until it is
//! written whole or restored from a peer. So no reader ever gets its damaged bytes.
//!
//! While the log is applied again, a mismatch may be the crash's doing. A merged block reaches its
//! slot only after its checksum is durable, so the stored checksum is that of a version which is as
//! new as each sector of the block. Applying the merges again passes through that version, also
//! from a torn block. A block that does not match is therefore *doubtful* until a log entry makes
//! it match or writes it whole. If none does, it is damaged, and is restored from the peers.
//!
//! *one_name_to_change*: a slot that anything else names is never changed. The part gets another
//! slot first ([`targets`]). Repairing is no change: it writes what the checksum says. Invariants:
//! `replicas_identical`.

mod coding;
mod import;
mod reads;
mod scrubbing;
mod slot_sharing;
mod targets;
mod writes;

use super::changed_maps::ChangedMaps;
use super::checksum::{self, BlockId, DAMAGED, SumKind};
use super::chunk_map::{Location, Map, PART_BLOCKS, Run, Slot, Start, part_of, parts_of, within};
use super::known_damage::{BlockState, KnownDamage};
use super::map_history::{History, MapId};
use super::part_layout::Layout;
use super::slot_io::{Address, Miss, Page, StoredBlock};
use super::unmerged_chunks::UnmergedChunks;
use super::{SlotIo, StoreError};
use spline_types::limits::{CHUNK_BLOCK_BYTES, CHUNK_BLOCKS};
use spline_types::{ChunkId, ChunkRange, Era, Extent};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};

pub use import::{Import, ImportWrites};
pub use reads::{Blocks, Inspection, PartHash, RunRead, Verified};
pub use writes::DamagedBlock;
pub(super) use writes::partial_blocks;

const BLOCK: usize = CHUNK_BLOCK_BYTES as usize;

/// How a change treats checksums.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WriteMode {
    /// The checksums that its blocks get.
    pub sums: SumKind,
    /// Whether it is applied again after a start. If it merges a part into a block that does not
    /// match its checksum, a later entry may then explain that.
    pub is_replayed: bool,
}

#[cfg(test)]
impl WriteMode {
    pub(crate) const FIRST: Self = Self { sums: SumKind::Seeded, is_replayed: false };
    pub(crate) const REPLAYED: Self = Self { is_replayed: true, ..Self::FIRST };
}

/// What the chunks of a copyset have changed since its last checkpoint began. They share it.
#[derive(Default)]
pub struct Changes {
    /// Slots that no map has any more. The last checkpoint may still name them.
    pub left: Mutex<Vec<Slot>>,
    /// Such slots from before a checkpoint began that is not durable yet, by its number. They stay
    /// here, because it may never end.
    pub left_before: Mutex<BTreeMap<u64, Vec<Slot>>>,
    /// How many checkpoints have begun.
    pub checkpoints: AtomicU64,
    /// The pages of checksums whose slots were written.
    pub pages: Mutex<BTreeSet<Page>>,
    pub(super) damage: KnownDamage,
    pub(super) unmerged: UnmergedChunks,
    pub(super) maps: ChangedMaps,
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

/// How far a damaged block has been overwritten.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Rewrite {
    /// One bit for each sector that was written whole.
    sectors: u8,
    /// The seeded checksum of all its bytes, because the stored one is only a mark.
    sum: u32,
}

struct State {
    map: Arc<Map>,
    /// `None` after a change.
    summary: Option<Summary>,
    /// The block that [`Chunk::watch`] was last called for.
    watched: Option<u32>,
    /// Blocks for which a peer's bytes are out of date: the watched one if it was written since,
    /// and damaged ones written in part.
    overlaid: BTreeSet<u32>,
    /// Blocks that match no checksum while the log is applied again.
    doubtful: BTreeSet<u32>,
    /// Damaged blocks that are being overwritten in parts.
    rewrites: BTreeMap<u32, Rewrite>,
    /// Whether the next checkpoint knows that it must capture the map.
    is_noted: bool,
}

/// A chunk.
pub struct Chunk {
    id: ChunkId,
    /// As [`MapId::until`].
    until: Era,
    io: Arc<SlotIo>,
    changes: Arc<Changes>,
    state: RwLock<State>,
    /// How often it has given up slots.
    releases: AtomicU64,
    /// How often it has got a new stripe.
    codings: AtomicU64,
}

impl Chunk {
    /// Makes a chunk from its map, whose slots have a name for it.
    pub fn new(
        id: impl Into<MapId>,
        map: Arc<Map>,
        io: &Arc<SlotIo>,
        changes: &Arc<Changes>,
    ) -> Self {
        let MapId { chunk: id, until } = id.into();
        let state = State {
            map,
            summary: None,
            watched: None,
            overlaid: BTreeSet::new(),
            doubtful: BTreeSet::new(),
            rewrites: BTreeMap::new(),
            is_noted: false,
        };
        Self {
            id,
            until,
            io: Arc::clone(io),
            changes: Arc::clone(changes),
            state: RwLock::new(state),
            releases: AtomicU64::default(),
            codings: AtomicU64::default(),
        }
    }

    /// Which chunk.
    pub fn id(&self) -> ChunkId {
        self.id
    }

    fn block_id(&self, block: u32) -> BlockId {
        BlockId::of_chunk(self.id, block)
    }

    /// The kind of checksum that a block gets outside the log, and that a check tries first.
    fn newest_kind(&self) -> SumKind {
        SumKind::at(self.io.slabs.level())
    }

    /// As [`BlockId::check_run`].
    fn check(&self, first: u32, data: &[u8], sums: &[u32]) -> Option<SumKind> {
        self.block_id(first).check_run(data, sums, self.newest_kind())
    }

    fn matches(&self, first: u32, data: &[u8], sums: &[u32]) -> bool {
        self.check(first, data, sums).is_some()
    }

    /// Tells reads under way that a slot is given up. Called under the exclusive lock, before the
    /// slot's name can end.
    fn note_release(&self) {
        self.releases.fetch_add(1, Ordering::SeqCst);
    }

    /// Returns those of some blocks of one part that are there, from memory.
    fn stored(
        &self,
        map: &Map,
        blocks: &Range<u32>,
    ) -> Result<Vec<(u32, StoredBlock)>, StoreError> {
        let part = part_of(blocks.start);
        self.stored_in(part, map.layout(part).only(within(part, blocks).1))
    }

    /// Returns all blocks of a part's layout from memory, in order.
    fn stored_in(
        &self,
        part: usize,
        layout: Layout,
    ) -> Result<Vec<(u32, StoredBlock)>, StoreError> {
        let mut all = Vec::new();
        for placement in layout.placements() {
            // One read across the gaps costs less than one for each run.
            let span = placement.span();
            let stored = match placement.slot() {
                Some(slot) => self.io.cached(Address::new(slot, span.start), span.len())?,
                None => vec![StoredBlock { bytes: None, sum: DAMAGED }; span.len()],
            };
            let numbered = (part as u32 * PART_BLOCKS + span.start..).zip(stored);
            all.extend(numbered.filter(|(block, _)| placement.has(*block)));
        }
        all.sort_unstable_by_key(|(block, _)| *block);
        Ok(all)
    }

    /// Returns the checksums of some blocks, from memory. Those of blocks that are not there have
    /// no meaning.
    fn sums(&self, map: &Map, blocks: Range<u32>) -> Result<Vec<u32>, StoreError> {
        let mut sums = Vec::with_capacity(blocks.len());
        let mut missed = BTreeSet::new();
        for Run { blocks, start } in map.slot_runs(blocks) {
            match start {
                Start::At(slot, skip) => match self.io.sums(Address::new(slot, skip), blocks.len())
                {
                    Ok(found) => sums.extend(found),
                    Err(_) => missed.extend(Address::new(slot, skip).pages(blocks.len())),
                },
                Start::Nowhere | Start::Lost => sums.extend(blocks.map(|_| DAMAGED)),
            }
        }
        if missed.is_empty() { Ok(sums) } else { Err(StoreError::Missed(Miss::Pages(missed))) }
    }

    /// Returns the allocation of a range, as extents that cover it exactly.
    pub fn extents(&self, range: ChunkRange) -> Vec<Extent> {
        let (state, all) = (self.shared(), blocks_of(range));
        let mut list = Vec::new();
        for part in parts_of(&all) {
            let data = state.map.data_blocks(part);
            for block in within(part, &all).0 {
                let from = (block * CHUNK_BLOCK_BYTES).max(range.offset());
                let to = ((block + 1) * CHUNK_BLOCK_BYTES).min(range.end());
                let hole = (data >> (block % PART_BLOCKS)) & 1 == 0;
                Extent::push_merged(
                    &mut list,
                    Extent { length: u64::from(to - from), hole, zero: hole },
                );
            }
        }
        list
    }

    /// Whether all blocks are holes.
    pub fn is_empty(&self) -> bool {
        self.shared().map.is_empty()
    }

    /// Whether the slab of any part is missing.
    pub fn has_lost(&self) -> bool {
        self.shared().map.has_lost()
    }

    /// Where a part lies.
    pub fn layout(&self, part: usize) -> Layout {
        self.shared().map.layout(part)
    }

    /// Which of the chunk's maps this is.
    pub fn key(&self) -> MapId {
        MapId { chunk: self.id, until: self.until }
    }

    /// The map as it is now. While it is held, the next change copies it.
    pub fn map(&self) -> Arc<Map> {
        Arc::clone(&self.shared().map)
    }

    /// Replaces eras, clone bitmap and change bits.
    pub fn set_history(&self, history: History) {
        self.change_history(|old| *old = history);
    }

    pub(super) fn change_history(&self, change: impl FnOnce(&mut History)) {
        change(&mut Arc::make_mut(&mut self.exclusive().map).history);
    }

    /// Notes that the map changes in `era`, and which range will read otherwise, if any.
    pub(super) fn enter_era(&self, era: Era, range: Option<ChunkRange>) {
        let map = &mut self.exclusive().map;
        let changed = range.map_or(map.history.changed, |range| map.history.marked(range, era));
        if (map.history.since, map.history.changed) != (era, changed) {
            let history = &mut Arc::make_mut(map).history;
            (history.since, history.changed) = (era, changed);
        }

        if let Some(range) = range
            && map.history.change_bits.as_ref().is_some_and(|bits| !bits.has_all(range))
            && let Some(bits) = &mut Arc::make_mut(map).history.change_bits
        {
            bits.add(range);
        }
    }

    /// Makes the blocks of a range the chunk's own.
    pub(super) fn bitmap(&self, range: ChunkRange) {
        let map = &mut self.exclusive().map;
        if !map.history.covers(range)
            && let Some(bitmap) = &mut Arc::make_mut(map).history.bitmap
        {
            bitmap.add(range);
        }
    }

    /// Ends the use of the chunk. Returns its slots, each with the name that the chunk had for it.
    pub fn remove(&self) -> Vec<Slot> {
        let mut state = self.exclusive_unnoted();
        self.note_release();
        state.summary = None;
        state.doubtful.clear();
        let map = std::mem::take(&mut state.map);
        map.slots().map(|(_, slot)| slot).collect()
    }

    /// Returns another chunk with the same content. Both name its slots, so each changes only its
    /// own copies.
    pub fn fork(&self, id: MapId, changes: &Arc<Changes>) -> Self {
        let state = self.shared();
        self.io.slabs.add_names(state.map.slots().map(|(_, slot)| slot));
        Self::new(id, Arc::clone(&state.map), &self.io, changes)
    }

    /// Whether there are blocks that match no checksum, and that a later log entry may still
    /// explain.
    pub fn has_doubts(&self) -> bool {
        !self.shared().doubtful.is_empty()
    }

    /// Marks all blocks that no entry has explained as damaged, and returns the pages with the
    /// marks. Called when the log has been applied again.
    pub fn end_doubts(&self) -> Vec<Page> {
        let mut state = self.exclusive();
        let mut pages = Vec::new();
        for block in std::mem::take(&mut state.doubtful) {
            tracing::error!(
                chunk = %self.id,
                block,
                "a part of the block was written, and the rest of it is damaged"
            );
            pages.extend(self.mark_damaged(&mut state, block));
        }
        pages
    }

    fn mark_damaged(&self, state: &mut State, block: u32) -> Option<Page> {
        let Location::At(slot) = state.map.location(block) else { return None };
        self.io.set_sums(Address::new(slot, block % PART_BLOCKS), &[DAMAGED]);
        self.note_written(state, slot);
        Some(Page::of(slot))
    }

    /// Returns the digests of the checksums.
    ///
    /// # Errors
    /// If the checksums can not be read.
    pub async fn summary(&self) -> Result<Summary, StoreError> {
        let summary = || {
            let mut state = self.exclusive_unnoted();
            if let Some(summary) = state.summary {
                return Ok(summary);
            }

            let table = self.sums(&state.map, 0..CHUNK_BLOCKS)?;
            let piece = |piece: usize| {
                let first = piece as u32 * PIECE_BLOCKS;
                checksum::piece_digest(&state.map, &table, first..first + PIECE_BLOCKS)
            };
            let summary = Summary {
                digest: checksum::digest(&state.map, &table),
                pieces: std::array::from_fn(piece),
            };
            Ok(*state.summary.insert(summary))
        };
        self.io.retry(summary).await
    }

    /// The number of blocks of a range that lie in slots.
    pub fn present(&self, blocks: &Range<u32>) -> u64 {
        let state = self.shared();
        blocks.clone().filter(|block| state.map.is_in_slot(*block)).count() as u64
    }

    /// Whether a block is damaged and no checksum tells what it should contain.
    ///
    /// # Errors
    /// If its checksum can not be read.
    pub async fn is_unknown(&self, block: u32) -> Result<bool, StoreError> {
        self.io.retry(|| self.is_unknown_in(&self.shared(), block)).await
    }

    fn is_unknown_in(&self, state: &State, block: u32) -> Result<bool, StoreError> {
        Ok(state.is_unknown(block, self.sums(&state.map, block..block + 1)?[0]))
    }

    /// Returns the kind by which `bytes` match the checksum of a block, if they do.
    ///
    /// # Errors
    /// If its checksum can not be read.
    pub async fn matching_kind(
        &self,
        block: u32,
        bytes: &[u8],
    ) -> Result<Option<SumKind>, StoreError> {
        let sums = self.io.retry(|| self.sums(&self.shared().map, block..block + 1)).await?;
        Ok(self.check(block, bytes, &sums))
    }

    /// Returns a digest of the checksums; `None` if that is not known of every block.
    ///
    /// # Errors
    /// If the checksums can not be read.
    pub async fn content_digest(&self) -> Result<Option<u64>, StoreError> {
        let digest = || {
            let state = self.shared();
            let table = self.sums(&state.map, 0..CHUNK_BLOCKS)?;
            let is_known = !(0..).zip(&table).any(|(block, sum)| state.is_unknown(block, *sum));
            Ok(is_known.then(|| checksum::content_digest(self.id, &state.map, &table)))
        };
        self.io.retry(digest).await
    }

    /// Starts to note whether `block` is written, and which unknown blocks are written in part.
    /// Called before a peer is asked for them.
    pub fn watch(&self, block: u32) {
        let mut state = self.exclusive();
        state.watched = Some(block);
        state.overlaid.clear();
    }

    /// Whether a peer's bytes of a block are out of date, because it was written since
    /// [`Chunk::watch`].
    pub fn is_overlaid(&self, block: u32) -> bool {
        self.shared().overlaid.contains(&block)
    }

    /// Has a block looked at in the background, and repaired if it is damaged.
    pub fn suspect(&self, block: u32) {
        self.changes.damage.note(self.id, block, BlockState::Suspected);
    }

    fn shared(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().expect("no panic under the lock")
    }

    /// Returns the map for a checkpoint. Its next change is noted for the one after.
    pub(super) fn capture(&self) -> Arc<Map> {
        let mut state = self.exclusive_unnoted();
        state.is_noted = false;
        Arc::clone(&state.map)
    }

    /// For what no checkpoint records. Scrubs and transfers do that to all maps, which the next
    /// checkpoint would otherwise capture in one step.
    fn exclusive_unnoted(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write().expect("no panic under the lock")
    }

    /// Every change takes this lock, so no checkpoint misses one.
    fn exclusive(&self) -> RwLockWriteGuard<'_, State> {
        let mut state = self.exclusive_unnoted();
        if !std::mem::replace(&mut state.is_noted, true) {
            self.changes.maps.note_uncaptured(self.key());
        }
        state
    }
}

/// What shows that a peer has sent the right bytes for a damaged block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Proof {
    /// They match the checksum here, so the damage is in the block.
    Checksum,
    /// The block here has the same, so the damage is in the checksum.
    Bytes,
    /// All peers that have the block agree, so the damage is in both.
    Peers,
}

impl State {
    fn is_unknown(&self, block: u32, sum: u32) -> bool {
        self.map.is_in_slot(block) && (sum == DAMAGED || self.doubtful.contains(&block))
    }
}

/// The blocks that a range touches.
fn blocks_of(range: ChunkRange) -> Range<u32> {
    let start = range.offset() / CHUNK_BLOCK_BYTES;
    start..range.end().div_ceil(CHUNK_BLOCK_BYTES).max(start)
}

#[cfg(test)]
mod tests;
