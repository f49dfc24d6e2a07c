//! Why an upgrade failed, each in one line.

use crate::upgrade::channel::ChannelError;
use spline_types::VolumeName;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

/// Why an upgrade failed. Except after `Broken`, the old process keeps serving. If the upgrade
/// failed in preparation, sessions of the cluster must be reopened first. Until a metadata server
/// has done that, new links and unallocated segments wait.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UpgradeError {
    /// Only one upgrade can run at a time.
    #[error("another upgrade is running")]
    Busy,
    /// The last upgrade failed, and its sessions are not reopened yet.
    #[error(
        "sessions are not reopened yet after the last upgrade failed, wait until the metadata \
         server answers"
    )]
    Reopening,
    /// The binary must not be run.
    #[error("{0}")]
    Binary(String),
    /// The new process could not be started.
    #[error("new process can not be started: binary={} error={error}", .binary.display())]
    Start { binary: PathBuf, error: std::io::Error },
    /// The upgrade failed before the commit.
    #[error("{why}: phase={phase} binary={} {said}", .binary.display())]
    Failed {
        phase: Phase,
        why: Why,
        binary: PathBuf,
        /// The new process's exit status and last log lines.
        said: String,
    },
    /// The upgrade failed after the commit: neither process can serve.
    #[error("upgrade failed after the commit, the gateway must be started again: {why} {said}")]
    Broken { why: String, said: String },
}

/// The phase in which an upgrade failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Phase {
    Proof,
    Preparation,
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Proof => "proof",
            Self::Preparation => "preparation",
        })
    }
}

/// What went wrong.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Why {
    #[error("new process ended before its message {0:?}")]
    Ended(&'static str),
    #[error("new process was not ready in time: limit={0:?}")]
    Slow(Duration),
    #[error(
        "a volume is still being opened or closed: volume={0}; check its disk or the cluster, \
         then try again"
    )]
    Held(VolumeName),
    /// The reason given by the new process, or found by this one.
    #[error("new process can not take over: {0}")]
    Unfit(String),
    #[error("new process violated the protocol: {0}")]
    Channel(#[from] ChannelError),
    #[error("a session can not be passed on: {0}")]
    Ours(String),
    #[error("this gateway was told to stop")]
    Stopped,
}
