//! The hidden `.snapshots` in each directory, which shows that directory as of each snapshot. Must
//! never know the metadata servers.
//!
//! The [`numbers`] of its inodes say what they are, so nothing is stored. Their [`queries`] pass
//! the queue of their mount, and become [`questions`] to the thread of one of the [`open_trees`].
//! The [`list`] has the names of the snapshots, and the [`ancestors`] decide who may enter.

mod ancestors;
mod list;
mod numbers;
mod open_trees;
mod queries;
pub(super) mod questions;

pub use open_trees::OpenTrees;
pub(super) use queries::{Queries, is_about_snapshots};

use super::FileSystem;
use futures_util::future::BoxFuture;
use list::List;
use questions::Finding;
use spline_files::{Change, Errno, Ino, Link, Name};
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

fn is_reserved(name: &Name) -> bool {
    name.bytes() == Name::SNAPSHOTS
}

/// Nothing changes in a snapshot, so each lock there is granted and none is kept. The mount replays
/// what has succeeded, so a change without effect takes the lock's place.
pub(super) fn waive_lock(change: &mut Change) {
    if let Change::Lock { ino, .. } = *change
        && ino.is_of_snapshots()
    {
        *change = Change::DropLocks { ino, owners: Vec::new() };
    }
}

/// The error for a change that the tree has refused. The tree knows nothing of `.snapshots`.
pub(super) fn refusal(change: &Change, errno: Errno) -> Errno {
    let is_inside = |link: &Link| link.directory.is_of_snapshots();
    let is_removed =
        |link: &Link| is_inside(link) || (errno == Errno::NotFound && is_reserved(&link.name));
    let is_read_only = match change {
        Change::Create(create) => is_inside(&create.link),
        Change::Link { ino, link } => ino.is_of_snapshots() || is_inside(link),
        Change::Unlink(link) | Change::RemoveDirectory(link) => is_removed(link),
        Change::Rename { from, to, .. } => is_removed(from) || is_inside(to),
        Change::Write(write) => write.ino.is_of_snapshots(),
        Change::Fallocate(fallocate) => fallocate.ino.is_of_snapshots(),
        Change::Map(map) => map.ino.is_of_snapshots(),
        Change::CreateUnnamed { directory: ino, .. }
        | Change::SetAttributes { ino, .. }
        | Change::SetXattr { ino, .. }
        | Change::RemoveXattr { ino, .. } => ino.is_of_snapshots(),
        Change::Lock { .. } | Change::DropLocks { .. } => false,
    };
    if is_read_only { Errno::ReadOnly } else { errno }
}
