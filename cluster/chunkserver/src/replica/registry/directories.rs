//! The names in the data directory's `copysets`. `<id>` or `<id>.<number>` is the directory of a
//! replica. An empty file `<id>.<number>.gone` means that this replica, and every earlier one of
//! the copyset, was here and is gone.
//!
//! Called by [`super::Copysets`]. Must not know: the content of a replica's directory.
//!
//! When a replica's files are gone, so is what it has promised. So a replica that was here is never
//! created again, and its id is remembered for as long as the store exists. That takes a few bytes
//! for each copyset that has left the store.

use crate::data_dir::{QUARANTINE, STORE};
use crate::shards::shard_store;
use spline_atomic_file::sync_directory;
use spline_types::CopysetId;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::Path;

const GONE: &str = "gone";

/// The replicas that are named there.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct ReplicaDirectories {
    /// Replicas that have a directory, as copyset and number, in order.
    pub(crate) replicas: Vec<(CopysetId, u32)>,
    /// For each copyset that was here, the highest number of a replica that is gone.
    pub(crate) gone: BTreeMap<CopysetId, u32>,
}

impl ReplicaDirectories {
    /// Reads `dir`, and creates it if it does not exist.
    pub(crate) fn read(dir: &Path) -> io::Result<Self> {
        fs::create_dir_all(dir)?;
        let mut directories = Self::default();

        for entry in fs::read_dir(dir)? {
            let name = entry?.file_name();
            let parts: Vec<&str> = name.to_str().unwrap_or_default().split('.').collect();
            let numbers = match parts[..] {
                [id] => Some((id, "0")),
                [id, number] | [id, number, GONE] => Some((id, number)),
                _ => None,
            };
            let numbers =
                numbers.and_then(|(id, number)| Some((id.parse().ok()?, number.parse().ok()?)));

            match numbers {
                Some((id, number)) if parts.len() == 3 => {
                    let highest = directories.gone.entry(CopysetId::new(id)).or_insert(number);
                    *highest = number.max(*highest);
                }
                Some((id, number)) => directories.replicas.push((CopysetId::new(id), number)),
                None if name == STORE || name == shard_store::DIRECTORY => {}
                None if name.to_string_lossy().starts_with(QUARANTINE) => {}
                None => {
                    tracing::warn!(path = %dir.join(name).display(), "not a copyset, left alone")
                }
            }
        }

        directories.replicas.sort_unstable();
        Ok(directories)
    }
}

/// Returns the name of a replica's directory. Each replica has its own, so that leftovers of one
/// can not be taken for the next.
pub(crate) fn replica(id: CopysetId, number: u32) -> String {
    match number {
        0 => id.to_string(),
        number => format!("{id}.{number}"),
    }
}

/// Notes durably that a replica was here and is gone. `before` is the number noted until now.
pub(crate) fn leave_tombstone(
    dir: &Path,
    id: CopysetId,
    number: u32,
    before: Option<u32>,
) -> io::Result<()> {
    let name = |number| dir.join(format!("{id}.{number}.{GONE}"));
    File::create(name(number))?;
    if let Some(before) = before.filter(|before| *before != number) {
        fs::remove_file(name(before))?;
    }
    sync_directory(dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_was_here_is_known_for_good() {
        let dir = tempfile::tempdir().expect("tempdir");
        for name in ["7", "7.1", "12.3", "quarantine-1", "lost+found"] {
            fs::create_dir(dir.path().join(name)).expect("makes");
        }
        let id = CopysetId::new;
        leave_tombstone(dir.path(), id(7), 0, None).expect("saves");
        leave_tombstone(dir.path(), id(7), 1, Some(0)).expect("saves");
        leave_tombstone(dir.path(), id(9), 2, None).expect("saves");
        let directories = ReplicaDirectories::read(dir.path()).expect("reads");
        assert_eq!(directories.replicas, [(id(7), 0), (id(7), 1), (id(12), 3)]);
        assert_eq!(directories.gone, [(id(7), 1), (id(9), 2)].into());
        assert!(!dir.path().join("7.0.gone").exists(), "one for each copyset");
        assert_eq!((replica(id(7), 0), replica(id(7), 2)), ("7".to_owned(), "7.2".to_owned()));
    }
}
