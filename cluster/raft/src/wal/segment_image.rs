//! Reads a whole segment file for recovery, also if it has bad sectors.
//!
//! Most of a segment holds nothing that is needed, so a bad sector is no error here. It reads as
//! zeros, and `recovery` decides whether it matters. Knows no format.

use std::io;
use std::ops::Range;

use spline_disk::AlignedBuffer;

use super::disk::{DiskFile, is_bad_sector};

/// Bytes of one read while bad sectors are looked for.
const SEARCH_BYTES: usize = 1 << 20;
/// With more bad bytes in one file, the disk has failed as a whole. Each bad sector may take it
/// seconds.
const BAD_BYTES_MAX: usize = 256 << 10;

/// The content of a segment file, up to the end of its last whole sector.
pub(super) struct SegmentImage {
    pub(super) bytes: AlignedBuffer,
    bad_sectors: Vec<Range<usize>>,
}

impl SegmentImage {
    /// Reads `file` from a disk with sectors of `sector` bytes. Blocks.
    pub(super) fn read(file: &dyn DiskFile, sector: usize) -> io::Result<SegmentImage> {
        let length = file.bytes() as usize / sector * sector;
        let bytes = AlignedBuffer::zeroed(length);
        let mut image = SegmentImage { bytes, bad_sectors: Vec::new() };
        if try_read(file, image.bytes.as_mut(), 0)?.is_none() {
            return Ok(image);
        }

        for start in (0..length).step_by(SEARCH_BYTES) {
            let piece = start..length.min(start + SEARCH_BYTES);
            if try_read(file, &mut image.bytes.as_mut()[piece.clone()], start)?.is_some() {
                image.read_each_sector(file, piece, sector)?;
            }
        }
        Ok(image)
    }

    fn read_each_sector(
        &mut self,
        file: &dyn DiskFile,
        piece: Range<usize>,
        sector: usize,
    ) -> io::Result<()> {
        let mut buffer = AlignedBuffer::zeroed(sector);
        for start in piece.step_by(sector) {
            if let Some(error) = try_read(file, buffer.as_mut(), start)? {
                if self.bad_sectors.len() * sector >= BAD_BYTES_MAX {
                    return Err(error);
                }
                self.bad_sectors.push(start..start + sector);
                buffer.as_mut().fill(0);
            }
            self.bytes.as_mut()[start..start + sector].copy_from_slice(buffer.as_ref());
        }
        Ok(())
    }

    /// The number of sectors that could not be read.
    pub(super) fn bad_sectors(&self) -> usize {
        self.bad_sectors.len()
    }

    /// Whether a part of `range` could not be read.
    pub(super) fn is_unreadable(&self, range: Range<usize>) -> bool {
        self.bad_sectors.iter().any(|bad| bad.start < range.end && range.start < bad.end)
    }
}

/// Returns the error of a bad sector as `Some`, and fails with any other.
fn try_read(file: &dyn DiskFile, buffer: &mut [u8], at: usize) -> io::Result<Option<io::Error>> {
    match file.read_at(buffer, at as u64) {
        Err(error) if is_bad_sector(&error) => Ok(Some(error)),
        outcome => outcome.map(|()| None),
    }
}
