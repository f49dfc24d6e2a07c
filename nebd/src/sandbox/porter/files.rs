//! The files that a nebd has made at its start, and the only ones that its porter removes or
//! renames.
//!
//! Used by the porter's [`event_loop`](super::event_loop). nebds share a user and a directory, and
//! Landlock gives such rights for whole directories only.

use crate::sandbox::confinement::Reach;
use rustix::fs::{Mode, OFlags, fstat, lstat, open};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

/// The files.
#[derive(Debug)]
pub(super) struct Files {
    /// Each is kept open, so that no later file gets its inode's number.
    own: Vec<(PathBuf, OwnedFd)>,
    renamed: Option<(PathBuf, PathBuf)>,
}

impl Files {
    /// Notes which files the paths lead to now.
    pub(super) fn note(reach: &Reach) -> io::Result<Self> {
        let removed = reach.removed.iter().map(|path| (path, path));
        let renamed = reach.renamed.iter().flat_map(|(from, to)| [(from, from), (to, from)]);
        let own = removed.chain(renamed).map(|(name, now)| {
            Ok((name.clone(), open(now, OFlags::PATH | OFlags::NOFOLLOW, Mode::empty())?))
        });
        Ok(Self { own: own.collect::<io::Result<_>>()?, renamed: reach.renamed.clone() })
    }

    /// Whether nebd has made a file of this name.
    pub(super) fn names(&self, path: &Path) -> bool {
        self.own.iter().any(|(name, _)| name == path)
    }

    pub(super) fn remove(&self, path: &Path) -> io::Result<()> {
        self.check(path)?;
        std::fs::remove_file(path)
    }

    /// Gives the pid file its name.
    pub(super) fn publish(&self) -> io::Result<()> {
        let (from, to) = self.renamed.as_ref().ok_or(ErrorKind::NotFound)?;
        self.check(from)?;
        std::fs::rename(from, to)
    }

    fn check(&self, path: &Path) -> io::Result<()> {
        let (_, file) =
            self.own.iter().find(|(name, _)| name == path).ok_or(ErrorKind::NotFound)?;
        let (ours, found) = (fstat(file)?, lstat(path)?);
        if (ours.st_dev, ours.st_ino) == (found.st_dev, found.st_ino) {
            Ok(())
        } else {
            Err(io::Error::other("another process has replaced the file"))
        }
    }
}
