//! What the tier of a file system needs of the cluster. Must never know what objects hold.

use futures_util::future::BoxFuture;
use spline_backup::{Error, TierFolder};
use spline_tree::{History, TierPlace, TierSettings};
use std::fmt::Debug;
use std::time::Duration;

/// The way that data takes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TierMode {
    /// To the store.
    On,
    /// Back to the volume.
    Leaving,
    /// The metadata server knows that the volume has all data.
    Off,
    /// It stays in the backup from which the volume was restored.
    InBackup,
}

/// The tier that the metadata server wants.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TierOrder {
    /// As the rows are to have them.
    pub settings: TierSettings,
    /// It is `On` if the settings are.
    pub mode: TierMode,
    /// The folder belongs to another volume, and may only be read.
    pub is_foreign: bool,
    /// Rises with each change.
    pub revision: u64,
}

/// What the metadata server wants of a file system's tier.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TierOrders {
    /// `None` if it knows of none.
    pub tier: Option<TierOrder>,
    /// Only mounts may keep the file system open.
    pub must_close_soon: bool,
}

/// What has become of a tier.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TierEvent {
    /// The volume has a tier that the orders lack.
    Found {
        /// They are on only if the volume has not been rolled back since.
        settings: TierSettings,
        /// Another volume has uploaded its objects.
        is_foreign: bool,
    },
    /// At this revision, the volume durably has all data.
    Fetched(u64),
    /// And no object is left that it may delete.
    Emptied(u64),
}

/// The snapshots of the volume at one moment.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SnapshotEras {
    /// Rising.
    pub snapshots: Vec<u64>,
    /// Each snapshot from this era on has all that was durable before the question.
    pub next: u64,
    /// If it is not the server's, the volume has gone back to an older state.
    pub generation: u64,
    /// The time lies between this and the next, seconds since 1970.
    pub earliest_seconds: u64,
    /// See above.
    pub latest_seconds: u64,
}

/// A call fails with [`Error::Unavailable`] while no metadata server answers.
pub trait TierLink: Debug + Send + Sync + 'static {
    /// The last that were heard.
    fn orders(&self) -> TierOrders;

    /// Whether the folder of the order has all objects of this one, as after a restore.
    fn is_former_folder(&self, _folder: &str) -> bool {
        false
    }

    /// That of the volume.
    fn history(&self) -> History;

    /// No later change belongs to an earlier era.
    fn era(&self) -> u64;

    /// Opens a folder, and checks that this host sees the cluster's store there.
    fn open(&self, place: TierPlace) -> BoxFuture<'_, Result<TierFolder, Error>>;

    /// Asks the metadata server.
    fn snapshots(&self, place: TierPlace) -> BoxFuture<'_, Result<SnapshotEras, Error>>;

    /// Tells it. The orders follow a moment later.
    fn tell(&self, event: TierEvent) -> BoxFuture<'_, Result<(), Error>>;
}

/// What a file system reports of its tier.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TierStatus {
    /// `None` until the rows have the tier.
    pub usage: Option<spline_files::TierUsage>,
    /// What is wrong, with the name of the store.
    pub obstacle: Option<String>,
    /// A closed file system should be opened again by then.
    pub next_work: Duration,
    /// That of the order which all this is about.
    pub revision: u64,
}
