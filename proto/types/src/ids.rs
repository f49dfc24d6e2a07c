//! Identifiers. Each is a distinct type, so that a volume id can not be passed for a copyset id.

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
        pub struct $name($inner);

        impl $name {
            /// Wraps a raw number.
            pub const fn new(raw: $inner) -> Self {
                Self(raw)
            }

            /// The raw number, for encoders and displays.
            pub const fn get(self) -> $inner {
                self.0
            }

            /// The id after this one; `None` past the last.
            pub const fn next(self) -> Option<Self> {
                match self.0.checked_add(1) {
                    Some(raw) => Some(Self(raw)),
                    None => None,
                }
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

id! {
    /// A volume. Never reused: a volume created under the name of a deleted one gets a new id.
    /// Its upper bits name its [tenant](Self::tenant).
    VolumeId(u64)
}
id! {
    /// One decision of the metadata leader that a file server is to serve a file system.
    AssignmentId(u64)
}
id! {
    /// A pool. Never reused. The default is the pool `default`.
    PoolId(u32)
}
id! {
    /// A raft group that holds the replicas of chunks.
    CopysetId(u32)
}
id! {
    /// One formatted data directory. A directory that lost its content gets a new id: the promises
    /// that a replica made under the old id are lost with the data, so it must not vote under that
    /// id (`acked_is_durable`).
    ChunkserverId(u32)
}
/// One replica of a copyset: its chunkserver, and its number among the copyset's replicas. Numbers
/// are never reused, so a replica that was removed and added again is not mistaken for the one that
/// voted earlier. The first replicas of a copyset have number 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct ReplicaId(u64);

impl ReplicaId {
    /// Replica `number` of the copyset, on `chunkserver`.
    pub const fn new(chunkserver: ChunkserverId, number: u32) -> Self {
        Self((number as u64) << 32 | chunkserver.get() as u64)
    }

    /// From its raw number.
    pub const fn from_raw(raw: u64) -> Self {
        Self(raw)
    }

    /// The raw number, for encoders.
    pub const fn get(self) -> u64 {
        self.0
    }

    /// The chunkserver that holds the replica.
    pub const fn chunkserver(self) -> ChunkserverId {
        ChunkserverId::new(self.0 as u32)
    }

    /// Its number among the copyset's replicas.
    pub const fn number(self) -> u32 {
        (self.0 >> 32) as u32
    }
}

impl std::fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.number() {
            0 => self.chunkserver().fmt(f),
            number => write!(f, "{}.{number}", self.chunkserver()),
        }
    }
}

id! {
    /// Position of a chunk in its volume, counted in chunks from 0.
    ChunkIndex(u32)
}
id! {
    /// Position of a segment in its volume, counted in segments from 0.
    SegmentIndex(u32)
}
id! {
    /// Number of a volume's session. The newer session wins (`one_writer`). 0 means that there was
    /// none yet.
    Epoch(u64)
}
id! {
    /// Number of an attempt within a session, from 1. Each attempt gets a new number, also if it
    /// repeats an earlier one (`no_late_duplicate`).
    Seq(u64)
}
id! {
    /// Number that nebd gives to a request. Unique within a nebd process. Its upper 16 bits number
    /// the client, so that the gateway can share a volume's limits among clients; they are 0 if
    /// there is only one.
    RequestId(u64)
}

impl RequestId {
    const CLIENT_SHIFT: u32 = 48;

    /// A client's request. Only the lower 48 bits of `number` are used.
    pub const fn of_client(client: u16, number: u64) -> Self {
        Self((client as u64) << Self::CLIENT_SHIFT | number & ((1 << Self::CLIENT_SHIFT) - 1))
    }

    /// The number of the client.
    pub const fn client(self) -> u16 {
        (self.0 >> Self::CLIENT_SHIFT) as u16
    }
}

id! {
    /// The time between two snapshots of a volume. Snapshot 7 is the content at the end of era 7. 0
    /// lies before all content.
    Era(u64)
}

impl Era {
    /// The era of a volume that was never cut.
    pub const FIRST: Self = Self(1);
}

impl PoolId {
    /// The pool that every cluster has.
    pub const DEFAULT: Self = Self(0);
}

impl CopysetId {
    /// Not a raft group: its members are the workers, and each of them serves reads of backups.
    pub const WORKERS: Self = Self(u32::MAX);
}
