//! The hidden `.snapshots` in each directory, which shows that directory as of each snapshot. Must
//! never know the metadata servers.
//!
//! The [`numbers`] of its inodes say what they are, so nothing is stored. Their [`queries`] pass
//! the queue of their mount, and then go to the [`snapshot_thread`] of one of the [`open_trees`].
//! The [`list`] has the names of the snapshots, and the [`ancestors`] decide who may enter.

mod ancestors;
mod list;
mod numbers;
mod open_trees;
mod queries;
pub(super) mod snapshot_thread;

pub use open_trees::OpenTrees;
pub(super) use queries::{Queries, is_about_snapshots};

use super::FileSystem;
use futures_util::future::BoxFuture;
use list::List;
use snapshot_thread::Finding;
use spline_files::{Errno, Ino};
use spline_types::lock::Mutex;
use spline_types::{Era, VolumeId};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

/// Memory for what one file system remembers of its directories in snapshots.
const CACHE_BYTES_MAX: usize = 8 << 20;

/// What `.snapshots` needs of the cluster.
pub trait SnapshotLink: Send + Sync + 'static {
    /// The names of the volume's snapshots, without the hidden ones. `None` if nobody can tell now.
    fn list(&self) -> BoxFuture<'_, Option<BTreeMap<Era, String>>>;

    /// Starts the file system of a snapshot. Fails with `Stale` if the snapshot was deleted, with
    /// `Again` if a later attempt may succeed, and otherwise with `Io`.
    fn open(&self, era: Era) -> BoxFuture<'_, Result<FileSystem, Errno>>;
}

/// The way from a file system to its snapshots.
pub struct SnapshotDirectories {
    volume: VolumeId,
    link: Arc<dyn SnapshotLink>,
    trees: Arc<OpenTrees>,
    list: List,
    tops: Mutex<TopCache>,
}

impl SnapshotDirectories {
    /// All file systems of a server share the `trees`.
    pub fn new(volume: VolumeId, link: Arc<dyn SnapshotLink>, trees: Arc<OpenTrees>) -> Arc<Self> {
        Arc::new(Self { volume, link, trees, list: List::default(), tops: Mutex::default() })
    }
}

impl fmt::Debug for SnapshotDirectories {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SnapshotDirectories")
    }
}

/// The directories that are the entries of a `.snapshots`, so that `ls -l` opens each snapshot only
/// once. They never change. A full cache is emptied.
#[derive(Default)]
struct TopCache {
    /// `None` if the snapshot lacks the directory.
    all: BTreeMap<(Era, Ino), Option<Arc<Finding>>>,
    bytes: usize,
}

impl TopCache {
    fn insert(&mut self, era: Era, directory: Ino, top: Option<Arc<Finding>>) {
        if self.bytes >= CACHE_BYTES_MAX {
            *self = Self::default();
        }
        self.bytes += size_of::<Finding>() + top.as_ref().map_or(0, |it| it.ancestors.bytes());
        self.all.insert((era, directory), top);
    }
}
