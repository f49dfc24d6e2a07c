//! How a file system lies in its volume. Must never know mounts, or what rows mean.
//!
//! Chunk 0 has the [`superblock`] and the [`journal`]. A change goes to the [`store`], whose
//! batches are committed to the journal. A checkpoint moves their rows to the [`database`], whose
//! [`pages`] lie in areas that the tree hands out. The [`pool_room`] says how much may be accepted.

mod database;
mod dirty_data;
mod journal;
mod pages;
mod pool_room;
mod record;
mod scratch;
mod spans;
mod store;
mod superblock;
mod volume_io;

pub(crate) use scratch::ScratchVolume;
pub(crate) use spans::joined;
pub(crate) use store::{BatchNumber, Store};
pub(crate) use volume_io::VolumeIo;

use crate::volume::Volume;
use database::Database;
use journal::{Journal, Position};
use pages::{Pages, Writes};
use spline_files::Origin;
use spline_files::codec::Malformed;
use spline_tree::{CheckReport, NoRows, RowError, Tree};
use spline_types::Fault;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::SystemTime;
use superblock::Superblock;

/// Why a file system can not be read or written.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
pub enum StorageError {
    /// A request to the volume has failed.
    #[error("the volume has failed: {}: fault={}", .0.remedy(), .0.name())]
    Volume(#[from] Fault),
    /// Neither superblock is valid.
    #[error("the volume has no file system of Spline; if it had, restore a snapshot or a backup")]
    NoSuperblock,
    /// Restored metadata has forgotten a resize.
    #[error("the volume is smaller than its file system; run `spline volume resize NAME {0}`")]
    TooSmall(u64),
    /// A newer build has written it.
    #[error("the file system has a newer format, upgrade this host: version={0}")]
    Version(u32),
    /// Its rows can not be used.
    #[error(transparent)]
    Rows(#[from] RowError),
    /// Any other failure of its database.
    #[error("the file system's database has failed: {0}")]
    Database(String),
}

impl StorageError {
    /// Whether the volume's content is at fault. Reads wait for an unavailable cluster.
    pub(crate) fn is_damage(&self) -> bool {
        match self {
            Self::NoSuperblock | Self::Rows(_) | Self::Database(_) => true,
            Self::Volume(fault) => *fault == Fault::Corrupt,
            Self::TooSmall(_) | Self::Version(_) => false,
        }
    }
}

impl From<Malformed> for StorageError {
    fn from(error: Malformed) -> Self {
        Self::Rows(error.into())
    }
}

impl From<spline_tree::Error> for StorageError {
    fn from(error: spline_tree::Error) -> Self {
        match error {
            spline_tree::Error::Rows(error) => error.into(),
            refusal => Self::Database(refusal.to_string()),
        }
    }
}

/// Whether the volume has a superblock.
///
/// # Errors
/// If it can not be read, or has a newer format.
pub async fn is_formatted(volume: Arc<dyn Volume>) -> Result<bool, StorageError> {
    Ok(Superblock::read(&VolumeIo::new(volume)).await?.is_some())
}

/// Makes an empty file system. The superblock comes last, so an interrupted call may be repeated.
///
/// # Errors
/// If the volume fails, or refuses a write: no mount has been answered yet.
pub async fn format(volume: Arc<dyn Volume>, origin: Origin) -> Result<(), StorageError> {
    let io = VolumeIo::new(volume).without_reserve();
    let (_end, refused) = (io.end_on_drop(), io.clone().refused());
    let written = blocking(move || {
        let mut tree = Tree::new(&NoRows);
        tree.format(io.size(), origin, SystemTime::now().into())?;
        let areas = tree.areas()?;

        let pages = Pages::new(io, Superblock::new(rand::random()), Writes::StayInMemory);
        let database = Database::open(pages.clone())?;
        database.checkpoint(&tree.finish()?.rows, Position::default(), Vec::new())?;
        pages.offer(areas);
        Ok(pages.flush()?)
    });

    tokio::select! {
        biased;
        written = written => written,
        fault = refused => Err(fault.into()),
    }
}

/// Checks `tree_is_whole`, and writes nothing. Counts what it has read in `progress`.
///
/// # Errors
/// If the file system can not be read.
pub async fn check(
    volume: Arc<dyn Volume>,
    progress: Arc<AtomicU64>,
) -> Result<CheckReport, StorageError> {
    let io = VolumeIo::new(volume);
    let _end = io.end_on_drop();
    let store = load(io, Writes::StayInMemory).await?;
    blocking(move || {
        let mut report = spline_tree::check(store.rows(), &progress)?;

        let mut owned = Tree::new(store.rows()).areas().unwrap_or_default();
        owned.sort_unstable();
        let mapped = store.database().mapped_areas();
        if let Some(area) = mapped.iter().find(|area| owned.binary_search(area).is_err()) {
            report.problem_count += 1;
            report.problems.push(format!("the database uses space of files: address={area}"));
        }
        Ok(report)
    })
    .await
}

/// Opens the last checkpoint, and replays the journal into memory.
pub(crate) async fn open(io: VolumeIo) -> Result<Store, StorageError> {
    let store = load(io, Writes::ReachTheVolume).await?;
    let size = Tree::new(store.rows()).usage()?.total_bytes;
    if size > store.io().size() { Err(StorageError::TooSmall(size)) } else { Ok(store) }
}

async fn load(io: VolumeIo, writes: Writes) -> Result<Store, StorageError> {
    let superblock = Superblock::read(&io).await?.ok_or(StorageError::NoSuperblock)?;
    let salt = superblock.salt;
    let pages = Pages::new(io.clone(), superblock, writes);
    let (database, checkpoint) = blocking(move || {
        let database = Database::open(pages)?;
        database.last_checkpoint().map(|checkpoint| (database, checkpoint))
    })
    .await?;

    let mut journal = Journal::new(salt, checkpoint.position);
    let changes = journal.replay(&io).await?;
    Ok(Store::new(io, database, checkpoint, journal, changes))
}

/// Runs code that waits for pages on a thread of its own.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
) -> Result<T, StorageError> {
    let ended = tokio::task::spawn_blocking(work).await;
    ended.map_err(|error| StorageError::Database(error.to_string()))?
}
