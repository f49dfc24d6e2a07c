//! Why a call failed.

use spline_types::Fault;

/// Why a call failed. The texts are for operators.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    /// The store does not answer, or not usefully. Requests were repeated already.
    #[error("{0}")]
    Unavailable(String),
    /// Somebody must change keys, rights or the build first.
    #[error("{0}")]
    Refused(String),
    /// The store has no room for a write.
    #[error("{0}")]
    Full(String),
    /// The store, or the keys for it, allow no writes or no removals.
    #[error("{0}")]
    ReadOnly(String),
    /// An object is in an archive class. Somebody must have the store fetch it first.
    #[error("{0}")]
    Archived(String),
    /// An argument makes no sense.
    #[error("{0}")]
    Invalid(String),
    /// The backup does not exist, or was deleted.
    #[error("{0}")]
    NotFound(String),
    /// An object is missing, or is not what was written.
    #[error("{0}")]
    Damaged(String),
    /// The snapshot could not be read.
    #[error("can not read the snapshot: {0}")]
    Source(Fault),
    /// The cold data of the snapshot could not be read.
    #[error("{message}")]
    Tier {
        /// It names the tier's store.
        message: String,
        /// As [`Error::is_transient`].
        is_transient: bool,
    },
}

impl Error {
    /// Whether the same call may succeed later, without anybody's help.
    pub fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::Unavailable(_)
                | Self::Source(Fault::Unavailable(_))
                | Self::Tier { is_transient: true, .. }
        )
    }
}

/// The result of a call.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Turns damage and archive classes into `None`, for callers that can go on without the object.
pub(crate) fn if_readable<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(Error::Damaged(_) | Error::Archived(_)) => Ok(None),
        other => other.map(Some),
    }
}

/// Whether a read has shown damage. Of an archived object it shows nothing.
pub(crate) fn is_damaged<T>(result: Result<T>) -> Result<bool> {
    match result {
        Err(Error::Damaged(_)) => Ok(true),
        other => if_readable(other).map(|_| false),
    }
}
