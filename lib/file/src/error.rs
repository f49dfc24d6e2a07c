//! Why a request to a disk failed.

use rustix::io::Errno;
use spline_types::Fault;

/// A request that failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DiskError {
    /// The kernel returned an error.
    #[error("request to a file failed: what={what} error={error}")]
    Failed {
        /// What was tried.
        what: &'static str,
        /// Why not.
        error: Errno,
    },
    /// An earlier sync has failed.
    #[error(
        "a sync of this file has failed, so written data may be lost, and writes are refused; \
         stop all users of the file, check its disk, then start again"
    )]
    Damaged,
}

/// Whether an error means that the disk is full.
pub fn is_full(error: Errno) -> bool {
    matches!(error, Errno::NOSPC | Errno::DQUOT)
}

impl DiskError {
    /// Returns a function that makes an error of the failed operation `what`.
    pub(crate) fn of(what: &'static str) -> impl Fn(Errno) -> Self {
        move |error| Self::Failed { what, error }
    }

    /// The fault that the guest gets.
    pub fn fault(&self) -> Fault {
        match self {
            Self::Damaged => Fault::Internal,
            Self::Failed { error, .. } => match *error {
                error if is_full(error) => Fault::NoSpace,
                Errno::ROFS | Errno::PERM | Errno::ACCESS => Fault::ReadOnly,
                Errno::OPNOTSUPP => Fault::Unsupported,
                _ => Fault::Internal,
            },
        }
    }
}
