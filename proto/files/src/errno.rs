//! Why a call fails. The tags below 128 are Linux's numbers on x86-64 and Arm.

use crate::codec::Codec;
use crate::coded;

coded! {
    /// The closed list of errors that programs get.
    #[derive(Copy)]
    pub enum Errno {
        NotPermitted = 1,
        NotFound = 2,
        Interrupted = 4,
        Io = 5,
        /// There is no data or hole behind an offset.
        PastEnd = 6,
        ValueTooLong = 7,
        BadHandle = 9,
        /// Another owner has the lock.
        Again = 11,
        AccessDenied = 13,
        Exists = 17,
        /// A name would move into or out of a quota.
        CrossesQuota = 18,
        NotDirectory = 20,
        IsDirectory = 21,
        Invalid = 22,
        TooManyHandles = 23,
        FileTooLarge = 27,
        NoSpace = 28,
        ReadOnly = 30,
        TooManyLinks = 31,
        Range = 34,
        NameTooLong = 36,
        TooManyLocks = 37,
        NotEmpty = 39,
        Loop = 40,
        NoXattr = 61,
        Unsupported = 95,
        /// The inode is gone. Linux then looks its path up again, once.
        Stale = 116,
        QuotaExceeded = 122,
        /// Programs get `ENOSPC`, as from ext4, but free space would not help.
        TooManyXattrs = 1000,
    }
}

impl Errno {
    /// The number for the kernel.
    pub fn number(self) -> i32 {
        let shown = if self == Self::TooManyXattrs { Self::NoSpace } else { self };
        shown.to_bytes()[0].into()
    }
}
