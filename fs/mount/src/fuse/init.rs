//! `INIT`, the first request. It comes once, so no later build can change what is agreed here.

use super::fields::Fields;
use super::opcode;
use super::reply::{message, put_u32s};
use anyhow::{anyhow, ensure};
use bytes::BufMut;
use spline_files::limits::IO_BYTES_MAX;

const MAJOR: u32 = 7;
/// That of Linux 6.1. Later kernels offer what they add by flags.
const MINOR: u32 = 37;

const ASYNC_READ: u64 = 1 << 0;
const POSIX_LOCKS: u64 = 1 << 1;
const EXPORT_SUPPORT: u64 = 1 << 4;
const BIG_WRITES: u64 = 1 << 5;
const DONT_MASK: u64 = 1 << 6;
const FLOCK_LOCKS: u64 = 1 << 10;
const AUTO_INVAL_DATA: u64 = 1 << 12;
const DO_READDIRPLUS: u64 = 1 << 13;
const ASYNC_DIO: u64 = 1 << 15;
const PARALLEL_DIROPS: u64 = 1 << 18;
const POSIX_ACL: u64 = 1 << 20;
const MAX_PAGES: u64 = 1 << 22;
const CACHE_SYMLINKS: u64 = 1 << 23;
const HANDLE_KILLPRIV_V2: u64 = 1 << 28;
const SETXATTR_EXT: u64 = 1 << 29;
const INIT_EXT: u64 = 1 << 30;
/// From Linux 6.6. Without it, a file that was opened for appending has no shared mappings.
const DIRECT_IO_ALLOW_MMAP: u64 = 1 << 36;
/// From Linux 6.12. Only a call that makes an inode then names its user.
const ALLOW_IDMAP: u64 = 1 << 40;

const REQUIRED: u64 = (ASYNC_READ | ASYNC_DIO | BIG_WRITES | MAX_PAGES)
    | (POSIX_LOCKS | FLOCK_LOCKS)
    | (DONT_MASK | POSIX_ACL | HANDLE_KILLPRIV_V2 | SETXATTR_EXT)
    | (AUTO_INVAL_DATA | CACHE_SYMLINKS | DO_READDIRPLUS | PARALLEL_DIROPS)
    | (EXPORT_SUPPORT | INIT_EXT);

/// Most background calls under way. Nearly all reads through the page cache count, so a hot read
/// waits if cold ones take all places. With more, reads of 256 KiB could fill the client's window,
/// and then every call waits.
const BACKGROUND_MAX: u16 = 120;
/// With so many of them the kernel reads ahead only for a process that waits.
const CONGESTED: u16 = 48;
const TIME_STEP_NANOSECONDS: u32 = 1;

/// What a mount agrees with the kernel.
#[derive(Clone, Copy, Debug)]
pub struct Init {
    /// The features.
    pub flags: u64,
    id: u64,
    read_ahead_bytes: u32,
}

impl Init {
    /// Chooses from the kernel's offer.
    ///
    /// # Errors
    /// If the request is not `INIT`, or the kernel is too old.
    pub fn decode(request: &[u8]) -> anyhow::Result<Self> {
        let mut fields = Fields(request);
        let short = |_| anyhow!("the kernel's first request is too short: bytes={}", request.len());
        let header = fields.header().map_err(short)?;
        ensure!(header.opcode == opcode::INIT, "FUSE began without INIT: opcode={}", header.opcode);

        let [major, minor, read_ahead_bytes, low] = fields.u32s().map_err(short)?;
        let [high] = fields.u32s().unwrap_or_default();
        let offered = u64::from(high) << u32::BITS | u64::from(low);
        ensure!(
            major == MAJOR && offered & REQUIRED == REQUIRED,
            "this kernel's FUSE is too old, use Linux 6.1 or later: version={major}.{minor}"
        );

        let flags = REQUIRED | offered & (DIRECT_IO_ALLOW_MMAP | ALLOW_IDMAP);
        Ok(Self { flags, id: header.id, read_ahead_bytes })
    }

    /// Leaves locks to the kernel, and so to this host.
    #[must_use]
    pub const fn with_local_locks(self) -> Self {
        Self { flags: self.flags & !(POSIX_LOCKS | FLOCK_LOCKS), ..self }
    }

    /// The reply.
    pub fn encode(self, buffer: &mut [u8], page_bytes: usize) -> &[u8] {
        message(buffer, self.id, 0, |out| {
            put_u32s(out, [MAJOR, MINOR, self.read_ahead_bytes, self.flags as u32]);
            out.put_u16_ne(BACKGROUND_MAX);
            out.put_u16_ne(CONGESTED);
            put_u32s(out, [IO_BYTES_MAX as u32, TIME_STEP_NANOSECONDS]);
            out.put_u16_ne((IO_BYTES_MAX / page_bytes) as u16);
            out.put_u16_ne(0);
            put_u32s(out, [(self.flags >> u32::BITS) as u32, 0, 0, 0, 0, 0, 0, 0]);
        })
    }
}
