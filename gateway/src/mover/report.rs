//! What an operator sees of a move.

use crate::engine::OpenError;
use crate::session::repeater::CopyError;
use spline_link::Identity;
use spline_types::{Fault, VolumeName};
use std::time::Duration;

/// One move.
#[derive(Clone, Debug)]
pub(crate) struct Report {
    pub(crate) source: VolumeName,
    pub(crate) destination: VolumeName,
    /// Set if the volume keeps its name.
    pub(crate) order: Option<Order>,
    pub(crate) state: State,
    /// Why the move of this source before it has stopped; empty if there was none.
    pub(crate) last_stop: String,
    /// Most bytes that are copied in a second; 0: no limit.
    pub(crate) rate: u64,
    pub(crate) size_bytes: u64,
    /// With holes.
    pub(crate) done_bytes: u64,
    /// Without them.
    pub(crate) copied_bytes: u64,
}

/// What the metadata server knows a move by that it has ordered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Order {
    /// The id of the new copy.
    pub(crate) copy: u64,
    pub(crate) attempt: u32,
    pub(crate) source: Identity,
    /// The source is plain and its tenant has a key, so no new export may use it.
    pub(crate) awaits_encryption: bool,
}

#[derive(Clone, Debug)]
pub(crate) enum State {
    Preparing,
    Copying,
    Switching,
    Done { pause: Duration },
    Stopped(Stop),
}

/// Why a move has not reached its end.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Stop {
    #[error("it was cancelled")]
    Cancelled,
    /// It may succeed if it is started again.
    #[error("{0}")]
    Interrupted(String),
    #[error("{0}")]
    Failed(String),
    /// A failure after which the unfinished copy is wiped.
    #[error("{0}")]
    NoSpace(String),
}

impl Report {
    pub(crate) const fn new(source: VolumeName, destination: VolumeName, rate: u64) -> Self {
        let state = State::Preparing;
        Self {
            source,
            destination,
            order: None,
            state,
            last_stop: String::new(),
            rate,
            size_bytes: 0,
            done_bytes: 0,
            copied_bytes: 0,
        }
    }
}

impl State {
    pub(crate) const fn has_ended(&self) -> bool {
        matches!(self, Self::Done { .. } | Self::Stopped(_))
    }

    pub(crate) const fn name(&self) -> &'static str {
        match self {
            Self::Preparing => "preparing",
            Self::Copying => "copying",
            Self::Switching => "switching",
            Self::Done { .. } => "done",
            Self::Stopped(Stop::Cancelled) => "cancelled",
            Self::Stopped(Stop::Interrupted(_)) => "interrupted",
            Self::Stopped(Stop::Failed(_) | Stop::NoSpace(_)) => "failed",
        }
    }
}

impl Stop {
    pub(super) fn no_space_at_destination() -> Self {
        Self::NoSpace("the destination has no space left for a copy".to_owned())
    }
}

impl From<OpenError> for Stop {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::Unavailable(_) | OpenError::Moved(..) => {
                Self::Interrupted(error.to_string())
            }
            _ => Self::Failed(error.to_string()),
        }
    }
}

impl From<CopyError> for Stop {
    fn from(error: CopyError) -> Self {
        match error {
            // An upgrade fences too. The next attempt finds out who has the volume.
            CopyError::Bypassed
            | CopyError::Source(Fault::Fenced)
            | CopyError::Destination(Fault::Fenced) => Self::Interrupted(error.to_string()),
            CopyError::Source(Fault::NoSpace) => {
                Self::NoSpace("the source has no space left for its guest".to_owned())
            }
            CopyError::Destination(Fault::NoSpace) => Self::no_space_at_destination(),
            _ => Self::Failed(error.to_string()),
        }
    }
}
