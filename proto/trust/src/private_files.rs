//! Small private files that are replaced as a whole. Blocks. Must not know what they hold.

use crate::TrustError;
use spline_atomic_file::{Mode, Options, Owner, links, replace_durably};
use std::fs::File;
use std::io;
use std::os::unix::fs::{OpenOptionsExt, fchown};
use std::path::Path;

/// The mode of a file that only its owner may read.
pub(crate) const PRIVATE: u32 = 0o600;

/// The text of a file; `None` if there is none.
pub(crate) fn read(path: &Path) -> Result<Option<String>, TrustError> {
    match links::read(path) {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(TrustError::file(path)(error)),
    }
}

/// Reads and decodes a file. `remedy` says what to do if it is damaged.
pub(crate) fn load<T>(
    path: &Path,
    decode: impl FnOnce(&str) -> Result<T, TrustError>,
    remedy: &str,
) -> Result<Option<T>, TrustError> {
    read(path)?.map(|text| decode(&text).map_err(|error| error.found_in(path, remedy))).transpose()
}

/// After a crash the file has its old content or the new one. Its mode is 0600.
pub(crate) fn replace(path: &Path, bytes: &[u8], owner: Option<Owner>) -> Result<(), TrustError> {
    replace_with_mode(path, bytes, owner, PRIVATE)
}

/// Creates a file that does not exist, not even as a link.
pub(crate) fn create(path: &Path, owner: Option<Owner>, mode: u32) -> io::Result<File> {
    let file = File::options().write(true).create_new(true).mode(mode).open(links::pin(path)?)?;
    if let Some(owner) = owner {
        fchown(&file, Some(owner.uid), Some(owner.gid))?;
    }
    Ok(file)
}

pub(crate) fn replace_with_mode(
    path: &Path,
    bytes: &[u8],
    owner: Option<Owner>,
    mode: u32,
) -> Result<(), TrustError> {
    // Writers may overlap, as two gateways do in an upgrade.
    let draft =
        path.with_added_extension(format!("{}.new", rustix::thread::gettid().as_raw_nonzero()));
    let options = Options { mode: Mode::Masked(mode), owner, temporary: Some(&draft) };
    replace_durably(path, bytes, options).map_err(TrustError::file(path))
}

/// The directory that holds `path`.
pub(crate) fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
