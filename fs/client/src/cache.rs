//! Attributes under a lease, and what is known of directories. All of it may be lost at any time.
//! Pure.

use crate::new_directories::NewDirectories;
use spline_files::{Answer, Attributes, Ino, Link};
use spline_process::clock::Moment;
use std::collections::HashMap;
use std::time::Duration;

/// Most inodes in the table. A full table is emptied.
const INODES_MAX: usize = 100_000;

/// How long the leases of an answer count, from its request. A tenth is left for clocks that differ
/// in speed, and for the kernel's ticks.
pub(crate) fn lease_of(answer: &Answer) -> Duration {
    Duration::from_millis(answer.lease_milliseconds.into()) / 10 * 9
}

#[derive(Clone, Copy)]
pub(crate) struct Leased {
    pub(crate) attributes: Attributes,
    pub(crate) until: Moment,
    /// As its answer has said, which may be about its quota.
    pub(crate) is_space_low: bool,
}

#[derive(Default)]
pub(crate) struct Cache {
    leased: HashMap<Ino, Leased>,
    pub(crate) new_directories: NewDirectories,
}

impl Cache {
    pub(crate) fn get(&self, ino: Ino, now: Moment) -> Option<&Leased> {
        self.leased.get(&ino).filter(|leased| now < leased.until)
    }

    /// Whether a name is known not to exist.
    pub(crate) fn lacks(&self, link: &Link, now: Moment) -> bool {
        self.get(link.directory, now).is_some() && self.new_directories.lacks(link)
    }

    pub(crate) fn insert(&mut self, leased: Leased, now: Moment) {
        // Without a lease, this mount was told of no change.
        if self.get(leased.attributes.ino, now).is_none() {
            self.new_directories.forget(leased.attributes.ino);
        }
        if self.leased.len() >= INODES_MAX {
            self.leased.clear();
        }
        self.leased.insert(leased.attributes.ino, leased);
    }

    pub(crate) fn remove(&mut self, ino: Ino) {
        self.leased.remove(&ino);
    }

    /// For a new connection. A server that has died may have made a name without sending its
    /// invalidation.
    pub(crate) fn distrust_names(&mut self) {
        self.new_directories = NewDirectories::default();
    }
}
