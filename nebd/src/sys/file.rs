//! Opens files in a directory that others may write.

use spline_atomic_file::links;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

/// Opens a file, unless its name leads to another one. Root starts nebds too, and the directory
/// belongs to nebd's user.
pub(crate) fn open_plain(options: &mut OpenOptions, path: &Path) -> io::Result<File> {
    let strange =
        || io::Error::other(format!("{} is a link or no regular file, remove it", path.display()));
    let opened = options.custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(links::pin(path)?);
    let file = opened.map_err(|error| {
        if error.raw_os_error() == Some(libc::ELOOP) { strange() } else { error }
    })?;
    let found = file.metadata()?;
    if found.is_file() && found.nlink() <= 1 { Ok(file) } else { Err(strange()) }
}
