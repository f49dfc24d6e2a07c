//! The dirty log: marks the pages of the guest that were written, for a migration that copies its
//! memory meanwhile (vhost-user specification, "Migration").
//!
//! Made by nebd, marked through `GuestMemory`. Must not know: which code writes, and why.

use super::mapping::{MapError, Mapping};
use std::os::fd::BorrowedFd;

/// Bytes for each bit of the log (VHOST_LOG_PAGE).
pub(crate) const LOG_PAGE_BYTES: u64 = 4096;
/// Guest memory for each byte of the log, bytes.
const BYTES_PER_BYTE: u64 = 8 * LOG_PAGE_BYTES;

/// One bit for each page from guest address 0 on, shared with the front-end.
#[derive(Debug)]
pub struct DirtyLog {
    bits: Mapping,
}

impl DirtyLog {
    /// Maps the log: `length` bytes from `offset` of the front-end's file.
    ///
    /// # Errors
    /// Those of [`Mapping::shared`].
    pub fn map(fd: BorrowedFd<'_>, offset: u64, length: u64) -> Result<Self, MapError> {
        Ok(Self { bits: Mapping::shared(fd, offset, length)? })
    }

    /// Whether every page below `guest_address` has a bit.
    pub fn covers(&self, guest_address: u64) -> bool {
        guest_address.div_ceil(BYTES_PER_BYTE) <= self.bits.length()
    }

    /// Marks the pages of a range. Pages without a bit are ignored.
    pub fn mark(&self, guest_address: u64, length: u64) {
        if length == 0 {
            return;
        }
        let last_bit = (self.bits.length() * 8).saturating_sub(1);
        let first = guest_address / LOG_PAGE_BYTES;
        let last = (guest_address.saturating_add(length - 1) / LOG_PAGE_BYTES).min(last_bit);
        let mut page = first;
        while page <= last {
            let until = last.min(page | 7);
            // Bits from `page` to `until`, both within one byte.
            let bits = (0xff_u8 << (page % 8)) & (0xff_u8 >> (7 - until % 8));
            self.bits.set_bits(page / 8, bits);
            page = until + 1;
        }
    }
}
