//! The checksum of a chunkserver's store. Metadata backups and other files compute their own.

/// CRC-32/ISCSI, also called crc32c. It is not inlined, so that crates that are not optimised get
/// it from this one, which always is.
#[inline(never)]
pub fn crc32c(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}
