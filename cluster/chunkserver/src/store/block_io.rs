//! The system calls that read and write whole blocks of a file.
//!
//! Called by [`super::chunk`], which decides what is read and written. Must not know: maps, checksums, locks.

use super::{Patience, StoreError};
use rustix::buffer::spare_capacity;
use rustix::io::{Errno, ReadWriteFlags, pread, preadv2, pwritev, pwritev2};
use spline_types::limits::CHUNK_BLOCK_BYTES;
use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

const BLOCK: usize = CHUNK_BLOCK_BYTES as usize;

/// Reads `bytes` bytes from `at` on into new memory, which need not be filled with zeros first. Returns `None` if the
/// disk does not return all of them. [`read_all`] then tells why.
pub fn read_new(file: &File, bytes: usize, at: u64) -> Option<Vec<u8>> {
    let mut data = Vec::with_capacity(bytes);
    while data.len() < bytes {
        let from = at + data.len() as u64;
        match pread(file, spare_capacity(&mut data), from) {
            Ok(0) => return None,
            Ok(_) | Err(Errno::INTR) => {}
            Err(_) => return None,
        }
    }
    data.truncate(bytes);
    Some(data)
}

/// Fills `into` with whole blocks from `at` on. Returns the number of the first one that the disk can not read, if any.
///
/// # Errors
/// As [`read`], except for a sector that can not be read.
pub fn read_all(
    file: &File,
    into: &mut [u8],
    at: u64,
    patience: Patience,
) -> Result<Option<u32>, StoreError> {
    first_unreadable(into, |part, skip| read(file, part, at + u64::from(skip) * BLOCK as u64, patience))
}

/// Fills `into` with the data from `at` on.
///
/// # Errors
/// `WouldBlock` with [`Patience::Inline`] if the disk is needed; `Io`.
pub fn read(file: &File, mut into: &mut [u8], mut at: u64, patience: Patience) -> Result<(), StoreError> {
    if patience == Patience::Blocking {
        return Ok(file.read_exact_at(into, at)?);
    }
    while !into.is_empty() {
        match preadv2(file, &mut [IoSliceMut::new(into)], at, ReadWriteFlags::NOWAIT) {
            Ok(0) | Err(Errno::AGAIN | Errno::OPNOTSUPP) => return Err(StoreError::WouldBlock),
            Ok(count) => {
                into = &mut into[count..];
                at += count as u64;
            }
            Err(Errno::INTR) => {}
            Err(error) => return Err(io::Error::from(error).into()),
        }
    }
    Ok(())
}

/// Opens a file so that reads come from the disk, also if the page cache has the data.
///
/// # Errors
/// If the file can not be opened.
pub fn open_past_cache(path: &Path) -> io::Result<File> {
    match File::options().read(true).custom_flags(libc::O_DIRECT).open(path) {
        // This filesystem has only the page cache.
        Err(error) if error.raw_os_error() == Some(Errno::INVAL.raw_os_error()) => File::open(path),
        file => file,
    }
}

/// Returns the part of a buffer that such a file can read into: all but one block.
pub fn aligned(buffer: &mut [u8]) -> &mut [u8] {
    let skip = buffer.as_ptr().align_offset(BLOCK);
    let end = buffer.len() - BLOCK + skip;
    &mut buffer[skip..end]
}

/// Writes all slices, one after the other, from `at` on. They should be at most [`PIECE_BYTES`] together.
///
/// # Errors
/// `Io`.
pub fn write(file: &File, slices: &mut [IoSlice<'_>], mut at: u64) -> Result<(), StoreError> {
    let mut left = slices;
    IoSlice::advance_slices(&mut left, 0);
    while !left.is_empty() {
        match pwritev(file, left, at) {
            Ok(0) => return Err(io::Error::from(io::ErrorKind::WriteZero).into()),
            Ok(count) => {
                at += count as u64;
                IoSlice::advance_slices(&mut left, count);
            }
            Err(Errno::INTR) => {}
            Err(error) => return Err(io::Error::from(error).into()),
        }
    }
    Ok(())
}

/// Bytes that one system call writes. The kernel keeps data that is written together as one folio of its page cache, and ext4
/// checks every block of a folio to write one of them: after writes of 1 MiB, writing a block takes three times as long.
const PIECE_BYTES: usize = 64 << 10;

/// Writes several runs of whole blocks, each with its place in the file, except for the last block of all. [`sync_all`]
/// writes that.
///
/// # Errors
/// `Io`.
pub fn write_all(file: &File, runs: &[(u64, &[u8])]) -> io::Result<()> {
    let last = runs.len().saturating_sub(1);
    for (number, (at, bytes)) in runs.iter().enumerate() {
        let end = if number == last { bytes.len().saturating_sub(BLOCK) } else { bytes.len() };
        for (piece, bytes) in bytes[..end].chunks(PIECE_BYTES).enumerate() {
            file.write_all_at(bytes, at + (piece * PIECE_BYTES) as u64)?;
        }
    }
    Ok(())
}

/// Makes runs durable that [`write_all`] has written, and nothing else of the file: `fdatasync` would also write everything
/// that small writes have left in the page cache. First the runs are written to the disk. Then their last block is written with
/// RWF_DSYNC, which syncs the file's metadata and empties the disk's cache.
///
/// # Errors
/// If the disk fails. The kernel may report this only once.
pub fn sync_all(file: &File, runs: &[(u64, &[u8])]) -> io::Result<()> {
    let Some((at, bytes)) = runs.last() else { return Ok(()) };
    for flags in [libc::SYNC_FILE_RANGE_WRITE, SYNC_RANGE] {
        for (at, bytes) in runs {
            sync_range(file, *at, bytes.len(), flags)?;
        }
    }
    let skip = bytes.len().saturating_sub(BLOCK);
    let (mut block, mut at) = (&bytes[skip..], at + skip as u64);
    while !block.is_empty() {
        match pwritev2(file, &[IoSlice::new(block)], at, ReadWriteFlags::DSYNC) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(count) => {
                block = &block[count..];
                at += count as u64;
            }
            Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Begins to write a range from the page cache to the disk. It does not wait for the result, which would hide a failure from the next sync.
///
/// # Errors
/// `Io`.
pub fn write_behind(file: &File, at: u64, bytes: usize) -> io::Result<()> {
    sync_range(file, at, bytes, libc::SYNC_FILE_RANGE_WRITE)
}

/// Writes a range from the page cache to the disk, and waits for that.
const SYNC_RANGE: libc::c_uint =
    libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;

fn sync_range(file: &File, at: u64, bytes: usize, flags: libc::c_uint) -> io::Result<()> {
    // SAFETY: the call takes no pointers, and the descriptor is open.
    let done = unsafe { libc::sync_file_range(file.as_raw_fd(), at.cast_signed(), bytes as i64, flags) };
    if done == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Cuts `length` bytes, after the first `skip`, out of slices that follow one another.
pub fn cut<'a, const N: usize>(
    slices: [&'a [u8]; N],
    mut skip: usize,
    mut length: usize,
) -> [IoSlice<'a>; N] {
    slices.map(|slice| {
        let from = skip.min(slice.len());
        let to = slice.len().min(from + length);
        skip -= from;
        length -= to - from;
        IoSlice::new(&slice[from..to])
    })
}

/// Reads whole blocks with `read`. If the disk can not read a sector, reads again block by block and returns the number
/// of the first one that fails.
fn first_unreadable(
    into: &mut [u8],
    mut read: impl FnMut(&mut [u8], u32) -> Result<(), StoreError>,
) -> Result<Option<u32>, StoreError> {
    let mut is_readable = |part: &mut [u8], block| match read(part, block) {
        Err(StoreError::Io(error)) if error.raw_os_error() == Some(Errno::IO.raw_os_error()) => Ok(false),
        other => other.map(|()| true),
    };
    if is_readable(into, 0)? {
        return Ok(None);
    }
    for (block, part) in (0..).zip(into.chunks_exact_mut(BLOCK)) {
        if !is_readable(part, block)? {
            return Ok(Some(block));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ops::Range;

    #[test]
    fn the_bad_block_of_a_run_is_named() {
        let eio = || StoreError::Io(io::Error::from(Errno::IO));
        let mut part = vec![0; 4 * BLOCK];
        let read = |bad: Range<u32>| {
            move |into: &mut [u8], block: u32| {
                let end = block + (into.len() / BLOCK) as u32;
                into.fill(block as u8);
                if bad.start < end && block < bad.end { Err(eio()) } else { Ok(()) }
            }
        };
        assert_eq!(first_unreadable(&mut part, read(2..4)).expect("no other error"), Some(2));
        assert_eq!(part[BLOCK..2 * BLOCK], [1; BLOCK]);
        assert_eq!(first_unreadable(&mut part, read(4..5)).expect("no other error"), None);
        // Read well at the second try.
        let mut tries = 0;
        let once = |_: &mut [u8], _| {
            tries += 1;
            if tries == 1 { Err(eio()) } else { Ok(()) }
        };
        assert_eq!(first_unreadable(&mut part, once).expect("no other error"), None);
        assert_eq!(tries, 5);
        let other = first_unreadable(&mut part, |_, _| Err(StoreError::WouldBlock));
        assert!(matches!(other, Err(StoreError::WouldBlock)));
    }

    #[test]
    fn runs_are_written_whole() {
        let file = tempfile::tempfile().expect("makes");
        let data: Vec<u8> = (0..50 * BLOCK).map(|at| (at / 100) as u8).collect();
        let runs = [(0, &data[..BLOCK]), (30 * BLOCK as u64, &data[10 * BLOCK..50 * BLOCK])];
        write_all(&file, &runs).and_then(|()| sync_all(&file, &runs)).expect("writes");
        for (at, bytes) in runs {
            let mut found = vec![0; bytes.len()];
            file.read_exact_at(&mut found, at).expect("reads");
            assert!(found == bytes);
        }
        assert!(sync_all(&file, &[]).is_ok());
    }

    #[test]
    fn slices_are_cut_as_one() {
        let cut = |skip, length| {
            super::cut([b"ab", b"", b"cdef"], skip, length).map(|slice| slice.to_vec()).concat()
        };
        assert_eq!(
            (cut(0, 6), cut(1, 3), cut(2, 1), cut(6, 0)),
            (b"abcdef".into(), b"bcd".into(), b"c".into(), vec![])
        );
    }
}
