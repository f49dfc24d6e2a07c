//! What the leader asks a backup store through a worker, and the answer. Plain data.

use crate::state::record::tasks::{Address, Location};
use spline_types::{Era, SegmentIndex, VolumeId};

/// What a worker is to do with a store. Each may be done twice.
#[derive(Clone, Debug)]
pub(crate) enum Question {
    /// Tests whether it is fit for backups, and none of these other stores.
    Test(Vec<Location>),
    /// Lists all backups.
    ListAll,
    /// Lists those of a cluster's volume.
    ListVolume(String, VolumeId),
    /// Lists the one with this id.
    Find(String),
    /// Deletes one.
    Delete(Address),
    /// Pins one for this user.
    Pin(Address, String),
    /// Does so, unless the store is read-only or full.
    PinIfWritable(Address, String),
    /// Removes such a pin.
    Unpin(Address, String),
}

/// The answer to a [`Question`].
#[derive(Debug)]
pub(crate) struct Reply {
    /// What was listed.
    pub backups: Vec<StoredBackup>,
    /// Where the pinned backup has data.
    pub segments: Vec<SegmentIndex>,
    /// What a test has noticed.
    pub warnings: Vec<String>,
    /// Why a test or a pin could write nothing; empty if it could.
    pub unwritable: String,
    /// The other store that is the same place as the tested one; empty if none is.
    pub same_as: String,
    /// A deletion has found the store full.
    pub is_full: bool,
    /// The tested store is empty.
    pub is_new: bool,
}

/// A backup as its store describes it. The fields are those of `VolumeBackup` in `tasks.proto`.
#[derive(Clone, Debug)]
pub(crate) struct StoredBackup {
    pub(crate) address: Address,
    pub(crate) volume: String,
    pub(crate) name: String,
    pub(crate) era: Era,
    pub(crate) size: u64,
    pub(crate) block_size: u32,
    pub(crate) created_ms: u64,
    pub(crate) scheduled: bool,
    pub(crate) stored_bytes: u64,
    pub(crate) own_bytes: u64,
    pub(crate) deleted: bool,
    pub(crate) pins: Vec<String>,
    pub(crate) damaged_objects: u64,
    pub(crate) unreadable: bool,
    pub(crate) archived: bool,
    pub(crate) key: Option<spline_keys::WrappedKey>,
}

impl StoredBackup {
    /// Whether all of it can be read at once, as far as is known.
    pub(crate) const fn is_sound(&self) -> bool {
        self.damaged_objects == 0 && !self.archived
    }
}
