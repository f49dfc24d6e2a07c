//! The checksum and the hash of a chunkserver's store. Metadata backups and other files compute
//! their own.
//!
//! Neither is inlined, so that crates that are not optimised get them from this one, which always
//! is.

/// CRC-32/ISCSI, also called crc32c.
#[inline(never)]
pub fn crc32c(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

/// XXH3 with 64 bits.
#[inline(never)]
pub fn xxh3(seed: u64, bytes: &[u8]) -> u64 {
    twox_hash::XxHash3_64::oneshot_with_seed(seed, bytes)
}
