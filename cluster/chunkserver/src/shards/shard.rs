//! One shard: its fragments in slots, and their index.
//!
//! Called by [`super::shard_store`], which runs each change to its end. Must not know: stripes, who
//! asks. `data_before_record`: the index names slots only when their data and checksums are
//! durable. `free_without_names`: slots are free only when the index durably lacks them, and no
//! read uses them.

use super::index::{self, Entry, RECORD_DELETIONS, RECORD_ENTRIES};
use crate::blocking::blocking;
use crate::store::checksum::{BlockId, SumKind};
use crate::store::chunk_map::{PART_BLOCKS, Slot};
use crate::store::slab::SLOT_BYTES;
use crate::store::slot_io::{Address, Miss, Page};
use crate::store::stripe::FragmentId;
use crate::store::{Slabs, SlotIo, StoreError};
use bytes::Bytes;
use futures_util::future::try_join_all;
use spline_atomic_file::sync_directory;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

/// The slots of one write. A sync of the log queues behind it.
const WRITE_SLOTS: usize = 8;
/// A shorter index is not rewritten, because that costs more syncs than it saves.
const REWRITE_FROM: usize = 64;

/// The slots of a fragment, with a name for each.
struct Fragment {
    slabs: Arc<Slabs>,
    slots: Box<[Slot]>,
    /// While the index may have it, the names outlive it: the process may be ending.
    is_indexed: AtomicBool,
}

impl Drop for Fragment {
    fn drop(&mut self) {
        if !*self.is_indexed.get_mut() {
            self.slabs.end_names(self.slots.iter().copied());
        }
    }
}

/// The state of the index file.
#[derive(Default)]
struct IndexFile {
    /// `None` after a failed write, which may or may not be in the file. It is then rewritten.
    records: Option<usize>,
    /// Fragments that only such a write names.
    in_doubt: Vec<Arc<Fragment>>,
    is_removed: bool,
}

/// The outcome of a read.
pub(super) enum Blocks {
    Sound(Vec<Bytes>),
    Damaged,
    Missing,
}

/// A shard on this disk.
pub(super) struct Shard {
    path: PathBuf,
    io: Arc<SlotIo>,
    fragments: Mutex<BTreeMap<FragmentId, Arc<Fragment>>>,
    /// Held while the file and the fragments change.
    file: tokio::sync::Mutex<IndexFile>,
    /// The slot after those of the last put, so that fragments fill whole groups of slots.
    next_slot: Mutex<Option<Slot>>,
    /// A slab with some of its fragments was missing at the start.
    pub(super) has_lost: bool,
}

impl Shard {
    /// Makes an empty shard.
    pub(super) async fn create(path: PathBuf, io: &Arc<SlotIo>) -> io::Result<Self> {
        let shard = Self::new(path, io, IndexFile::default());
        shard.repair_index(&mut *shard.file.lock().await).await?;
        Ok(shard)
    }

    /// Reads the index, and claims the slots that it names. `None` if it is damaged. Blocks.
    pub(super) fn load(path: PathBuf, io: &Arc<SlotIo>) -> io::Result<Option<Self>> {
        let Some(index) = index::load(&path)? else { return Ok(None) };
        // The process before may have died between a write and its sync.
        std::fs::File::open(&path)?.sync_data()?;

        let mut shard =
            Self::new(path, io, IndexFile { records: Some(index.records), ..IndexFile::default() });
        for (id, slots) in index.fragments {
            if io.slabs.claim_all(&slots) {
                let (slabs, slots) = (Arc::clone(&io.slabs), slots.into());
                let fragment = Fragment { slabs, slots, is_indexed: true.into() };
                shard.fragments().insert(id, Arc::new(fragment));
            } else {
                shard.has_lost = true;
            }
        }
        Ok(Some(shard))
    }

    fn new(path: PathBuf, io: &Arc<SlotIo>, file: IndexFile) -> Self {
        let (fragments, next_slot) = Default::default();
        Self { path, io: Arc::clone(io), fragments, file: file.into(), next_slot, has_lost: false }
    }

    pub(super) fn list(&self) -> Vec<FragmentId> {
        self.fragments().keys().copied().collect()
    }

    /// Reads blocks of a fragment, and checks them.
    pub(super) async fn read(
        &self,
        id: FragmentId,
        blocks: Range<u32>,
    ) -> Result<Blocks, StoreError> {
        let fragment = self.fragments().get(&id).cloned();
        let has_blocks =
            |it: &Arc<Fragment>| blocks.end as usize <= it.slots.len() * PART_BLOCKS as usize;
        let Some(fragment) = fragment.filter(has_blocks) else { return Ok(Blocks::Missing) };

        let mut rest = blocks;
        let runs = std::iter::from_fn(|| {
            let slots = fragment.slots.get((rest.start / PART_BLOCKS) as usize..)?;
            let neighbours = slots.chunk_by(are_neighbours).next()?.len() as u32;
            let end = rest.end.min((rest.start / PART_BLOCKS + neighbours) * PART_BLOCKS);
            let run = std::mem::replace(&mut rest.start, end)..end;
            (!run.is_empty()).then(|| self.read_run(id, slots[0], run))
        });
        let pieces: Option<_> = try_join_all(Vec::from_iter(runs)).await?.into_iter().collect();
        Ok(pieces.map_or(Blocks::Damaged, Blocks::Sound))
    }

    /// Reads blocks that lie one after the other, the first in `slot`. `None` if one is damaged.
    async fn read_run(
        &self,
        id: FragmentId,
        slot: Slot,
        blocks: Range<u32>,
    ) -> Result<Option<Bytes>, StoreError> {
        let first = Address::new(slot, blocks.start % PART_BLOCKS);
        let read = self.io.read(first, blocks.len()).await?;
        let likely = SumKind::at(self.io.slabs.level());
        let sound = read.filter(|(data, sums)| {
            BlockId::of_fragment(id, blocks.start).check_run(data, sums, likely).is_some()
        });
        if sound.is_none() {
            // A page of checksums that could not be read is tried again the next time.
            self.io.forget(first, blocks.len());
        }
        Ok(sound.map(|(data, _)| data))
    }

    /// Stores a fragment of whole slots durably. It takes the place of one with the same id.
    pub(super) async fn put(&self, id: FragmentId, mut data: Bytes) -> Result<(), StoreError> {
        let count = data.len() / SLOT_BYTES as usize;
        let fragment = Arc::new(self.io.retry(|| self.take_slots(count)).await?);
        let mut first = 0;
        for run in fragment.slots.chunk_by(are_neighbours).flat_map(|it| it.chunks(WRITE_SLOTS)) {
            let piece = data.split_to(run.len() * SLOT_BYTES as usize);
            let kind = SumKind::at(self.io.slabs.level());
            let sums = Vec::from_iter(BlockId::of_fragment(id, first).sums(kind, &piece));
            self.io.write_slots(run[0], piece).await?;
            self.io.set_sums(Address::new(run[0], 0), &sums);
            first += sums.len() as u32;
        }
        let pages: BTreeSet<_> = fragment.slots.iter().map(|slot| Page::of(*slot)).collect();
        self.io.persist(&pages).await?;

        let mut file = self.file.lock().await;
        self.repair_index(&mut file).await?;
        fragment.is_indexed.store(true, Ordering::Release);
        let entry = Entry { id, slots: fragment.slots.to_vec() };
        if let Err(error) = self.append(&mut file, vec![entry]).await {
            file.in_doubt.push(fragment);
            return Err(error.into());
        }

        let replaced = self.fragments().insert(id, fragment);
        release(replaced);
        Ok(())
    }

    fn take_slots(&self, count: usize) -> Result<Fragment, StoreError> {
        let (slabs, mut next) =
            (&self.io.slabs, self.next_slot.lock().expect("no panic under the lock"));
        let take = |_| {
            let slot = slabs.take(*next, 0)?;
            *next = Some(Slot(slot.0 + 1));
            Some(slot)
        };

        let slots = (0..count).map_while(take).collect();
        let fragment = Fragment { slabs: Arc::clone(slabs), slots, is_indexed: false.into() };
        let is_whole = fragment.slots.len() == count;
        is_whole.then_some(fragment).ok_or(StoreError::Missed(Miss::Slots(count as u64)))
    }

    /// Removes fragments durably. Returns how many were there.
    pub(super) async fn delete(&self, mut ids: Vec<FragmentId>) -> io::Result<usize> {
        let mut file = self.file.lock().await;
        ids.retain(|id| self.fragments().contains_key(id));
        for ids in ids.chunks(RECORD_DELETIONS) {
            self.repair_index(&mut file).await?;
            let entries = ids.iter().map(|id| Entry { id: *id, slots: Vec::new() });
            self.append(&mut file, entries.collect()).await?;
            for id in ids {
                let deleted = self.fragments().remove(id);
                release(deleted);
            }
        }
        Ok(ids.len())
    }

    /// Deletes the index, and frees all slots.
    pub(super) async fn remove(&self) -> io::Result<()> {
        let mut file = self.file.lock().await;
        file.is_removed = true;
        let path = self.path.clone();
        let all = std::mem::take(&mut *self.fragments());
        file.in_doubt.extend(all.into_values());

        blocking(move || {
            match std::fs::remove_file(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
            path.parent().map_or(Ok(()), sync_directory)
        })
        .await?;
        let all = std::mem::take(&mut file.in_doubt);
        blocking(move || {
            release(all);
            Ok(())
        })
        .await
    }

    /// Whether only a failed write of the index names some slots, and no change is under way.
    pub(super) fn is_in_doubt(&self) -> bool {
        self.file.try_lock().is_ok_and(|file| !file.in_doubt.is_empty())
    }

    /// Frees those slots. The next change would do that too, but none may come.
    pub(super) async fn end_doubt(&self) {
        if let Err(error) = self.repair_index(&mut *self.file.lock().await).await {
            tracing::debug!(%error, "the index of a shard is still in doubt");
        }
    }

    /// Rewrites the index if its content is in doubt, or if half of it is dead.
    async fn repair_index(&self, file: &mut IndexFile) -> io::Result<()> {
        if file.is_removed {
            return Err(io::Error::other("the shard was removed"));
        }
        let needed = self.fragments().len().div_ceil(RECORD_ENTRIES);
        if file.records.is_some_and(|records| records < REWRITE_FROM.max(2 * needed)) {
            return Ok(());
        }

        file.records = None;
        let (path, all) = (self.path.clone(), self.fragments().clone());
        let rewrite = move || {
            let entry = |(id, it): (_, Arc<Fragment>)| Entry { id, slots: it.slots.to_vec() };
            index::rewrite(&path, &Vec::from_iter(all.into_iter().map(entry)))
        };
        file.records = Some(blocking(rewrite).await?);
        release(std::mem::take(&mut file.in_doubt));
        Ok(())
    }

    async fn append(&self, file: &mut IndexFile, entries: Vec<Entry>) -> io::Result<()> {
        let records =
            file.records.take().ok_or_else(|| io::Error::other("the index is in doubt"))?;
        let path = self.path.clone();
        blocking(move || index::append(&path, records, &entries)).await?;
        file.records = Some(records + 1);
        Ok(())
    }

    fn fragments(&self) -> MutexGuard<'_, BTreeMap<FragmentId, Arc<Fragment>>> {
        self.fragments.lock().expect("no panic under the lock")
    }
}

/// Frees fragments that the index durably lacks, as soon as no read uses them.
fn release(fragments: impl IntoIterator<Item = Arc<Fragment>>) {
    fragments.into_iter().for_each(|it| it.is_indexed.store(false, Ordering::Release));
}

fn are_neighbours(slot: &Slot, next: &Slot) -> bool {
    next.0 == slot.0 + 1
}
