//! Checks that link counts agree with names, and that the root leads to every directory.

use super::report::CheckReport;
use crate::values::Inode;
use spline_files::Ino;
use std::collections::{BTreeMap, BTreeSet};

const WORD_BITS: u64 = u64::BITS as u64;

/// A count for each inode. The usual count, 1, takes one bit.
#[derive(Default)]
struct Tally {
    words: BTreeMap<u64, u64>,
    beyond_one: BTreeMap<Ino, u64>,
}

impl Tally {
    fn add(&mut self, ino: Ino, count: u64) {
        let total = self.get(ino) + count;
        *self.words.entry(ino.0 / WORD_BITS).or_default() |= 1 << (ino.0 % WORD_BITS);
        if total > 1 {
            self.beyond_one.insert(ino, total);
        }
    }

    fn get(&self, ino: Ino) -> u64 {
        let word = self.words.get(&(ino.0 / WORD_BITS)).unwrap_or(&0);
        self.beyond_one.get(&ino).copied().unwrap_or(word >> (ino.0 % WORD_BITS) & 1)
    }

    fn inodes(&self) -> impl Iterator<Item = Ino> {
        self.words.iter().flat_map(|(index, word)| {
            let bits = (0..WORD_BITS).filter(move |bit| word >> bit & 1 == 1);
            bits.map(move |bit| Ino(index * WORD_BITS + bit))
        })
    }
}

#[derive(Default)]
pub(super) struct Links {
    expected: Tally,
    names: Tally,
    parents: BTreeMap<Ino, Ino>,
    has_root: bool,
}

impl Links {
    pub(super) fn add_inode(&mut self, inode: &Inode) {
        match inode.ino {
            _ if inode.links == 0 => {}
            Ino::ROOT => self.has_root = inode.is_directory() && inode.parent == Ino::ROOT,
            ino if inode.is_directory() => {
                self.expected.add(ino, 1);
                self.parents.insert(ino, inode.parent);
            }
            ino => self.expected.add(ino, inode.links.into()),
        }
    }

    pub(super) fn add_name(&mut self, ino: Ino) {
        self.names.add(ino, 1);
    }

    pub(super) fn finish(mut self, report: &mut CheckReport) {
        if !self.has_root {
            report.add("the root directory is missing");
        }
        for ino in self.expected.inodes() {
            let (expected, names) = (self.expected.get(ino), self.names.get(ino));
            if names != expected {
                report.add(format_args!("inode {}: has {names} names, not {expected}", ino.0));
            }
        }

        // Each directory has its one name in its parent, so only a loop can hide it from the root.
        while let Some((first, mut ino)) = self.parents.pop_first() {
            let mut path = BTreeSet::from([first]);
            while let Some(parent) = self.parents.remove(&ino) {
                path.insert(ino);
                ino = parent;
            }
            if path.contains(&ino) {
                report.add(format_args!("inode {}: is its own ancestor", ino.0));
            }
        }
    }
}
