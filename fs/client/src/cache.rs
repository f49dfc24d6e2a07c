//! Attributes under a lease, and which version of a file the kernel has pages of. All of it may be
//! lost at any time. Pure.

use crate::new_directories::NewDirectories;
use spline_files::{Attributes, Ino, Link, Time};
use spline_process::clock::Moment;
use std::collections::HashMap;

/// Most inodes in each table. A full table is emptied.
const INODES_MAX: usize = 100_000;

#[derive(Clone, Copy)]
pub(crate) struct Leased {
    pub(crate) attributes: Attributes,
    pub(crate) until: Moment,
    /// As its answer has said, which may be about its quota.
    pub(crate) is_space_low: bool,
}

/// The last that was seen of a file that has been opened.
struct Content {
    version: u64,
    mtime: Time,
    /// All changes since the last open have passed through this kernel's pages.
    has_valid_pages: bool,
}

#[derive(Default)]
pub(crate) struct Cache {
    leased: HashMap<Ino, Leased>,
    contents: HashMap<Ino, Content>,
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

    /// Returns whether the kernel may keep its pages. If not, it drops them.
    pub(crate) fn open(&mut self, &Attributes { ino, version, mtime, .. }: &Attributes) -> bool {
        if self.contents.len() >= INODES_MAX {
            self.contents.clear();
        }
        let old = self.contents.insert(ino, Content { version, mtime, has_valid_pages: true });
        old.is_some_and(|old| old.has_valid_pages && old.version == version)
    }

    /// Takes note of attributes. `is_own` if they follow a change that the kernel's pages have too.
    /// Returns whether the kernel would miss new content, because the mtime has been set back.
    pub(crate) fn observe(&mut self, attributes: &Attributes, is_own: bool) -> bool {
        let Some(content) = self.contents.get_mut(&attributes.ino) else { return false };
        let is_foreign = attributes.version > content.version + u64::from(is_own);
        let is_hidden = is_foreign && attributes.mtime == content.mtime;

        content.has_valid_pages &= !is_foreign;
        (content.version, content.mtime) = (attributes.version, attributes.mtime);
        is_hidden
    }

    pub(crate) fn has_valid_pages(&self, ino: Ino) -> bool {
        self.contents.get(&ino).is_some_and(|content| content.has_valid_pages)
    }

    /// For a new connection. A server that has died may have overwritten data without raising the
    /// file's version, or have made a name without sending its invalidation.
    pub(crate) fn distrust_contents(&mut self) {
        self.new_directories = NewDirectories::default();
        self.contents.values_mut().for_each(|content| content.has_valid_pages = false);
    }

    pub(crate) fn distrust_pages(&mut self, ino: Ino) {
        self.contents.remove(&ino);
    }
}
