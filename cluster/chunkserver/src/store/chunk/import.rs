//! Puts blocks of another replica into a chunk. Whole parts go straight to their slots.
//!
//! Called for replica transfers. Must not know: the network, which transfer is current.
//!
//! While the disk works, only the [`Import`] names its slots (`one_name_to_change`). The map gets
//! them when their data is durable (`data_before_record`). So no lock is held meanwhile, imports
//! may overlap, and one that is given up leaves nothing behind.

use super::targets::in_line;
use super::{BLOCK, Chunk};
use crate::store::chunk_map::{PART_BLOCKS, Slot, part_of};
use crate::store::{SlotIo, StoreError};
use bytes::Bytes;
use futures_util::future::join_all;
use std::ops::Range;
use std::sync::Arc;

/// The slots of one write that spares guests: 128 KiB.
const SHORT_WRITE_SLOTS: usize = 2;

/// How an [`Import`] uses the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ImportWrites {
    /// Few large writes, all at once.
    Large,
    /// Short writes, one after the other, because a sync of the log queues behind them.
    Short,
}

/// Blocks on their way into a chunk.
pub struct Import {
    io: Arc<SlotIo>,
    data: Bytes,
    runs: Vec<ImportRun>,
}

/// Neighbouring blocks of one part.
struct ImportRun {
    first: u32,
    sums: Vec<u32>,
    /// Where they are in the import's data.
    bytes: Range<usize>,
    /// `None` if they go through the write buffer.
    slot: Option<Slot>,
}

impl Import {
    /// Writes the parts that have a slot. Must be awaited to its end: the slots must not be free
    /// while the disk writes them.
    ///
    /// # Errors
    /// As [`SlotIo::write_slots`].
    pub async fn write(&self, size: ImportWrites) -> Result<(), StoreError> {
        let longest = if size == ImportWrites::Short { SHORT_WRITE_SLOTS } else { usize::MAX };
        let mut writes = Vec::new();
        for runs in self.runs.chunk_by(are_neighbours).flat_map(|runs| runs.chunks(longest)) {
            let Some(slot) = runs[0].slot else { continue };
            let bytes = runs[0].bytes.start..runs[runs.len() - 1].bytes.end;
            let write = self.io.write_slots(slot, self.data.slice(bytes));
            match size {
                ImportWrites::Large => writes.push(write),
                ImportWrites::Short => write.await?,
            }
        }

        // A failure waits for the other writes, for the same reason.
        join_all(writes).await.into_iter().collect()
    }
}

impl Drop for Import {
    fn drop(&mut self) {
        self.io.slabs.end_names(self.runs.iter().filter_map(|run| run.slot));
    }
}

fn are_neighbours(run: &ImportRun, next: &ImportRun) -> bool {
    run.slot.is_some_and(|slot| next.slot == Some(Slot(slot.0 + 1)))
}

impl Chunk {
    /// Takes slots for blocks that [`Chunk::export`] returned on another replica, in their order.
    /// `data` has all their bytes. The chunk does not change yet.
    pub fn begin_import(&self, sums: &[(u32, u32)], data: Bytes) -> Import {
        let mut runs = Vec::new();
        let mut end = 0;
        for run in sums.chunk_by(|(block, _), (next, _)| {
            *next == block + 1 && part_of(*next) == part_of(*block)
        }) {
            let first = run[0].0;
            let is_whole = run.len() == PART_BLOCKS as usize;
            let slot = if is_whole { self.take_in_line(part_of(first)) } else { None };

            let bytes = end..end + run.len() * BLOCK;
            end = bytes.end;
            let sums = run.iter().map(|(_, sum)| *sum).collect();
            runs.push(ImportRun { first, sums, bytes, slot });
        }
        Import { io: Arc::clone(&self.io), data, runs }
    }

    /// Enters the blocks of an import, after [`Import::write`] has succeeded.
    ///
    /// # Errors
    /// `Missed`. It must then be called again.
    pub fn import(&self, import: &Import) -> Result<(), StoreError> {
        // These first: they may miss, and a slot must be entered only once.
        for run in import.runs.iter().filter(|run| run.slot.is_none()) {
            self.put_blocks(run.first, import.data.slice(run.bytes.clone()), &run.sums)?;
        }

        for run in &import.runs {
            if let Some(slot) = run.slot {
                self.put_parts(part_of(run.first), &[slot], &run.sums);
            }
        }
        Ok(())
    }

    /// Takes the slot that continues those of the chunk, if it is free. Any other would scatter the
    /// chunk, because imports that overlap do not see each other's choice.
    fn take_in_line(&self, part: usize) -> Option<Slot> {
        let wanted = in_line(&self.shared().map, part)?;
        let slot = self.io.slabs.take(Some(wanted), part)?;
        if slot != wanted {
            self.io.slabs.end_names([slot]);
            return None;
        }
        Some(slot)
    }
}
