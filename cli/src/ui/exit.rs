//! Exit statuses that tell scripts why a command was refused.
//!
//! Used by the commands on snapshots, clones, tasks and backups, and by `spline export`. The others
//! exit with 1 for every refusal, on which scripts rely. Pure.

use tonic::{Code, Status};

/// The end of a command's help.
pub const HELP: &str = "Exit status:\n  \
                        0  it is as asked, perhaps since before\n  \
                        1  failure\n  \
                        2  wrong usage\n  \
                        3  it exists, but differs\n  \
                        4  not found\n  \
                        5  in use";

/// A refusal with an exit status of its own.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Refused {
    /// The name belongs to something other than what was asked for.
    #[error("{0}")]
    Differs(String),
    /// Something that the command needs does not exist.
    #[error("{0}")]
    NotFound(String),
    /// Somebody else uses it.
    #[error("{0}")]
    InUse(String),
}

impl Refused {
    /// The refusal that a server's answer stands for, if any.
    pub fn by(status: &Status) -> Option<Self> {
        let message = status.message().to_owned();
        match status.code() {
            _ if status.metadata().contains_key(spline_rpc::fault::IN_USE) => {
                Some(Self::InUse(message))
            }
            Code::AlreadyExists => Some(Self::Differs(message)),
            Code::NotFound => Some(Self::NotFound(message)),
            _ => None,
        }
    }

    /// The exit status.
    pub const fn status(&self) -> u8 {
        match self {
            Self::Differs(_) => 3,
            Self::NotFound(_) => 4,
            Self::InUse(_) => 5,
        }
    }
}

/// Turns "not found" into `None`.
///
/// # Errors
/// All others.
pub fn if_found<T>(result: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.downcast_ref(), Some(Refused::NotFound(_))) => Ok(None),
        result => result.map(Some),
    }
}
