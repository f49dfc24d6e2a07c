//! The store: the chunks of a data directory, thin in steps of 64 KiB.
//!
//! Called by the state machine and the copysets. Must never know: the log, the network, who asks.
//!
//! Modules in the order in which a write passes them: [`chunk_store`] (the chunks of one copyset) → [`chunk`] (its
//! [`map`] says which slot has each part, its [`history`] for which snapshots) → [`slabs`] (which slots are free) → [`slab`] (the format of a file) →
//! [`block_io`]. [`waits`] logs when work waits because the machine lacks something. [`threads`] keeps the runtime
//! responsive while some of its threads wait for the disk.
//!
//! Invariants: `bounded` (checksums in memory), `replicas_identical`.

pub mod block_io;
pub mod checksum;
pub mod chunk;
pub mod chunk_store;
pub mod history;
pub mod map;
pub mod slab;
pub mod slabs;
pub mod threads;
pub mod waits;

pub use chunk::{Chunk, Merge};
pub use chunk_store::{ChunkStore, Maps, Unsynced};
pub use history::MapId;
pub use slabs::{Reservation, Slabs};

use prometheus_client::metrics::counter::Counter;
use spline_process::shortage::Shortage;
use spline_types::ClusterLevel;
use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use waits::Waits;

/// The least number of chunks whose checksums are kept in memory.
const LIMIT_MIN: usize = 8;
/// Files that are kept open in reserve, for work that can not be refused. Only few replicas wait at a time.
const KEPT_FILES: usize = 8;

/// Whether an operation may wait for the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Patience {
    /// Called on a thread of the runtime. If the operation had to wait for the disk, it fails with `WouldBlock`
    /// and changes nothing.
    Inline,
    /// Called on a thread that may block.
    Blocking,
}

/// Why the store could not do something.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The operation would have to wait for the disk. Try again with [`Patience::Blocking`].
    #[error("would have to wait for the disk")]
    WouldBlock,
    /// The machine lacks something, which may be temporary. Nothing was changed.
    #[error("too little {0} left, {remedy}", remedy = .0.remedy())]
    Short(Shortage),
    /// The data does not match its checksum.
    #[error("block does not match its checksum: chunk={chunk} block={block}")]
    Corrupt {
        /// The chunk's map that has the block.
        chunk: MapId,
        /// The block.
        block: u32,
    },
    /// The disk failed.
    #[error("disk failed: {0}")]
    Io(io::Error),
}

impl From<io::Error> for StoreError {
    fn from(error: io::Error) -> Self {
        match Shortage::of(&error).filter(|shortage| shortage.may_pass()) {
            Some(shortage) => Self::Short(shortage),
            None => Self::Io(error),
        }
    }
}

impl From<StoreError> for io::Error {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Io(error) => error,
            StoreError::Short(shortage) => shortage.into(),
            error => Self::other(error),
        }
    }
}

/// State that the copysets of one data directory share.
pub struct Disk {
    /// Where the chunks lie.
    pub slabs: Arc<Slabs>,
    /// Counts blocks that did not match their checksum.
    pub damaged: Counter,
    /// Counts maps that were kept for snapshots.
    pub kept_maps: Counter,
    /// Counts kept maps that were dropped, because their snapshots are dead.
    pub dropped_maps: Counter,
    /// The cluster's level, which decides in which versions files are written.
    pub level: ClusterLevel,
    /// Chunks with checksums in memory.
    cached: Mutex<Vec<Arc<Chunk>>>,
    /// How many of them there may be.
    limit: usize,
    tick: AtomicU64,
    /// Closed when a replica can not open a file that it needs.
    kept_files: Mutex<Vec<File>>,
    /// Number of checkpoints that are being made.
    checkpoints: AtomicUsize,
    /// Work that waits because the machine lacks something.
    pub waits: Waits,
}

/// Held while a checkpoint is made.
pub struct Checkpointing(Arc<Disk>);

impl Drop for Checkpointing {
    fn drop(&mut self) {
        self.0.checkpoints.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A chunk that is looked at without counting as used. Unless somebody else uses it, its checksums leave memory when this is dropped.
pub struct Visit(Arc<Chunk>);

impl std::ops::Deref for Visit {
    type Target = Chunk;

    fn deref(&self) -> &Chunk {
        &self.0
    }
}

impl Drop for Visit {
    fn drop(&mut self) {
        if !self.is_cached.load(Ordering::Acquire) {
            shed(self);
        }
    }
}

fn shed(chunk: &Chunk) {
    if let Err(error) = chunk.shed() {
        // The checksums stay in memory. A checkpoint will write them, or fail.
        tracing::warn!(chunk = %chunk.id(), %error, "could not write checksums");
    }
}

impl Disk {
    /// Makes a disk that keeps the checksums of `limit` chunks in memory.
    pub fn new(slabs: Arc<Slabs>, limit: usize, damaged: Counter, level: ClusterLevel) -> Arc<Self> {
        let disk = Arc::new(Self {
            slabs,
            damaged,
            kept_maps: Counter::default(),
            dropped_maps: Counter::default(),
            level,
            cached: Mutex::default(),
            limit: limit.max(LIMIT_MIN),
            tick: AtomicU64::default(),
            kept_files: Mutex::default(),
            checkpoints: AtomicUsize::default(),
            waits: Waits::default(),
        });
        disk.keep_files();
        disk
    }

    /// Returns how many chunks have checksums in memory.
    pub fn cached_chunks(&self) -> usize {
        self.cached.lock().expect("no panic under the lock").len()
    }

    /// Notes that a checkpoint begins. It ends when the result is dropped.
    pub fn checkpointing(self: &Arc<Self>) -> Checkpointing {
        self.checkpoints.fetch_add(1, Ordering::Relaxed);
        Checkpointing(Arc::clone(self))
    }

    /// Whether a checkpoint is being made and does not wait for disk space. It will then shorten the log,
    /// however long it takes.
    pub fn shortens_log(&self) -> bool {
        let waits_for_room = Shortage::ALL.into_iter().any(|what| what.is_room() && self.waits.any(what));
        self.checkpoints.load(Ordering::Relaxed) > 0 && !waits_for_room
    }

    /// Notes that a chunk is being used. If too many have checksums in memory, those that were not used for longest lose
    /// them.
    fn note_use(&self, chunk: &Arc<Chunk>) {
        chunk.touch(self.tick.fetch_add(1, Ordering::Relaxed));
        if chunk.is_cached.load(Ordering::Relaxed) || chunk.is_cached.swap(true, Ordering::AcqRel) {
            return;
        }
        let mut cached = self.cached.lock().expect("no panic under the lock");
        cached.push(Arc::clone(chunk));
        if cached.len() <= self.limit {
            return;
        }
        cached.sort_by_cached_key(|chunk| chunk.used.load(Ordering::Relaxed));
        let oldest: Vec<_> = cached.drain(..self.limit / 8 + 1).collect();
        drop(cached);
        for chunk in oldest {
            chunk.is_cached.store(false, Ordering::Release);
            shed(&chunk);
        }
    }

    /// Opens reserve files for replicas that will need one.
    pub fn keep_files(&self) {
        let mut kept = self.kept_files.lock().expect("no panic under the lock");
        while kept.len() < KEPT_FILES
            && let Ok(file) = File::open("/dev/null")
        {
            kept.push(file);
        }
    }

    /// Makes room for the files that a replica waits for. Blocks.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn make_way(&self) -> io::Result<()> {
        self.kept_files.lock().expect("no panic under the lock").clear();
        self.slabs.close_some()
    }
}
