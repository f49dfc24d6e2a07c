//! The directories that this mount has made, and the names that it has put there. While no other
//! mount changes such a directory, all other names are missing, so a create needs no lookup. Pure.
//!
//! Owned by the cache, which forgets a directory when its lease is interrupted.

use spline_files::{Ino, Link, Name};
use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};

/// Most directories and names together. Beyond that all are forgotten.
const ITEMS_MAX: usize = 200_000;

#[derive(Default)]
pub(crate) struct NewDirectories {
    directories: HashSet<Ino>,
    /// Hashes of the names that may exist, so that long names cost no memory.
    names: HashSet<u64>,
    hasher: RandomState,
}

impl NewDirectories {
    pub(crate) fn add_empty(&mut self, directory: Ino) {
        self.make_room();
        self.directories.insert(directory);
    }

    /// Must come before the change that may make the name.
    pub(crate) fn add_name(&mut self, link: &Link) {
        self.make_room();
        if self.directories.contains(&link.directory) {
            self.names.insert(self.hasher.hash_one(link));
        }
    }

    pub(crate) fn forget(&mut self, directory: Ino) {
        self.directories.remove(&directory);
    }

    pub(crate) fn lacks(&self, link: &Link) -> bool {
        self.directories.contains(&link.directory)
            && link.name.bytes() != Name::SNAPSHOTS
            && !self.names.contains(&self.hasher.hash_one(link))
    }

    fn make_room(&mut self) {
        if self.directories.len() + self.names.len() >= ITEMS_MAX {
            *self = Self::default();
        }
    }
}
