//! Where large files have their bytes. An entry counts only while the file's attributes are leased
//! and have its version. Pure.

use crate::chunkservers::DirectRead;
use spline_files::{Attributes, ExtentList, Ino};
use std::collections::{BTreeMap, HashMap};

/// Most extents and lists together: some MiB. A full cache is emptied.
const ITEMS_MAX: usize = 200_000;

#[derive(Default)]
pub(crate) struct ExtentCache {
    /// The lists of each file, by their starts. They may overlap.
    files: HashMap<Ino, BTreeMap<u64, ExtentList>>,
    /// With those that were replaced.
    items: usize,
}

impl ExtentCache {
    pub(crate) fn insert(&mut self, ino: Ino, list: ExtentList) {
        if self.items >= ITEMS_MAX {
            *self = Self::default();
        }
        self.items += 1 + list.extents.len();

        let lists = self.files.entry(ino).or_default();
        let is_older = |old: &ExtentList| (old.epoch, old.version) != (list.epoch, list.version);
        if lists.values().next().is_some_and(is_older) {
            lists.clear();
        }
        lists.insert(list.start, list);
    }

    pub(crate) fn plan(&self, file: &Attributes, offset: u64, length: u32) -> Option<DirectRead> {
        let (_, list) = self.files.get(&file.ino)?.range(..=offset).next_back()?;
        DirectRead::of(list, offset, length).filter(|_| list.version == file.version)
    }
}
