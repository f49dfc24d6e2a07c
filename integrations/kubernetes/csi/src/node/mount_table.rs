//! The kernel's table of mounts. Reading it makes no call to a file system, which may hang.

use crate::status::internal;
use std::path::PathBuf;
use tonic::Status;

/// The backslash comes last, or it would make new escapes.
const ESCAPES: [(&str, &str); 4] =
    [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")];

/// One mount.
pub(super) struct Entry {
    pub(super) path: PathBuf,
    /// The part of the file system that is mounted.
    pub(super) root: String,
    pub(super) kind: String,
    pub(super) source: String,
    pub(super) is_read_only: bool,
    /// Of all mounts of the file system.
    pub(super) is_file_system_read_only: bool,
}

/// The oldest first.
pub(super) fn read() -> Result<Vec<Entry>, Status> {
    let table = std::fs::read("/proc/self/mountinfo").map_err(internal)?;
    Ok(String::from_utf8_lossy(&table).lines().filter_map(parse).collect())
}

/// Reads `id parent major:minor root path options … - type source options`.
pub(super) fn parse(line: &str) -> Option<Entry> {
    let fields: Vec<&str> = line.split(' ').collect();
    let [_, _, _, root, path, options, .., "-", kind, source, shared_options] = fields[..] else {
        return None;
    };

    let is_read_only = |options: &str| options.split(',').any(|option| option == "ro");
    let path = ESCAPES.iter().fold(path.to_owned(), |path, (from, to)| path.replace(from, to));
    Some(Entry {
        path: path.into(),
        root: root.to_owned(),
        kind: kind.to_owned(),
        source: source.to_owned(),
        is_read_only: is_read_only(options),
        is_file_system_read_only: is_read_only(shared_options),
    })
}
