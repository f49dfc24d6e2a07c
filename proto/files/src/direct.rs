//! What the direct path needs: where the data of files lies, and where a mount may put new data.
//! An address is valid only under the epoch that came with it (`reuse_after_fence`).

use crate::coded;
use crate::inode::Ino;

coded! {
    /// Bytes of the volume.
    #[derive(Copy)]
    pub struct Span {
        pub address: u64,
        pub length: u64,
    }
}

impl Span {
    /// The bytes from `address` to `end`, which must not be less.
    pub fn between(address: u64, end: u64) -> Self {
        Self { address, length: end - address }
    }

    /// The address behind it.
    pub fn end(self) -> u64 {
        self.address.saturating_add(self.length)
    }
}

coded! {
    /// Bytes of a file that lie together.
    #[derive(Copy)]
    pub struct FileExtent {
        pub offset: u64,
        pub span: Span,
    }
}

coded! {
    /// Where one version of a file has its bytes from `start` to `end`.
    #[derive(Default)]
    pub struct ExtentList {
        pub epoch: u64,
        pub version: u64,
        pub size: u64,
        pub start: u64,
        pub end: u64,
        /// In order. All other bytes are zeros.
        pub extents: Vec<FileExtent>,
    }
}

coded! {
    /// Free space that is reserved for one connection. Each of its blocks is written once.
    #[derive(Copy)]
    pub struct SpaceGrant {
        pub epoch: u64,
        pub era: u64,
        pub span: Span,
    }
}

coded! {
    /// Where a copyset has logged a direct write. The server keeps it as evidence for a salvage.
    #[derive(Copy)]
    pub struct Receipt {
        pub term: u64,
        pub node: u64,
        pub index: u64,
        /// The index up to which all voters had synced the log.
        pub synced: u64,
    }
}

coded! {
    /// A write whose data is durable already, in whole blocks of a grant.
    pub struct Map {
        pub ino: Ino,
        pub offset: u64,
        pub clears_setuid: bool,
        pub span: Span,
        /// One for each chunk of the span.
        pub receipts: Vec<Receipt>,
    }
}
