//! The hash of a part's blocks, by which a scrub compares replicas. No CRC would do: guests put
//! CRCs into their blocks.
//!
//! Called by the reads of a chunk. Must not know: files, other replicas.

use super::checksum::ZERO_BLOCK;
use aws_lc_rs::digest::{Context, SHA256};
use bytes::Buf;
use spline_types::Level;

/// How a part is hashed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HashMethod {
    /// The first 64 bits of the SHA-256 of each block's number and bytes. Without SHA instructions,
    /// a scrub spends a twentieth of a core on it.
    Sha256,
    /// XXH3 of each block, seeded with its number XOR the hash so far.
    Xxh3 {
        /// The initial value of the hash. Each comparison draws a new seed, so a collision does
        /// not hide a difference twice.
        seed: u64,
    },
}

impl HashMethod {
    /// The cheapest method that all servers of a cluster know.
    pub fn at(level: Level) -> Self {
        if level >= Level::SEEDED_HASHES {
            Self::Xxh3 { seed: rand::random() }
        } else {
            Self::Sha256
        }
    }

    /// Hashes blocks with their numbers. Zeros count as holes, because a replica may have filled a
    /// hole with them.
    pub(crate) fn hash<'a>(self, blocks: impl Iterator<Item = (u32, &'a [u8])>) -> u64 {
        let blocks = blocks.filter(|(_, bytes)| *bytes != ZERO_BLOCK);
        match self {
            Self::Sha256 => {
                let mut hash = Context::new(&SHA256);
                for (block, bytes) in blocks {
                    hash.update(&block.to_le_bytes());
                    hash.update(bytes);
                }
                hash.finish().as_ref().get_u64_le()
            }
            Self::Xxh3 { seed } => blocks.fold(seed, |hash, (block, bytes)| {
                spline_disk::xxh3(hash ^ u64::from(block), bytes)
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The values are from Python's `hashlib` and the reference implementation of xxHash.
    #[test]
    fn golden_hashes() {
        let blocks = [(16, &[1; 4096][..]), (17, &ZERO_BLOCK), (18, &[2; 4096])];
        let hash = |method: HashMethod| method.hash(blocks.into_iter());
        assert_eq!(hash(HashMethod::Sha256), 0xdc36_d575_f91a_33a7);
        assert_eq!(hash(HashMethod::Xxh3 { seed: 7 }), 0xd140_38ab_c7d1_47a6);
    }

    #[test]
    fn older_builds_get_the_method_that_they_know() {
        assert_eq!(HashMethod::at(Level::SALVAGE), HashMethod::Sha256);
        assert_ne!(HashMethod::at(Level::SEEDED_HASHES), HashMethod::at(Level::SEEDED_HASHES));
    }
}
