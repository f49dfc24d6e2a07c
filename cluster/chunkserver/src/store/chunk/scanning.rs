//! Reads a chunk past the page cache, to verify its checksums or to hash its bytes.
//!
//! Called by checks and by mending. Must not know: other replicas, rates.

use super::{BLOCK, Chunk, Located};
use crate::store::checksum::{self, ZERO_BLOCK};
use crate::store::map::{PART_BLOCKS, Parts, Run, Start};
use crate::store::{Patience, StoreError, block_io};
use aws_lc_rs::digest::{Context, SHA256};
use bytes::Buf;
use std::num::NonZero;
use std::ops::Range;
use std::os::unix::fs::FileExt;

/// A part, and its hash if that is known.
pub type PartHash = (usize, Option<NonZero<u64>>);

impl Chunk {
    /// Returns the blocks that do not match their checksums. Blocks.
    ///
    /// # Errors
    /// If the checksums can not be read.
    pub fn verify(&self, blocks: Range<u32>) -> Result<Vec<u32>, StoreError> {
        let Located { runs, sums, .. } = self.locate_all(&blocks, Patience::Blocking)?;
        let bad = self.mismatches(&runs, &blocks, &sums)?;
        if bad.is_empty() {
            return Ok(bad);
        }

        // They may have been written meanwhile. Now writers wait.
        let state = self.with_sums(&blocks, Patience::Blocking)?;
        self.mismatches(&state.map.runs(blocks.clone()), &blocks, state.sums.of(&blocks))
    }

    /// Returns each part with 64 bits of the SHA-256 of its blocks, or with `None` if one of them does not match its checksum. Zeros count
    /// as holes, because a replica may have filled a hole with them. No CRC would do: guests put CRCs into their blocks. Blocks.
    ///
    /// # Errors
    /// If the checksums can not be read.
    pub fn hashes(&self, parts: Parts) -> Result<Vec<PartHash>, StoreError> {
        parts.iter().map(|part| Ok((part, self.hash(part)?))).collect()
    }

    fn hash(&self, part: usize) -> Result<Option<NonZero<u64>>, StoreError> {
        let blocks = part as u32 * PART_BLOCKS..(part as u32 + 1) * PART_BLOCKS;
        let Located { runs, sums, .. } = self.locate_all(&blocks, Patience::Blocking)?;

        let (mut hash, mut is_sound) = (Context::new(&SHA256), true);
        self.scan(&runs, &blocks, &sums, |block, bytes| match bytes {
            Some(bytes) if bytes == ZERO_BLOCK => {}
            Some(bytes) => {
                hash.update(&block.to_le_bytes());
                hash.update(bytes);
            }
            None => is_sound = false,
        })?;
        Ok(NonZero::new(hash.finish().as_ref().get_u64_le()).filter(|_| is_sound))
    }

    fn mismatches(&self, runs: &[Run], blocks: &Range<u32>, sums: &[u32]) -> Result<Vec<u32>, StoreError> {
        let mut bad = Vec::new();
        self.scan(runs, blocks, sums, |block, bytes| bad.extend(bytes.is_none().then_some(block)))?;
        Ok(bad)
    }

    /// Calls `visit` for each block that is there, with its bytes if they match its checksum.
    fn scan(
        &self,
        runs: &[Run],
        blocks: &Range<u32>,
        sums: &[u32],
        mut visit: impl FnMut(u32, Option<&[u8]>),
    ) -> Result<(), StoreError> {
        for Run { blocks: run, start } in runs {
            let Start::At(slot, skip) = start else {
                run.clone().filter(|_| *start == Start::Lost).for_each(|block| visit(block, None));
                continue;
            };
            let Some(slab) = self.slabs.find(*slot) else { continue };
            let file = block_io::open_past_cache(slab.path())?;
            let start = slab.data_at(*slot) + u64::from(*skip) * BLOCK as u64;

            // Guests' writes to the same slab may have to wait for a read, so it is short.
            for first in run.clone().step_by(PART_BLOCKS as usize) {
                let part = first..run.end.min(first + PART_BLOCKS);
                let mut buffer = vec![0; (part.len() + 1) * BLOCK];
                let data = block_io::aligned(&mut buffer);
                let at = |block: u32| start + u64::from(block - run.start) * BLOCK as u64;
                let is_read = file.read_exact_at(data, at(first)).is_ok();
                for (block, bytes) in part.zip(data.chunks_exact_mut(BLOCK)) {
                    let is_read = is_read || file.read_exact_at(bytes, at(block)).is_ok();
                    let sum = sums[(block - blocks.start) as usize];
                    let is_sound = is_read && checksum::of_block(self.id, block, bytes) == sum;
                    visit(block, is_sound.then_some(&*bytes));
                }
            }
        }
        Ok(())
    }
}
