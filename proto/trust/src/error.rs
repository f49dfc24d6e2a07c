//! Errors of keys, certificates and their files. Why a connection is refused is a
//! [`Refusal`](crate::Refusal).

use std::io;
use std::path::{Path, PathBuf};

/// Why a key, a certificate or a policy could not be made, read or kept. Never contains a secret.
#[derive(Debug, thiserror::Error)]
pub enum TrustError {
    /// A text is not what it should be.
    #[error("{0}")]
    Invalid(String),
    /// The system refused to read or write a file.
    #[error("can not use {}: {error}", path.display())]
    File {
        /// The file or directory.
        path: PathBuf,
        /// What the system said.
        error: io::Error,
    },
    /// The cryptographic library or the system failed.
    #[error("can not {0}")]
    Failed(String),
}

impl TrustError {
    pub(crate) fn file(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |error| Self::File { path: path.to_owned(), error }
    }

    /// Adds the file in which this was found, and what to do about it.
    pub(crate) fn found_in(self, path: &Path, remedy: &str) -> Self {
        Self::Invalid(format!("can not use {}: {self}; {remedy}", path.display()))
    }

    pub(crate) fn is_denied(&self) -> bool {
        matches!(self, Self::File { error, .. } if error.kind() == io::ErrorKind::PermissionDenied)
    }
}

impl From<rcgen::Error> for TrustError {
    fn from(error: rcgen::Error) -> Self {
        Self::Failed(format!("make a key or certificate: {error}"))
    }
}
