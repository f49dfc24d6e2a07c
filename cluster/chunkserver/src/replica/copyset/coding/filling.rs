//! Brings the coded blocks of living maps back into slots, once coding is off for their pool or
//! their volume. Kept maps keep their stripes.
//!
//! It takes space as any work in the background does (`background_never_fills`).

use super::{Failure, Leader, SLICE};
use crate::store::MapId;
use crate::store::chunk_map::PART_BLOCKS;
use crate::store::stripe::{ROWS, parts_of_row};
use spline_types::limits::CHUNK_BLOCK_BYTES;
use spline_types::space::SpacePriority;
use spline_types::{ChunkCommand, ChunkId, ChunkOp, ChunkRange, Epoch, Fault, FenceTag, Seq, View};
use std::time::Duration;
use tokio::time::Instant;

/// A rollback may bring coded blocks back at any time. The maps are searched so often.
const SEARCH_EVERY: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Filling {
    due: Vec<MapId>,
    searched_at: Option<Instant>,
}

impl Filling {
    /// Fills for a while. Returns whether more is due.
    pub(super) async fn advance(&mut self, leader: Leader<'_>) -> Result<bool, Failure> {
        let Leader { copyset, orders, order, .. } = leader;
        let is_due = |id: MapId| {
            !id.is_kept() && (order.after.is_none() || orders.excludes(id.chunk.volume))
        };
        let may_be_due = order.after.is_none() || !orders.excluded.is_empty();
        if !may_be_due || leader.table().shards.is_none() {
            return Ok(false);
        }

        let begun = Instant::now();
        if self.due.is_empty() && self.searched_at.is_none_or(|at| begun - at >= SEARCH_EVERY) {
            let store = &copyset.shared.store;
            self.due =
                store.list(|id, chunk| is_due(id) && chunk.map().history.coded.is_some()).await;
            self.searched_at = Some(begun);
        }

        // A chunk that fails comes again with the next search, and does not hold up the others.
        while let Some(id) = self.due.pop() {
            if is_due(id) {
                fill_chunk(leader, id.chunk).await.inspect_err(|_| self.searched_at = None)?;
            }
            if begun.elapsed() > SLICE {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

async fn fill_chunk(leader: Leader<'_>, chunk: ChunkId) -> Result<(), Failure> {
    let copyset = leader.copyset;
    for parts in (0..ROWS).map(parts_of_row) {
        let coded = copyset.shared.store.get(chunk).and_then(|it| it.map().history.coded.clone());
        let Some(coded) = coded else { break };
        let mut runs =
            coded.blocks.runs(parts.start as u32 * PART_BLOCKS..parts.end as u32 * PART_BLOCKS);
        let Some(first) = runs.next() else { continue };
        let blocks = first.start..runs.last().map_or(first.end, |last| last.end);

        let bytes = blocks.len() as u32 * CHUNK_BLOCK_BYTES;
        let Some(range) = ChunkRange::new(blocks.start * CHUNK_BLOCK_BYTES, bytes) else {
            continue;
        };
        let fence =
            FenceTag { epoch: Epoch::default(), seq: Seq::default(), floor: Seq::default() };
        let (op, view) = (ChunkOp::Write, View::PLAIN);
        let write = ChunkCommand { copyset: copyset.shared.copyset, chunk, op, range, fence, view };
        let fill = async {
            let _room = copyset.admit(&write, bytes as usize, SpacePriority::Background)?;
            copyset.fill(chunk, &coded, blocks).await
        };
        match leader.paced(bytes as usize, fill).await {
            // The status shows its stripe as damaged.
            Ok(()) | Err(Fault::Corrupt) => {}
            Err(fault) => return Err(Failure::Replicas(fault)),
        }
    }
    Ok(())
}
