//! Which volumes the data pod keeps mapped. Other devices of the node may belong to a gateway
//! outside of Kubernetes.
//!
//! Versions: 1: an empty file for each volume, `mapped/VOLUME` or `migratable/VOLUME`. They need no
//! sync, because no device outlives a reboot.

use crate::names;
use spline_types::VolumeName;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

#[derive(Clone, Debug)]
pub(crate) struct Records(PathBuf);

impl Records {
    pub(crate) fn new(runtime_dir: &Path) -> Self {
        Self(runtime_dir.to_owned())
    }

    /// Each volume, and whether it is mapped for a migration.
    pub(crate) fn all(&self) -> BTreeMap<VolumeName, bool> {
        let of_kind = |migrate| {
            let files = std::fs::read_dir(self.dir(migrate)).into_iter().flatten().flatten();
            files.filter_map(move |it| Some((names::of_file(it.file_name().to_str()?)?, migrate)))
        };
        of_kind(false).chain(of_kind(true)).collect()
    }

    /// `None` if the volume has no record.
    pub(super) fn migrates(&self, volume: &VolumeName) -> Option<bool> {
        [false, true].into_iter().find(|it| self.dir(*it).join(names::file(volume)).exists())
    }

    pub(super) fn add(&self, volume: &VolumeName, migrate: bool) -> io::Result<()> {
        self.remove(volume)?;
        std::fs::create_dir_all(self.dir(migrate))?;
        std::fs::write(self.dir(migrate).join(names::file(volume)), "")
    }

    pub(super) fn remove(&self, volume: &VolumeName) -> io::Result<()> {
        [false, true].into_iter().try_for_each(|migrate| {
            match std::fs::remove_file(self.dir(migrate).join(names::file(volume))) {
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
                removed => removed,
            }
        })
    }

    fn dir(&self, migrate: bool) -> PathBuf {
        self.0.join(if migrate { "migratable" } else { "mapped" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The next release's data pod must find the devices of this one's.
    #[test]
    fn the_files_of_version_1() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let (records, volume) = (Records::new(dir.path()), "k8s/a".parse().expect("a name"));

        for (migrate, file) in [(false, "mapped/k8s+a"), (true, "migratable/k8s+a")] {
            records.add(&volume, migrate).expect("adds");
            assert!(dir.path().join(file).exists());
            assert_eq!(records.migrates(&volume), Some(migrate));
            assert_eq!(records.all(), [(volume.clone(), migrate)].into());
        }
        records.remove(&volume).expect("removes");
        assert!(records.all().is_empty());
    }
}
