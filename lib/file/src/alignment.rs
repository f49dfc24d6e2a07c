//! The alignment that direct IO needs: of the range in the file, and of the memory.

use crate::RawPiece;
use rustix::fs::{AtFlags, StatxFlags, statx};
use spline_types::ByteRange;
use std::os::fd::OwnedFd;

/// Enough for every disk; used if the kernel does not report what the disk needs.
const PAGE: usize = 4096;

/// Multiples, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Alignment {
    /// For the address of each piece of memory.
    address: usize,
    /// For the offset in the file, and for the length of each piece.
    length: usize,
}

impl Alignment {
    /// The values that the kernel reports (Linux 6.1 and later).
    pub(crate) fn of(direct: Option<&OwnedFd>) -> Self {
        let page = Self { address: PAGE, length: PAGE };
        let Some(direct) = direct else { return page };
        let Ok(known) = statx(direct, c"", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN) else {
            return page;
        };
        let told = StatxFlags::from_bits_retain(known.stx_mask).contains(StatxFlags::DIOALIGN);
        let address = known.stx_dio_mem_align as usize;
        let length = known.stx_dio_offset_align as usize;
        if told && address > 0 && length > 0 { Self { address, length } } else { page }
    }

    pub(crate) fn fits(&self, range: ByteRange, pieces: &[RawPiece]) -> bool {
        let is_whole = |bytes: u64| bytes.is_multiple_of(self.length as u64);
        is_whole(range.offset())
            && pieces.iter().all(|piece| {
                piece.start.addr().is_multiple_of(self.address)
                    && piece.length.is_multiple_of(self.length)
            })
    }
}
