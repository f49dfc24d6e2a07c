//! The files in which a replica keeps what its checks have found, from level 8 on. Without them the
//! next scrub finds the same, so one that cannot be read is left out.
//!
//! Read at the start, written by the repair and the scrub. Must not know: how blocks are checked.
//!
//! The file `damage`, little-endian: magic "SPLCSDMG" | version u32 | count u32, (volume u64, index
//! u32, block u32, state u8)* | crc32c u32. The empty file `renewed` says that a scrub has found
//! only seeded checksums.

use super::checkpoint::{checked, put_chunk, put_count, take_chunk, take_count};
use crate::store::checksum::crc32c;
use crate::store::known_damage::{BlockState, BlockStates};
use bytes::{Buf, BufMut};
use spline_atomic_file::{Options, replace_durably};
use spline_types::limits::CHUNK_BLOCKS;
use spline_types::{Level, Versions};
use std::fs::{self, File};
use std::io;
use std::path::Path;

const VERSIONS: Versions = Versions::new(&[(1, Level::MAJORITY_REPAIR)]);
const MAGIC: &[u8; 8] = b"SPLCSDMG";
const DAMAGE: &str = "damage";
const RENEWED: &str = "renewed";
const BLOCK_BYTES: usize = 17;
/// A state is stored as its position here.
const STATES: [BlockState; 4] =
    [BlockState::Suspected, BlockState::Unrepaired, BlockState::LostInSnapshots, BlockState::Lost];

/// Reads the damaged blocks of the replica in `dir`. Blocks.
pub(super) fn load_damage(dir: &Path) -> BlockStates {
    let path = dir.join(DAMAGE);
    let loaded = match fs::read(&path) {
        Ok(bytes) => decode(&bytes),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return BlockStates::new(),
        Err(error) => Err(error.to_string()),
    };
    loaded.unwrap_or_else(|why| {
        let path = path.display();
        tracing::warn!(
            %path, why, "cannot read the list of damaged blocks, run spline cluster scrub"
        );
        BlockStates::new()
    })
}

/// Replaces the list of damaged blocks. Blocks.
pub(crate) fn save_damage(dir: &Path, blocks: &BlockStates) -> io::Result<()> {
    if blocks.is_empty() {
        return remove(&dir.join(DAMAGE));
    }
    replace_durably(&dir.join(DAMAGE), &encode(blocks), Options::default())
}

/// Whether the last scrub has found only seeded checksums. Blocks.
pub(super) fn is_renewed(dir: &Path) -> bool {
    dir.join(RENEWED).exists()
}

/// Notes the answer of [`is_renewed`]. Blocks.
pub(crate) fn save_renewed(dir: &Path, is_renewed: bool) -> io::Result<()> {
    let path = dir.join(RENEWED);
    if is_renewed { File::create(path).map(drop) } else { remove(&path) }
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn encode(blocks: &BlockStates) -> Vec<u8> {
    let mut out = MAGIC.to_vec();
    out.put_u32_le(VERSIONS.at(Level::MAJORITY_REPAIR));
    put_count(&mut out, blocks.len());
    for ((chunk, block), state) in blocks {
        put_chunk(&mut out, *chunk);
        out.put_u32_le(*block);
        out.put_u8(STATES.partition_point(|other| other < state) as u8);
    }
    out.put_u32_le(crc32c(&out));
    out
}

fn decode(bytes: &[u8]) -> Result<BlockStates, String> {
    let (_, mut body) = checked(bytes, MAGIC, &VERSIONS)?;
    let mut blocks = BlockStates::new();
    for _ in 0..take_count(&mut body, BLOCK_BYTES)? {
        let chunk = take_chunk(&mut body)?;
        let block = body.get_u32_le();
        let state = body.get_u8();
        match STATES.get(usize::from(state)) {
            Some(state) if block < CHUNK_BLOCKS => blocks.insert((chunk, block), *state),
            _ => return Err(format!("invalid entry: block={block} state={state}")),
        };
    }
    Ok(blocks)
}

#[cfg(test)]
mod tests {
    use super::*;
    use spline_types::{ChunkId, ChunkIndex, VolumeId};

    #[test]
    fn golden_bytes() {
        let chunk = ChunkId { volume: VolumeId::new(7), index: ChunkIndex::new(1) };
        let blocks = BlockStates::from([((chunk, 2), BlockState::Lost)]);
        let mut golden =
            b"SPLCSDMG\x01\0\0\0\x01\0\0\0\x07\0\0\0\0\0\0\0\x01\0\0\0\x02\0\0\0\x03".to_vec();
        golden.put_u32_le(crc32c(&golden));
        assert_eq!(encode(&blocks), golden);
        assert_eq!(decode(&golden), Ok(blocks));
        assert!((0..golden.len()).all(|end| decode(&golden[..end]).is_err()));

        golden[8] = 9;
        assert!(decode(&golden).is_err_and(|why| why.contains("version=9")));
    }
}
