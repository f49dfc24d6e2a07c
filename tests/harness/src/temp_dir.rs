//! Temporary directories for the processes under test.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use tempfile::TempDir;

/// Makes a directory in which only its owner may write, also under a umask of 002. A gateway
/// refuses to upgrade to a binary below a directory in which a group may write.
///
/// # Errors
/// Those of the file system.
pub fn tempdir() -> std::io::Result<TempDir> {
    tempfile::Builder::new().prefix("spline-").permissions(Permissions::from_mode(0o755)).tempdir()
}
