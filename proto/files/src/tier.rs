//! What operators see of a file system's tier, and their walks through a tree of files.

use crate::coded;
use crate::inode::Ino;
use crate::quota::DirectoryPath;

coded! {
    /// Where the data of a tiered file system lies.
    #[derive(Copy, Default)]
    pub struct TierUsage {
        /// The blocks of files in the volume.
        pub hot_bytes: u64,
        /// The blocks that the data would take which is only in the store.
        pub cold_bytes: u64,
        /// The data of all objects.
        pub stored_bytes: u64,
        /// The part of it that no file has any more.
        pub dead_bytes: u64,
        pub objects: u64,
        /// The size of a volume that holds everything.
        pub needed_bytes: u64,
    }
}

coded! {
    /// What a walk does with each file.
    #[derive(Copy)]
    pub enum WalkAction {
        Measure = 1,
        /// Copies its cold data to the volume.
        Warm = 2,
        /// Reads all its data, in the volume and in the store.
        Verify = 3,
    }
}

coded! {
    /// A directory with the position of its last name, or a file with its next offset.
    #[derive(Copy)]
    pub struct WalkLevel {
        pub ino: Ino,
        pub at: u64,
    }
}

coded! {
    /// One step of a walk. The server keeps nothing in between, so a failover does not end it.
    pub struct Walk {
        pub action: WalkAction,
        pub path: DirectoryPath,
        /// From the step before; empty at first.
        pub cursor: Vec<WalkLevel>,
    }
}

coded! {
    /// What one step has done.
    #[derive(Default)]
    pub struct WalkStep {
        /// Empty at the end.
        pub cursor: Vec<WalkLevel>,
        /// Counted only by a measurement.
        pub files: u64,
        pub bytes: u64,
        /// The part of them that was only in the store.
        pub cold_bytes: u64,
        pub unreadable: Vec<UnreadableFile>,
    }
}

coded! {
    /// A file with damaged or archived data.
    pub struct UnreadableFile {
        pub path: String,
        pub reason: String,
    }
}

coded! {
    /// Why a walk can not go on.
    pub enum WalkError {
        NotFound = 1,
        /// The volume has no room for the data.
        NoSpace = 2,
        Failed { reason: String } = 3,
    }
}
