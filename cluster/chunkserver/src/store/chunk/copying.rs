//! The disk's part in copying a chunk to another replica.
//!
//! Called by the snapshot. Must not know: the network, throttling.

use super::{BLOCK, Chunk};
use crate::store::map::{Run, Start};
use crate::store::{Patience, StoreError, block_io, checksum};
use std::ops::Range;

/// Blocks of a chunk.
#[derive(Default)]
pub struct Blocks {
    /// Number and checksum of each.
    pub sums: Vec<(u32, u32)>,
    /// Their bytes, one block after the other.
    pub data: Vec<u8>,
}

impl Chunk {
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
