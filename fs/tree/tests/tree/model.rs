//! Names and data in plain collections, to compare the tree with.

use crate::calls::*;
use crate::fixture::*;
use bytes::Bytes;
use spline_files::Errno::*;
use spline_files::*;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
struct Node {
    is_directory: bool,
    is_unnamed: bool,
    has_quota: bool,
    /// A further name may have tied it to another quota.
    was_linked: bool,
    names: BTreeMap<Bytes, Ino>,
    data: Vec<u8>,
    version: u64,
}

pub(crate) struct Model {
    nodes: BTreeMap<Ino, Node>,
    next: u64,
}

fn ensure(holds: bool, errno: Errno) -> Result<(), Errno> {
    if holds { Ok(()) } else { Err(errno) }
}

impl Model {
    pub(crate) fn new() -> Self {
        Self { nodes: [(ROOT, Node { is_directory: true, ..Node::default() })].into(), next: FIRST }
    }

    pub(crate) fn change(&mut self, change: &Change) -> Result<(), Errno> {
        match change {
            Change::Create(Create { link, mode, .. }) => {
                ensure(self.find(link)?.is_none(), Exists)?;
                self.set(link, Some(Ino(self.next)))?;
                let is_directory = mode.is(FileType::Directory);
                self.nodes.insert(Ino(self.next), Node { is_directory, ..Node::default() });
                self.next += 1;
            }
            Change::Link { ino, link } => {
                let node = self.nodes.get(ino).ok_or(Stale)?;
                ensure(self.find(link)?.is_none(), Exists)?;
                ensure(!node.is_directory, NotPermitted)?;
                ensure(self.is_linked(*ino) || node.is_unnamed, NotFound)?;
                self.set(link, Some(*ino))?;
                let node = self.nodes.get_mut(ino).unwrap();
                (node.was_linked, node.is_unnamed) = (!node.is_unnamed, false);
            }
            Change::CreateUnnamed { directory, .. } => {
                self.find(&link(*directory, "a"))?;
                ensure(self.is_linked(*directory), NotFound)?;
                self.nodes.insert(Ino(self.next), Node { is_unnamed: true, ..Node::default() });
                self.next += 1;
            }
            Change::Unlink(link) | Change::RemoveDirectory(link) => {
                let ino = self.find(link)?.ok_or(NotFound)?;
                self.ensure_removable(ino, matches!(change, Change::RemoveDirectory(_)))?;
                self.set(link, None)?;
            }
            Change::Rename { from, to, mode } => self.rename(from, to, *mode)?,
            Change::SetAttributes { ino, changes } => {
                let (data, size) = (self.modify(*ino)?, changes.size.unwrap() as usize);
                data.truncate(size);
                grow(data, size);
            }
            Change::Write(write) => {
                let data = self.modify(write.ino)?;
                let at = write.offset.map_or(data.len(), |at| at as usize);
                grow(data, at + write.data.len());
                data[at..][..write.data.len()].copy_from_slice(&write.data);
            }
            Change::Fallocate(call) => {
                let (data, end) = (self.modify(call.ino)?, (call.offset + call.length) as usize);
                grow(data, if call.keeps_size { 0 } else { end });
                let end = end.min(data.len());
                if call.punches {
                    data[end.min(call.offset as usize)..end].fill(0);
                }
            }
            other => panic!("the model lacks {other:?}"),
        }
        Ok(())
    }

    /// Gives a directory a quota, or takes that away.
    pub(crate) fn set_quota(&mut self, path: &str, has_quota: bool) -> Result<(), Errno> {
        let mut top = ROOT;
        for name in path.split('/') {
            top = self.find(&link(top, name))?.ok_or(NotFound)?;
            ensure(self.nodes[&top].is_directory, NotDirectory)?;
        }
        ensure(self.quota_around(top).is_none_or(|around| around == top), CrossesQuota)?;
        let has_inner = self.below(top).iter().any(|ino| self.nodes[ino].has_quota);
        ensure(!has_quota || !has_inner, CrossesQuota)?;

        self.nodes.get_mut(&top).unwrap().has_quota = has_quota;
        Ok(())
    }

    /// For a file system without orphans, whose quotas are counted.
    pub(crate) fn assert_has_quotas(&self, fs: &mut Fixture) {
        let listed = fs.run(|tree| tree.quotas(Ino(0))).unwrap();
        let tops = self.nodes.iter().filter(|(_, node)| node.has_quota).map(|(ino, _)| *ino);
        assert_eq!(Vec::from_iter(listed.iter().map(|it| it.info.directory)), Vec::from_iter(tops));

        let linked = self.nodes.iter().filter(|(_, node)| node.was_linked).map(|(ino, _)| *ino);
        let linked = BTreeSet::from_iter(linked);
        for QuotaStatus { info, state } in listed {
            let mut sum = |inodes: BTreeSet<Ino>| {
                let blocks: u64 = inodes.iter().map(|ino| fs.stat(*ino).blocks).sum();
                [inodes.len() as u64, blocks * BLOCK as u64]
            };
            let below = self.below(info.directory);
            let (least, most) = (sum(&below - &linked), sum(&below | &linked));

            let found = [info.quota.files, info.quota.bytes];
            let fits = (0..found.len()).all(|at| (least[at]..=most[at]).contains(&found[at]));
            assert!(fits && state == QuotaState::InForce, "{info:?} {state:?} {least:?} {most:?}");
        }
    }

    fn below(&self, top: Ino) -> BTreeSet<Ino> {
        self.nodes.keys().copied().filter(|&ino| ino != top && self.contains(top, ino)).collect()
    }

    fn quota_around(&self, directory: Ino) -> Option<Ino> {
        let mut tops = self.nodes.iter().filter(|(_, node)| node.has_quota).map(|(ino, _)| *ino);
        tops.find(|&top| self.contains(top, directory))
    }

    pub(crate) fn clean(&mut self) {
        let linked = Vec::from_iter(self.nodes.keys().copied().filter(|&ino| self.is_linked(ino)));
        self.nodes.retain(|ino, _| linked.contains(ino));
    }

    pub(crate) fn assert_equals(&self, fs: &mut Fixture) {
        let report = fs.report();
        assert_eq!((report.problems, report.inodes), (vec![], self.nodes.len() as u64));

        for (&ino, node) in &self.nodes {
            let (found, parents) = (fs.stat(ino), self.parents(ino));
            if !node.is_directory {
                assert_eq!((found.links as usize, found.version), (parents.len(), node.version));
                assert_eq!(found.size, node.data.len() as u64);
                let at = node.data.len() / 3;
                let head = fs.read(ino, 0, at as u32).unwrap();
                let tail = fs.read(ino, at as u64, MIB as u32).unwrap();
                assert!([head, tail].concat() == node.data, "the data of {ino:?} differs");
                continue;
            }

            let mut names = node.names.clone();
            if self.is_linked(ino) {
                names.extend([(".".into(), ino), ("..".into(), parents[0])]);
            }
            let links = names.values().filter(|ino| self.nodes[ino].is_directory).count();
            let listed = fs.list(ino, 0, 100).into_iter().map(|entry| (entry.name, entry.ino));
            assert_eq!((BTreeMap::from_iter(listed), found.links as usize), (names, links));
        }
    }

    fn rename(&mut self, from: &Link, to: &Link, mode: RenameMode) -> Result<(), Errno> {
        let (source, target) = (self.find(from)?, self.find(to)?);
        let source = source.filter(|_| self.is_linked(to.directory)).ok_or(NotFound)?;
        ensure(self.quota_around(from.directory) == self.quota_around(to.directory), CrossesQuota)?;
        let exchanges = mode == RenameMode::Exchange;
        ensure(mode != RenameMode::NoReplace || target.is_none(), Exists)?;
        ensure(!exchanges || target.is_some(), NotFound)?;
        if target == Some(source) {
            return Ok(());
        }

        ensure(!self.contains(source, to.directory), Invalid)?;
        match target {
            Some(target) if exchanges => ensure(!self.contains(target, from.directory), Invalid)?,
            Some(target) => self.ensure_removable(target, self.nodes[&source].is_directory)?,
            None => {}
        }
        self.set(to, Some(source))?;
        self.set(from, target.filter(|_| exchanges))
    }

    fn contains(&self, top: Ino, ino: Ino) -> bool {
        top == ino || self.nodes[&top].names.values().any(|&child| self.contains(child, ino))
    }

    fn ensure_removable(&self, ino: Ino, is_directory: bool) -> Result<(), Errno> {
        let errno = if is_directory { NotDirectory } else { IsDirectory };
        ensure(self.nodes[&ino].is_directory == is_directory, errno)?;
        ensure(self.nodes[&ino].names.is_empty(), NotEmpty)
    }

    fn parents(&self, ino: Ino) -> Vec<Ino> {
        let parents = self.nodes.iter().flat_map(|(&parent, node)| {
            node.names.values().filter(move |&&child| child == ino).map(move |_| parent)
        });
        parents.chain((ino == ROOT).then_some(ROOT)).collect()
    }

    fn is_linked(&self, ino: Ino) -> bool {
        !self.parents(ino).is_empty()
    }

    fn find(&self, link: &Link) -> Result<Option<Ino>, Errno> {
        let node = self.nodes.get(&link.directory).ok_or(Stale)?;
        ensure(node.is_directory, NotDirectory)?;
        Ok(node.names.get(link.name.bytes()).copied())
    }

    fn set(&mut self, link: &Link, ino: Option<Ino>) -> Result<(), Errno> {
        ensure(self.is_linked(link.directory), NotFound)?;
        let names = &mut self.nodes.get_mut(&link.directory).unwrap().names;
        names.remove(link.name.bytes());
        names.extend(ino.map(|ino| (link.name.bytes().clone(), ino)));
        Ok(())
    }

    fn modify(&mut self, ino: Ino) -> Result<&mut Vec<u8>, Errno> {
        let node = self.nodes.get_mut(&ino).ok_or(Stale)?;
        ensure(!node.is_directory, IsDirectory)?;
        node.version += 1;
        Ok(&mut node.data)
    }
}

/// Unoptimised, `resize` takes most of the tests' time.
fn grow(data: &mut Vec<u8>, size: usize) {
    data.append(&mut vec![0; size.saturating_sub(data.len())]);
}
