//! The values of the rows of a tier. The order of their fields is the stored format.

use spline_files::codec::{Decoded, Malformed};
use spline_files::limits::FILE_BYTES_MAX;
use spline_files::{Ino, coded};
use std::ops::Range;

/// Most data of one object: with its checksums, less than the 16 MiB that stores must accept.
pub const OBJECT_BYTES_MAX: u64 = 15 << 20;

coded! {
    /// Where the objects of a file system lie.
    pub struct TierPlace {
        /// The name of a backup store.
        pub store: String,
        pub folder: String,
    }
}

coded! {
    /// What the rows remember of the settings, for restored metadata that lacks them.
    pub struct TierSettings {
        pub place: TierPlace,
        pub after_seconds: u64,
        pub keep_seconds: u64,
        /// Data moves to the store. Otherwise it comes back.
        pub is_on: bool,
    }
}

coded! {
    /// Changes with each rollback, restore and copy of the volume.
    #[derive(Copy, Default)]
    pub struct History {
        /// Stands for the cluster and the volume.
        pub owner: u64,
        pub generation: u64,
    }
}

coded! {
    /// An offset in a file.
    #[derive(Copy, Default, PartialOrd, Ord)]
    pub struct FilePosition {
        pub ino: Ino,
        pub offset: u64,
    }
}

coded! {
    /// The row that a file system has while it has a tier.
    pub struct TierState {
        pub settings: TierSettings,
        /// The one in which the folder was last claimed. The default: none.
        pub history: History,
        /// When the folder was last listed in that history, seconds since 1970; 0: never.
        pub listed_seconds: u64,
        /// From here on, hot data may lack the rows of its regions.
        pub unqueued: Option<FilePosition>,
        pub totals: TierTotals,
    }
}

coded! {
    /// Sums over the rows of a tier.
    #[derive(Copy, Default)]
    pub struct TierTotals {
        pub objects: u64,
        /// Of the objects that are uploaded, and what files have of those.
        pub stored_bytes: u64,
        pub live_bytes: u64,
        /// The blocks that cold extents touch, unless they are cached.
        pub cold_bytes: u64,
    }
}

coded! {
    /// Random, so that no rollback gives one out again.
    pub struct ObjectId(pub u64);
}

coded! {
    /// The parts of an object's key in its folder.
    #[derive(Copy, Default, PartialOrd, Ord)]
    pub struct ObjectName {
        /// That of its format.
        pub version: u32,
        /// As in [`History`]. The era is one of that volume.
        pub owner: u64,
        /// No snapshot of an earlier era needs it.
        pub era: u64,
        pub id: ObjectId,
    }
}

coded! {
    /// How far an object has come.
    #[derive(Copy)]
    pub enum ObjectStage {
        /// The store may lack it, so the volume must keep the data of its extents.
        Uploading = 1,
        /// It is uploaded, and may still get the extents of a compaction.
        Filling = 2,
        Complete = 3,
    }
}

coded! {
    /// A moment at which an object was dead, durably.
    #[derive(Copy)]
    pub struct Death {
        /// In any other history it counts for nothing.
        pub history: History,
        /// No snapshot of this era or a later one needs the object.
        pub era: u64,
        /// Since 1970.
        pub seconds: u64,
    }
}

coded! {
    /// An object in the store.
    #[derive(Copy)]
    pub struct Object {
        pub name: ObjectName,
        pub stage: ObjectStage,
        /// Of its data; 0 unless it is uploaded.
        pub length: u64,
        pub live_bytes: u64,
        pub death: Option<Death>,
    }
}

/// The objects that wait for some work.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ObjectClass {
    /// It is not complete.
    Open = 1,
    /// Half of it is dead, or more.
    Sparse = 2,
    /// No file has any of it, and its death is not recorded.
    Unused = 3,
    /// Its death is recorded.
    Dead = 4,
}

impl Object {
    pub(crate) fn checked(self, id: ObjectId) -> Decoded<Self> {
        let is_valid = self.name.id == id && self.length.max(self.live_bytes) <= FILE_BYTES_MAX;
        if is_valid { Ok(self) } else { Err(Malformed("object")) }
    }

    pub(crate) fn class(&self) -> Option<ObjectClass> {
        match (self.stage, self.live_bytes, self.death) {
            (ObjectStage::Uploading | ObjectStage::Filling, ..) => Some(ObjectClass::Open),
            (_, 0, None) => Some(ObjectClass::Unused),
            (_, 0, Some(_)) => Some(ObjectClass::Dead),
            (_, live_bytes, _) => (2 * live_bytes <= self.length).then_some(ObjectClass::Sparse),
        }
    }

    pub(crate) fn is_uploaded(&self) -> bool {
        self.stage != ObjectStage::Uploading
    }
}

coded! {
    /// The value of a cold extent.
    #[derive(Copy)]
    pub(crate) struct Cold {
        pub(crate) length: u64,
        pub(crate) object: ObjectId,
        pub(crate) offset: u64,
        pub(crate) is_cached: bool,
    }
}

/// Bytes of a file that lie together in an object. They begin and end at any byte.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ColdExtent {
    /// The file.
    pub ino: Ino,
    /// Its first offset.
    pub start: u64,
    /// The offset behind it.
    pub end: u64,
    /// Where it lies.
    pub object: ObjectId,
    /// The place of its first byte in the object's data.
    pub offset: u64,
    /// The file's blocks have the same bytes. Otherwise it hides what they have there.
    pub is_cached: bool,
}

impl ColdExtent {
    pub(crate) fn from_row(ino: Ino, end: u64, cold: Cold) -> Decoded<Self> {
        let Cold { length, object, offset, is_cached } = cold;
        let fits = length > 0 && offset.saturating_add(length) <= OBJECT_BYTES_MAX;
        let start = end.checked_sub(length).filter(|_| fits && end <= FILE_BYTES_MAX);
        Ok(Self { ino, start: start.ok_or(Malformed("extent"))?, end, object, offset, is_cached })
    }

    pub(crate) fn value(self) -> Cold {
        let Self { object, offset, is_cached, .. } = self;
        Cold { length: self.length(), object, offset, is_cached }
    }

    /// Its bytes.
    pub fn length(self) -> u64 {
        self.end - self.start
    }

    /// Its place in the object's data.
    pub fn in_object(self) -> Range<u64> {
        self.offset..self.offset + self.length()
    }

    /// What it has of a range of its file.
    pub fn within(self, range: Range<u64>) -> Option<Self> {
        let (start, end) = (self.start.max(range.start), self.end.min(range.end));
        let skipped = start - self.start;
        (start < end).then(|| Self { start, end, offset: self.offset + skipped, ..self })
    }

    /// Whether both have the offsets of one file at the same places of one object.
    pub(crate) fn is_in_line_with(self, other: Self) -> bool {
        (self.ino, self.object) == (other.ino, other.object)
            && self.start + other.offset == other.start + self.offset
    }
}

/// A cold extent, with what a download needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StoredExtent {
    /// What to download.
    pub extent: ColdExtent,
    /// Its object, which is uploaded.
    pub object: Object,
}
