//! What a process tells the metadata server to be admitted, and the refusals that it may get.

use crate::data_dir::DataDir;
use crate::data_dir::OLD_COPY;
use spline_atomic_file::sync_directory;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::Path;

/// The file of a chunkserver that a salvage has banned.
pub(super) const BANNED: &str = "banned";

/// A process, and how far the log of its directory has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Process {
    /// Random.
    pub id: u64,
    /// The sequence of the log when the process started.
    pub found_sequence: u64,
    /// The sequence now.
    pub sequence: u64,
}

/// What a process tells before it starts its replicas.
pub(crate) struct Announcement<'a> {
    pub data: &'a DataDir,
    pub address: SocketAddr,
    pub process: Process,
    pub is_old_copy: bool,
    pub accepts_old_copy: bool,
}

/// Why a process must not run its replicas, each with the metadata server's words.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum Refusal {
    /// That may change.
    #[error("{0}")]
    Wait(String),
    /// Its directory is an old copy, and its copysets have no quorum without it.
    #[error("{0}")]
    OldCopy(String),
    /// Its directory is an old copy, and the other replicas can fill a new one.
    #[error("{0}")]
    Refill(String),
    /// A salvage has banned it.
    #[error("{0}")]
    Banned(String),
}

impl Refusal {
    /// Makes later starts in `dir` wait for a metadata server, or fail. Blocks.
    pub(crate) fn record(&self, dir: &Path) -> io::Result<()> {
        let (name, why) = match self {
            Self::Wait(_) => return Ok(()),
            Self::OldCopy(why) | Self::Refill(why) => (OLD_COPY, why),
            Self::Banned(why) => (BANNED, why),
        };
        if !dir.join(name).exists() {
            fs::write(dir.join(name), why)?;
            sync_directory(dir)?;
        }
        Ok(())
    }
}
