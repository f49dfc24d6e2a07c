//! Why the fast path leaves a read to the general path.

/// A reason. None of them is an error.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Decline {
    /// The read is too long, or its connection has too many under way.
    Limit,
    /// The general path will refuse it, or wait for a lease or a log entry first.
    NotReady,
    /// Its blocks are not one run on the disk: there are holes, or they lie apart.
    Scattered,
    /// A block is in the write buffer.
    Buffered,
    /// The checksums, or the file of the slab, must be fetched first.
    NotLoaded,
    /// The blocks of a snapshot are worth caching.
    Cached,
    /// A check after the read has failed.
    AfterRead,
}

impl Decline {
    /// All of them, each at the index of its number.
    pub const ALL: [Self; 7] = [
        Self::Limit,
        Self::NotReady,
        Self::Scattered,
        Self::Buffered,
        Self::NotLoaded,
        Self::Cached,
        Self::AfterRead,
    ];

    /// Its label in the metrics.
    pub const fn label(self) -> &'static str {
        match self {
            Self::Limit => "limit",
            Self::NotReady => "not_ready",
            Self::Scattered => "scattered",
            Self::Buffered => "buffered",
            Self::NotLoaded => "not_loaded",
            Self::Cached => "cached",
            Self::AfterRead => "after_read",
        }
    }
}
