//! Applies a logged change: judges it by the clone bitmap, keeps the map for snapshots, notes the
//! era, writes, and updates the bitmap.
//!
//! Called by the state machine, one change at a time. Must not know: the log, sessions. Every
//! decision depends on histories alone, which a checkpoint has exactly as they were at its position
//! (`replicas_identical`).

use super::ChunkStore;
use crate::store::StoreError;
use crate::store::chunk::{WriteMode, partial_blocks};
use crate::store::chunk_map::{Map, Parts, Slot};
use crate::store::map_history::Moment;
use bytes::Bytes;
use spline_types::limits::{CHUNK_BLOCK_BYTES, CHUNK_PART_BYTES};
use spline_types::{
    ChunkCommand, ChunkOp, ChunkRange, CloneBitmap, Era, Fault, Invalid, Unavailable,
};
use std::ops::Range;
use std::sync::Arc;

/// A change that has passed the fence.
pub struct Change<'a> {
    /// What to do.
    pub command: &'a ChunkCommand,
    /// The data of a write or a copy-up.
    pub payload: &'a Bytes,
    /// The whole parts of the payload, if they lie in slots already.
    pub placed: Option<PartsInSlots<'a>>,
    /// When it happens.
    pub now: Moment,
    /// How it treats checksums.
    pub mode: WriteMode,
}

/// Whole parts that lie in slots.
#[derive(Clone, Copy)]
pub struct PartsInSlots<'a> {
    /// The first part.
    pub first: usize,
    /// The slot of each part.
    pub slots: &'a [Slot],
    /// The checksum of each block.
    pub sums: &'a [u32],
}

/// The coded blocks of which a range covers only a part.
pub(crate) fn coded_edges(map: &Map, range: ChunkRange) -> impl Iterator<Item = Range<u32>> {
    let edges = map.history.coded.iter().flat_map(move |_| partial_blocks(range));
    edges.map(CloneBitmap::blocks_of).filter(|block| map.has_coded(block))
}

impl ChunkStore {
    /// Applies a change. The inner error is `Uncovered`, if it writes a part of a block without
    /// cover, and `Overloaded` for a part of a coded block: its sender tries again, and the leader
    /// then fills the block first. Nothing is changed in both cases.
    ///
    /// # Errors
    /// As [`ChunkStore::write`]. The change must then be applied again.
    pub fn apply(&self, change: &Change<'_>) -> Result<Result<(), Fault>, StoreError> {
        let ChunkCommand { chunk: id, op, range, view, .. } = *change.command;
        let found = self.get(id);
        let is_layered = view.layered || op == ChunkOp::CopyUp;
        if range.length() == 0 || (found.is_none() && op == ChunkOp::Discard && !is_layered) {
            return Ok(Ok(()));
        }
        let map = found.as_ref().map(|chunk| chunk.map());
        let absent = if is_layered { &CloneBitmap::NONE } else { &CloneBitmap::ALL };
        let bitmap = map.as_ref().map_or(absent, |map| map.history.covered());
        if partial_blocks(range).any(|edge| !bitmap.has_any(edge)) {
            return Ok(Err(Fault::Invalid(Invalid::Uncovered)));
        }
        if map.as_ref().is_some_and(|map| coded_edges(map, range).next().is_some()) {
            return Ok(Err(Fault::Unavailable(Unavailable::Overloaded)));
        }
        let gaps: Vec<_>;
        let ranges = if op == ChunkOp::CopyUp {
            gaps = bitmap.gaps(range).collect();
            &gaps[..]
        } else {
            &[range]
        };
        if ranges.is_empty() {
            return Ok(Ok(()));
        }
        let has_bitmap = map.as_ref().map_or(is_layered, |map| map.history.bitmap.is_some());
        // A map that anybody holds would be copied for the change.
        drop(map);
        if change.now.era == Era::FIRST && !has_bitmap {
            return self.change_range(change, range).map(Ok);
        }

        let still = self.still();
        let chunk = self.get(id).unwrap_or_else(|| {
            let chunk = self.chunk(id, Arc::default());
            chunk.set_history(self.new_history(id, change.now, is_layered));
            self.insert(id.into(), Arc::clone(&chunk));
            chunk
        });
        self.keep(&chunk, change.now);
        chunk.enter_era(change.now.era, (op != ChunkOp::CopyUp).then_some(range));
        drop(still);
        for range in ranges {
            self.change_range(change, *range)?;
        }
        // After the data, because a reader that sees the clone bitmap takes the blocks for the
        // clone's own.
        if has_bitmap {
            chunk.bitmap(range);
        }
        Ok(Ok(()))
    }

    /// Returns the parts for which [`ChunkStore::apply`] would take a slot now.
    pub(crate) fn parts_without_slot(&self, change: &Change<'_>) -> Parts {
        let Change { command, payload, placed, now, .. } = *change;
        let ranges = match (command.op, self.get(command.chunk)) {
            (ChunkOp::CopyUp, _) if payload.is_empty() => Vec::new(),
            (ChunkOp::CopyUp, Some(chunk)) => {
                chunk.map().history.covered().gaps(command.range).collect()
            }
            _ => vec![command.range],
        };

        let mut parts = Parts::default();
        for &range in &ranges {
            let missing = self.missing(&ChunkCommand { range, ..*command }, now);
            missing.parts.iter().for_each(|part| _ = parts.add(part));
        }
        if let Some(PartsInSlots { first, slots, .. }) =
            placed.filter(|_| ranges == [command.range])
        {
            (first..first + slots.len()).for_each(|part| parts.remove(part));
        }
        parts
    }

    /// Changes the data in a part of the command's range.
    fn change_range(&self, change: &Change<'_>, range: ChunkRange) -> Result<(), StoreError> {
        let Change { command, payload, placed, mode, .. } = *change;
        let id = command.chunk;
        let start = command.range.offset();
        let write =
            |from: u32, to: u32| match ChunkRange::new(from, to - from).filter(|_| from < to) {
                Some(part) => self.write(
                    id,
                    part,
                    &payload.slice((from - start) as usize..(to - start) as usize),
                    mode,
                ),
                None => Ok(()),
            };
        match (command.op, placed) {
            (ChunkOp::WriteZeroes, _) => self.write_zeroes(id, range, mode),
            _ if payload.is_empty() => self.discard(id, range, mode),
            (_, Some(PartsInSlots { first, slots, sums })) if range == command.range => {
                write(start, first as u32 * CHUNK_PART_BYTES)?;
                write((first + slots.len()) as u32 * CHUNK_PART_BYTES, range.end())?;
                self.put_parts(id, first, slots, sums)
            }
            // A gap of a copy-up. The payload may have been read back from damaged slots, so its
            // blocks keep the checksums that the log has for them.
            (_, Some(PartsInSlots { first, slots, sums })) => {
                let placed_at = first as u32 * CHUNK_PART_BYTES;
                let inside = |at: u32| at.clamp(range.offset(), range.end());
                let from = inside(placed_at);
                let to = inside(placed_at + slots.len() as u32 * CHUNK_PART_BYTES);
                write(range.offset(), from)?;
                write(to, range.end())?;
                if from == to {
                    return Ok(());
                }

                let index = |at: u32| ((at - placed_at) / CHUNK_BLOCK_BYTES) as usize;
                let data = payload.slice((from - start) as usize..(to - start) as usize);
                self.change(id, |chunk| {
                    chunk.put_blocks(
                        from / CHUNK_BLOCK_BYTES,
                        data,
                        &sums[index(from)..index(to)],
                    )?;
                    Ok(Vec::new())
                })
            }
            _ => write(range.offset(), range.end()),
        }
    }
}
