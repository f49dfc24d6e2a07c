//! Why an operation ends without effects.

use crate::rows::RowError;
use spline_files::Errno;
use spline_files::codec::Malformed;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// Why an operation fails. Its transaction must be discarded.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
pub enum Error {
    /// An ordinary answer, for the program that made the call.
    #[error("the file system refuses the operation: {0:?}")]
    Refused(Errno),
    /// The file system can not be used.
    #[error(transparent)]
    Rows(#[from] RowError),
}

impl From<Errno> for Error {
    fn from(errno: Errno) -> Self {
        Self::Refused(errno)
    }
}

impl From<Malformed> for Error {
    fn from(malformed: Malformed) -> Self {
        Self::Rows(malformed.into())
    }
}

pub(crate) fn ensure(holds: bool, otherwise: impl Into<Error>) -> Result<()> {
    if holds { Ok(()) } else { Err(otherwise.into()) }
}
