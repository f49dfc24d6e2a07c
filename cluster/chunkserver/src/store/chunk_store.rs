//! The chunks of one copyset.
//!
//! Called by the state machine (writes, one at a time) and the copyset (reads, many at once). Must
//! not know: the log.
//!
//! A chunk that does not exist reads as zeros. A chunk without blocks and clone bitmap does not
//! exist. If a slab is missing at the start, the parts that were in it are lost: their blocks count
//! as damaged until they are written or restored from a peer.
//!
//! A chunk has a living map, and those that are kept for snapshots ([`snapshots`]). A logged change
//! begins in [`apply`], a read in [`snapshot_views`]. [`space`] counts slots, and
//! [`merge`] joins those of split parts.

mod apply;
mod merge;
mod snapshot_views;
mod snapshots;
mod space;

pub(crate) use apply::{Change, PartsInSlots};
pub use merge::MergeObstacle;
pub(crate) use snapshot_views::ChunkView;

use super::chunk::{Changes, Chunk, DamagedBlock, Merge};
use super::chunk_map::{Map, Slot};
use super::map_history::MapId;
use super::slot_io::Page;
use super::{Disk, SlotIo, StoreError};
use bytes::Bytes;
use spline_types::limits::CHUNK_BLOCK_BYTES;
use spline_types::{ChunkId, ChunkIndex, ChunkRange, CopysetId, Era, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::time::Instant;

/// Zeros are written in steps of this many bytes, a multiple of the block size.
const ZEROS_STEP: u32 = 1 << 20;
static ZEROS: [u8; ZEROS_STEP as usize] = [0; ZEROS_STEP as usize];
const _: () = assert!(ZEROS_STEP.is_multiple_of(CHUNK_BLOCK_BYTES));

/// The maps of all chunks of a copyset at one point in time.
pub type Maps = BTreeMap<MapId, Arc<Map>>;

type Chunks = BTreeMap<MapId, Arc<Chunk>>;

/// The chunks of one copyset.
pub struct ChunkStore {
    disk: Arc<Disk>,
    copyset: CopysetId,
    changes: Arc<Changes>,
    chunks: RwLock<Chunks>,
    /// Held while the content of a chunk changes, and while a checkpoint begins.
    change_lock: Mutex<()>,
    counted: Mutex<BTreeMap<ChunkId, space::SlotCount>>,
    durable: Arc<Mutex<DurableMaps>>,
    /// Held during a round of merges.
    merging: tokio::sync::Mutex<()>,
}

impl Drop for ChunkStore {
    fn drop(&mut self) {
        self.changes.unmerged.clear(&self.disk.slabs);
    }
}

/// The maps of the durable checkpoint.
struct DurableMaps {
    /// Checkpoints with a lower number are older.
    number: u64,
    maps: Maps,
}

/// What a checkpoint must make durable, captured by [`ChunkStore::unsynced`].
pub struct UnsyncedChanges {
    disk: Arc<Disk>,
    /// Chunks with doubtful blocks.
    doubtful: Vec<Arc<Chunk>>,
    pages: BTreeSet<Page>,
    changes: Arc<Changes>,
    durable: Arc<Mutex<DurableMaps>>,
    number: u64,
    /// The maps of all chunks.
    pub maps: Maps,
}

/// A chunk that is looked at by work which goes through all chunks. The checksums that this reads
/// leave memory when it is dropped.
pub struct Visit {
    chunk: Arc<Chunk>,
    io: Arc<SlotIo>,
    /// Its pages that were not in memory before.
    cold: BTreeSet<Page>,
}

impl std::ops::Deref for Visit {
    type Target = Chunk;

    fn deref(&self) -> &Chunk {
        &self.chunk
    }
}

impl Drop for Visit {
    fn drop(&mut self) {
        self.cold.iter().for_each(|page| self.io.evict(*page));
    }
}

impl UnsyncedChanges {
    /// Marks unexplained blocks as damaged. Called if the checkpoint covers all entries that are
    /// applied again after a start.
    pub fn end_doubts(&mut self) {
        self.pages.extend(self.doubtful.iter().flat_map(|chunk| chunk.end_doubts()));
    }

    /// Makes everything durable that the maps name.
    ///
    /// # Errors
    /// `Short`, after which it may be called again. `Io`, after which the data may be lost.
    pub async fn persist(&self) -> Result<(), StoreError> {
        self.disk.io.persist(&self.pages).await
    }

    /// Ends the names of slots that only earlier checkpoints had. Called once the new one, or a
    /// newer one, is durable.
    pub fn release(&self) {
        let mut durable = self.durable.lock().expect("no panic under the lock");
        if durable.number <= self.number {
            *durable = DurableMaps { number: self.number, maps: self.maps.clone() };
        }
        drop(durable);

        let mut all = self.changes.left_before.lock().expect("no panic under the lock");
        let left: Vec<_> =
            all.extract_if(..=self.number, |_, _| true).flat_map(|it| it.1).collect();
        drop(all);

        self.disk.slabs.note_ending(0, left.len());
        self.disk.slabs.end_names(left);
    }
}

impl ChunkStore {
    /// Makes the chunks of the last checkpoint, whose maps have claimed their slots.
    pub fn new(disk: Arc<Disk>, copyset: CopysetId, maps: &Maps) -> Self {
        let changes = Arc::default();
        let chunk = |(id, map): (&MapId, &Arc<Map>)| {
            (*id, Arc::new(Chunk::new(*id, Arc::clone(map), &disk.io, &changes)))
        };
        let chunks = RwLock::new(maps.iter().map(chunk).collect());
        let store = Self {
            disk,
            copyset,
            changes,
            chunks,
            change_lock: Mutex::default(),
            counted: Mutex::default(),
            durable: Arc::new(Mutex::new(DurableMaps { number: 0, maps: maps.clone() })),
            merging: tokio::sync::Mutex::default(),
        };
        store.note_splits(maps);
        store
    }

    /// Keeps the content of all chunks as it is until the result is dropped.
    pub fn still(&self) -> MutexGuard<'_, ()> {
        self.change_lock.lock().expect("no panic under the lock")
    }

    /// Makes a chunk that does not belong to the store. The slots in `map` have a name for it.
    pub fn chunk(&self, id: impl Into<MapId>, map: Arc<Map>) -> Arc<Chunk> {
        Arc::new(Chunk::new(id, map, &self.disk.io, &self.changes))
    }

    /// Returns a copy of a chunk that does not belong to the store, and does not change with it. No
    /// data is copied.
    pub fn fork(&self, chunk: &Chunk, id: MapId) -> Arc<Chunk> {
        Arc::new(chunk.fork(id, &self.changes))
    }

    /// Whether the chunk exists.
    pub fn has(&self, id: impl Into<MapId>) -> bool {
        self.shared().contains_key(&id.into())
    }

    /// Returns all chunks that have a living map.
    pub fn present(&self) -> Vec<ChunkId> {
        self.shared().keys().filter(|id| !id.is_kept()).map(|id| id.chunk).collect()
    }

    /// Returns all maps, also the kept ones.
    pub fn keys(&self) -> Vec<MapId> {
        self.shared().keys().copied().collect()
    }

    /// Returns all maps of a chunk.
    pub fn keys_of(&self, chunk: ChunkId) -> Vec<MapId> {
        self.shared().range(MapId::all_of(chunk)).map(|(id, _)| *id).collect()
    }

    /// Returns the chunks of a volume that have any map.
    pub fn chunks_of(&self, volume: VolumeId) -> BTreeSet<ChunkId> {
        self.of_volume(volume).iter().map(|chunk| chunk.id()).collect()
    }

    /// Returns the maps of which parts are lost.
    pub fn lost(&self) -> Vec<MapId> {
        self.shared().values().filter(|chunk| chunk.has_lost()).map(|chunk| chunk.key()).collect()
    }

    /// Returns how many names of slots the next checkpoint ends.
    pub fn ending(&self) -> usize {
        self.changes.left.lock().expect("no panic under the lock").len()
    }

    /// Reads a range.
    ///
    /// # Errors
    /// As [`Chunk::read`].
    pub async fn read(&self, id: impl Into<MapId>, range: ChunkRange) -> Result<Bytes, StoreError> {
        Ok(self.read_from(self.get(id).as_deref(), range, false).await?.concat().into())
    }

    /// Reads a range of a chunk that was looked up before, without joining its pieces. If many
    /// guests may read it, it `is_hot`.
    ///
    /// # Errors
    /// As [`Chunk::read`].
    pub async fn read_from(
        &self,
        chunk: Option<&Chunk>,
        range: ChunkRange,
        is_hot: bool,
    ) -> Result<Vec<Bytes>, StoreError> {
        let read = match chunk {
            None => Ok(vec![vec![0; range.length() as usize].into()]),
            Some(chunk) if is_hot => Box::pin(chunk.read_cached(range)).await,
            Some(chunk) => chunk.read(range).await,
        };
        if let Err(StoreError::Corrupt { block, chunk: id }) = &read {
            self.disk.damaged.inc();
            tracing::error!(
                chunk = %id,
                block,
                copyset = %self.copyset,
                "block is damaged, this replica does not serve it"
            );
        }
        read
    }

    /// As [`Chunk::restore_unknown`]. Returns how many blocks are sound again.
    ///
    /// # Errors
    /// `Short`; `Io`.
    pub async fn restore_unknown(
        &self,
        chunk: &Chunk,
        first: u32,
        bytes: &Bytes,
    ) -> Result<usize, StoreError> {
        let mut restored = 0;
        let restore = || {
            let _still = self.still();
            let outcome = chunk.restore_unknown(first, bytes, &mut restored);
            if restored > 0 {
                self.remove_if_empty(chunk);
            }
            outcome
        };
        let io = &self.disk.io;
        io.until_room(false).await?;
        io.persist(&io.retry(|| chunk.prepare_restore(first, bytes)).await?).await?;
        io.retry(restore).await?;
        Ok(restored)
    }

    /// Writes `payload` at `range`. The chunk is created if it does not exist.
    ///
    /// # Errors
    /// As [`Chunk::write`].
    pub fn write(
        &self,
        id: ChunkId,
        range: ChunkRange,
        payload: &Bytes,
        merge: Merge,
    ) -> Result<(), StoreError> {
        self.change(id, |chunk| chunk.write(range, payload, merge))
    }

    /// As [`Chunk::put_parts`]. The chunk is created if it does not exist.
    ///
    /// # Errors
    /// None.
    pub fn put_parts(
        &self,
        id: ChunkId,
        first: usize,
        slots: &[Slot],
        sums: &[u32],
    ) -> Result<(), StoreError> {
        self.change(id, |chunk| {
            chunk.put_parts(first, slots, sums);
            Ok(Vec::new())
        })
    }

    /// Makes a range zeros and keeps its space allocated. The chunk is created if it does not
    /// exist.
    ///
    /// # Errors
    /// As [`ChunkStore::write`].
    pub fn write_zeroes(
        &self,
        id: ChunkId,
        range: ChunkRange,
        merge: Merge,
    ) -> Result<(), StoreError> {
        let mut at = range.offset();
        while at < range.end() {
            let end = (at / ZEROS_STEP + 1) * ZEROS_STEP;
            let length = end.min(range.end()) - at;
            let Some(part) = ChunkRange::new(at, length) else { break };
            self.change(id, |chunk| {
                chunk.write(part, &Bytes::from_static(&ZEROS[..length as usize]), merge)
            })?;
            at += length;
        }
        Ok(())
    }

    /// Makes a range zeros, and gives back the space of parts that have no data any more.
    ///
    /// # Errors
    /// As [`Chunk::discard`].
    pub fn discard(&self, id: ChunkId, range: ChunkRange, merge: Merge) -> Result<(), StoreError> {
        let Some(chunk) = self.get(id) else { return Ok(()) };
        if range == ChunkRange::whole() && chunk.map().history.bitmap.is_none() {
            self.remove(id);
            return Ok(());
        }
        self.change(id, |chunk| chunk.discard(range, merge))
    }

    /// Removes every chunk of a volume, and its snapshots.
    pub fn delete_volume(&self, volume: VolumeId) {
        self.of_volume(volume).iter().for_each(|chunk| self.remove(chunk.key()));
    }

    /// Removes a chunk.
    pub fn remove(&self, id: impl Into<MapId>) {
        let Some(chunk) = self.exclusive().remove(&id.into()) else { return };
        self.leave(&chunk);
    }

    /// Ends a chunk that the store no longer has. The names of its slots end after the next
    /// checkpoint.
    fn leave(&self, chunk: &Chunk) {
        let slots = chunk.remove();
        self.disk.slabs.note_ending(slots.len(), 0);
        self.changes.left.lock().expect("no panic under the lock").extend(slots);

        if self.maps_of(chunk.id()).iter().any(|other| other.map().has_splits()) {
            self.changes.unmerged.add(chunk.id(), Some(Instant::now()), &self.disk.slabs);
        }
    }

    /// Replaces all chunks, because a checkpoint that has only the new ones is durable.
    pub fn replace(&self, chunks: BTreeMap<MapId, Arc<Chunk>>) {
        let _still = self.still();
        let maps = chunks.iter().map(|(id, chunk)| (*id, chunk.map())).collect();
        self.note_splits(&maps);
        let number = self.changes.checkpoints.load(Ordering::Relaxed);
        *self.durable.lock().expect("no panic under the lock") = DurableMaps { number, maps };

        let before = std::mem::replace(&mut *self.exclusive(), chunks);
        before.values().for_each(|chunk| self.disk.slabs.end_names(chunk.remove()));
    }

    /// Gives up a chunk that does not belong to the store.
    pub fn drop_spare(&self, chunk: &Chunk) {
        self.disk.slabs.end_names(chunk.remove());
    }

    /// Returns what a checkpoint must make durable. Cheap.
    pub fn unsynced(&self) -> UnsyncedChanges {
        let _still = self.still();
        let left = std::mem::take(&mut *self.changes.left.lock().expect("no panic under the lock"));
        let number = self.changes.checkpoints.fetch_add(1, Ordering::Relaxed);
        self.changes.left_before.lock().expect("no panic under the lock").insert(number, left);

        let pages =
            std::mem::take(&mut *self.changes.pages.lock().expect("no panic under the lock"));
        let chunks = self.shared();
        let maps = chunks.iter().map(|(id, chunk)| (*id, chunk.map())).collect();
        let doubtful = chunks.values().filter(|chunk| chunk.has_doubts()).cloned().collect();
        UnsyncedChanges {
            disk: Arc::clone(&self.disk),
            doubtful,
            pages,
            changes: Arc::clone(&self.changes),
            durable: Arc::clone(&self.durable),
            number,
            maps,
        }
    }

    /// Gives all space back. The store must not be used afterwards, and nothing durable may name
    /// its chunks.
    pub fn destroy(&self) {
        self.replace(BTreeMap::new());
        self.unsynced().release();
        self.changes.unmerged.clear(&self.disk.slabs);
    }

    /// Returns a chunk, or `None` if it does not exist.
    pub fn get(&self, id: impl Into<MapId>) -> Option<Arc<Chunk>> {
        self.shared().get(&id.into()).cloned()
    }

    /// Like [`ChunkStore::get`], for checks. They must not push the checksums that guests need out
    /// of memory.
    pub fn visit(&self, id: impl Into<MapId>) -> Option<Visit> {
        let chunk = self.get(id)?;
        let io = Arc::clone(&self.disk.io);
        let mut cold: BTreeSet<_> = chunk.map().slots().map(|(_, slot)| Page::of(slot)).collect();
        cold.retain(|page| !io.has(*page));
        Some(Visit { chunk, io, cold })
    }

    /// The disk that has the chunks.
    pub fn disk(&self) -> &Arc<Disk> {
        &self.disk
    }

    /// Changes a chunk, which is created if it does not exist.
    fn change(
        &self,
        id: ChunkId,
        change: impl FnOnce(&Chunk) -> Result<Vec<DamagedBlock>, StoreError>,
    ) -> Result<(), StoreError> {
        let _still = self.still();
        let found = self.get(id);
        let is_new = found.is_none();
        let chunk = found.unwrap_or_else(|| self.chunk(id, Arc::default()));
        for DamagedBlock(block) in change(&chunk)? {
            self.disk.damaged.inc();
            tracing::error!(
                chunk = %id,
                block,
                copyset = %self.copyset,
                "a part of a damaged block was written, the block stays damaged"
            );
        }
        if is_new && !chunk.is_empty() {
            self.exclusive().insert(id.into(), chunk);
        } else if !is_new {
            self.remove_if_empty(&chunk);
        }
        Ok(())
    }

    fn remove_if_empty(&self, chunk: &Chunk) {
        // It may have been removed before, and a newer one may have its id.
        let is_current = || self.get(chunk.id()).is_some_and(|found| std::ptr::eq(&*found, chunk));
        if chunk.is_empty() && chunk.map().history.bitmap.is_none() && is_current() {
            self.remove(chunk.id());
        }
    }

    /// All maps of a chunk, in order.
    fn maps_of(&self, chunk: ChunkId) -> Vec<Arc<Chunk>> {
        self.shared().range(MapId::all_of(chunk)).map(|(_, chunk)| Arc::clone(chunk)).collect()
    }

    /// All maps of a volume, in order.
    fn of_volume(&self, volume: VolumeId) -> Vec<Arc<Chunk>> {
        let first = MapId {
            chunk: ChunkId { volume, index: ChunkIndex::default() },
            until: Era::default(),
        };
        let chunks = self.shared();
        chunks
            .range(first..)
            .take_while(|(id, _)| id.chunk.volume == volume)
            .map(|(_, chunk)| Arc::clone(chunk))
            .collect()
    }

    fn shared(&self) -> RwLockReadGuard<'_, Chunks> {
        self.chunks.read().expect("no panic under the lock")
    }

    fn exclusive(&self) -> RwLockWriteGuard<'_, Chunks> {
        self.chunks.write().expect("no panic under the lock")
    }
}

#[cfg(test)]
mod tests;
