//! Tests exports with clients of other projects. For NBD: nbdinfo, nbdcopy, qemu-img, qemu-io, fio
//! and the `nbd` crate. For vhost-user-blk: the `blkio` crate, and the front-end of the `vhost`
//! crate.
//!
//! One file for each behaviour. Those that NBD and vhost-user-blk share are in [`behaviours`]:
//! each is written once for a [`disk`], and tested on every [`disk_server`]. Those of NBD alone are
//! in `tests/nbd/`, and other projects' programs in `tests/tools/`.
//!
//! One file for each kind of bad input. `tests/nbd/bad_input/` is for NBD: [`raw`] sends single
//! bytes, and [`fixture`] checks nebd meanwhile. `tests/vhost/` is for vhost-user-blk: [`guest`] is
//! driver and front-end, and [`guest::fixture`] checks nebd. Must never know: how Spline works.

pub mod behaviours;
pub mod disk;
pub mod disk_server;
pub mod extended;
pub mod fixture;
pub mod guest;
pub mod raw;

use anyhow::{Context, ensure};
use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

/// Bytes in a MiB.
pub const MIB: u64 = 1 << 20;

/// Bytes that depend on the offset and the seed.
pub fn pattern(seed: u64, offset: u64, bytes: usize) -> Vec<u8> {
    let mut out = vec![0; bytes.next_multiple_of(8)];
    for (at, word) in out.as_chunks_mut::<8>().0.iter_mut().enumerate() {
        let z = (seed ^ (offset + at as u64 * 8)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        word.copy_from_slice(&(z ^ (z >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9).to_le_bytes());
    }
    out.truncate(bytes);
    out
}

/// Creates a sparse image. `parts` (offset, bytes) contain data, the rest are holes. Returns the
/// number of data bytes.
///
/// # Errors
/// Those of the file system.
pub fn sparse_image(path: &Path, bytes: u64, parts: &[(u64, usize)]) -> anyhow::Result<u64> {
    let file = File::create(path)?;
    file.set_len(bytes)?;
    for (offset, length) in parts {
        file.write_all_at(&pattern(7, *offset, *length), *offset)?;
    }
    Ok(parts.iter().map(|(_, length)| *length as u64).sum())
}

/// Checks that two files have the same content.
///
/// # Errors
/// Names the first difference; and those of the file system.
pub fn same_content(a: &Path, b: &Path) -> anyhow::Result<()> {
    let (a, b) = (File::open(a)?, File::open(b)?);
    let bytes = a.metadata()?.len();
    ensure!(bytes == b.metadata()?.len(), "sizes differ: {bytes} {}", b.metadata()?.len());
    let (mut left, mut right) = (vec![0; MIB as usize], vec![0; MIB as usize]);
    let mut at = 0;
    while at < bytes {
        let length = (bytes - at).min(MIB) as usize;
        a.read_exact_at(&mut left[..length], at)?;
        b.read_exact_at(&mut right[..length], at)?;
        ensure!(
            left[..length] == right[..length],
            "contents differ: within the MiB at offset={at}"
        );
        at += length as u64;
    }
    Ok(())
}

/// Space that a file uses on the disk, in bytes.
///
/// # Errors
/// Those of the file system.
pub fn allocated(path: &Path) -> anyhow::Result<u64> {
    Ok(std::fs::metadata(path).with_context(|| path.display().to_string())?.blocks() * 512)
}
