//! The damage of runs with sick disks: bad sectors, wrong bytes, and lost or misdirected writes.
//!
//! A correct product must survive all of it, so no two copies of a block may be damaged. A block
//! has the same **position** in its slot on each replica, in each snapshot and in each fragment of
//! its stripe. So each position is damaged on one disk only, and nothing must be known of the maps.

use crate::cluster::{Cluster, Node, Role, files};
use crate::faults::{Fault, on_disk};
use crate::kernel::disk::InodeId;
use crate::kernel::file::{File, PAGE_BYTES};
use crate::plan::{Spread, any, chance, draw, one_of};
use crate::{coverage, sectors};
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use spline_types::limits::CHUNK_PART_BYTES;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;

const POSITIONS: u64 = CHUNK_PART_BYTES as u64 / PAGE_BYTES;
/// With [`Spread::AllDisks`] only [`destroy`] damages the blocks at this position.
pub(crate) const DESTROYED_POSITION: u64 = 5;
const CHECKSUM_BYTES: u64 = size_of::<u32>() as u64;
/// Where a slab's header has the number of its slots.
const SLOT_COUNT_AT: u64 = 16;
/// The first bytes of a batch in the Raft log.
const BATCH_MAGIC: &[u8] = b"SPWB";

/// What a page of a chunkserver's pool has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Content {
    Header,
    Checksums,
    ChecksumLog,
    Block { position: u64 },
}

impl Content {
    /// `None` for other files.
    fn at(path: &str, file: &File, at: u64) -> Option<Self> {
        if path.contains(files::CHECKSUM_LOG) {
            return Some(Self::ChecksumLog);
        }
        if !path.contains(files::SLABS) {
            return None;
        }

        let mut slots = [0; size_of::<u32>()];
        file.read(SLOT_COUNT_AT, &mut slots);
        let checksum_bytes = u64::from(u32::from_le_bytes(slots)) * POSITIONS * CHECKSUM_BYTES;
        let first_slot = PAGE_BYTES + checksum_bytes.next_multiple_of(PAGE_BYTES);
        Some(if at < PAGE_BYTES || checksum_bytes == 0 {
            Self::Header
        } else if at < first_slot {
            Self::Checksums
        } else {
            Self::Block { position: (at - first_slot) / PAGE_BYTES % POSITIONS }
        })
    }
}

/// What one disk may damage.
#[derive(Clone, Copy)]
struct Sickness {
    spread: Spread,
    /// Its number among the chunkservers.
    disk: u64,
    disks: u64,
}

impl Sickness {
    /// `None` if the disk is sound.
    fn of(cluster: &Cluster, node: &Node) -> Option<Self> {
        let spread = cluster.plan.sick_disks?.spread;
        let disk = cluster.with_role(Role::Chunkserver).position(|it| it.host == node.host)? as u64;
        let disks = cluster.plan.chunkservers as u64;
        let is_sick = spread == Spread::AllDisks || cluster.is_victim(node);
        is_sick.then_some(Self { spread, disk, disks })
    }

    fn has_position(self, position: u64) -> bool {
        self.spread != Spread::AllDisks
            || (position % self.disks == self.disk && position != DESTROYED_POSITION)
    }

    fn may_damage(self, content: Content) -> bool {
        match content {
            Content::Header => false,
            Content::Checksums => self.spread != Spread::AllDisks,
            Content::ChecksumLog => self.spread == Spread::OneDiskWithChecksumLog,
            Content::Block { position } => self.has_position(position),
        }
    }

    fn may_lose_write(self, content: Content) -> bool {
        let is_block = matches!(content, Content::Block { .. });
        self.may_damage(content) && is_block != (self.spread == Spread::OneDiskWithChecksumLog)
    }
}

/// A page that is not all zeros.
struct Page {
    inode: InodeId,
    at: u64,
    content: Content,
}

impl Page {
    fn all_of(node: &Node) -> Vec<Self> {
        let mut pages = Vec::new();
        on_disk(node, |disk| {
            for (path, inode) in disk.files_with(files::POOL) {
                let file = disk.file(inode);
                let page = |at| Some(Self { inode, at, content: Content::at(&path, file, at)? });
                pages.extend(file.written().filter_map(page));
            }
        });
        pages
    }

    fn read(&self, node: &Node) -> [u8; PAGE_BYTES as usize] {
        let mut bytes = [0; _];
        on_disk(node, |disk| disk.file(self.inode).read(self.at, &mut bytes));
        bytes
    }

    /// Flips a bit of a byte that is in use and `is_allowed`, or makes its sector unreadable.
    fn damage(&self, node: &Node, fault: Fault, is_allowed: impl Fn(u64) -> bool) -> bool {
        let used = (0..).zip(self.read(node)).filter(|(at, byte)| *byte != 0 && is_allowed(*at));
        let Some((inside, _)) = any(used) else { return false };
        let bit = draw(0..u8::BITS as u8);

        node.has_bad_disk.set(true);
        on_disk(node, |disk| match fault {
            Fault::BadSector => disk.file(self.inode).make_unreadable(self.at + inside),
            _ => disk.file(self.inode).flip_bit(self.at + inside, bit),
        });
        true
    }
}

pub(crate) fn is_sick(cluster: &Cluster, node: &Node) -> bool {
    Sickness::of(cluster, node).is_some()
}

/// Gives a disk bad sectors or bit rot. Returns whether it has got any.
pub(crate) fn damage_pages(cluster: &Cluster, node: &Node, fault: Fault) -> bool {
    let Some(sickness) = Sickness::of(cluster, node) else { return false };
    let share = one_of(&[0.05, 0.3, 0.8]);
    let mut has_damaged = false;
    for page in Page::all_of(node).iter().filter(|_| chance(share)) {
        let is_own_checksum = |at: u64| sickness.has_position(at / CHECKSUM_BYTES % POSITIONS);
        let is_damaged = if sickness.may_damage(page.content) {
            page.damage(node, fault, |_| true)
        } else {
            page.content == Content::Checksums && page.damage(node, Fault::BitRot, is_own_checksum)
        };

        let counter = match page.content {
            Content::Checksums => "damage.checksums",
            Content::ChecksumLog => "damage.checksum_log",
            _ => "damage.block",
        };
        coverage::add(counter, is_damaged.into());
        has_damaged |= is_damaged;
    }
    has_damaged
}

/// Has a disk lose or misdirect writes until `wait` returns. Returns whether it has done so.
pub(crate) fn disturb_writes(
    cluster: &Cluster,
    node: &Node,
    fault: Fault,
    wait: impl FnOnce(),
) -> bool {
    let Some(sickness) = Sickness::of(cluster, node) else { return false };
    let share = one_of(&[0.1, 0.5, 1.0]);
    let mut random = SmallRng::seed_from_u64(draw(0..u64::MAX));
    let has_lost = Rc::new(Cell::new(false));
    let noted = Rc::clone(&has_lost);

    let write = move |path: &str, file: &mut File, at: u64, data: &[u8]| {
        let is_exposed = |file: &File, at| {
            Content::at(path, file, at).is_some_and(|content| sickness.may_lose_write(content))
        };
        file.allocate(at..at + data.len() as u64);
        let pages = (at..).step_by(PAGE_BYTES as usize).zip(data.chunks(PAGE_BYTES as usize));
        for (at, page) in pages {
            if !is_exposed(file, at) || !random.random_bool(share) {
                file.write(at, page);
                continue;
            }

            noted.set(true);
            if fault == Fault::MisdirectedWrite {
                let places = file.written().filter(|at| is_exposed(file, *at));
                places.choose(&mut random).inspect(|other| file.damage(*other, page));
            }
        }
    };

    node.has_bad_disk.set(true);
    on_disk(node, |disk| disk.faulty_write = Some((files::POOL, Box::new(write))));
    wait();
    on_disk(node, |disk| disk.faulty_write = None);
    has_lost.get()
}

/// A batch that was written to the Raft log, and what was in its place.
struct Batch {
    at: u64,
    replaced: Vec<u8>,
}

/// Damages a batch of the Raft log, if one is written before `wait` returns. That happens when two
/// more follow it: nobody can tell damage of the last durable batch from a torn write.
pub(crate) async fn damage_log(node: &Node, fault: Fault, wait: impl Future<Output = ()>) -> bool {
    const BATCHES: usize = 3;
    let is_damaged = Rc::new(Cell::new(false));
    let noted = Rc::clone(&is_damaged);
    let mut segment = String::new();
    let mut batches: Vec<Batch> = Vec::new();

    let write = move |path: &str, file: &mut File, at: u64, data: &[u8]| {
        if data.starts_with(BATCH_MAGIC) && !noted.get() {
            if path != segment || batches.last().is_some_and(|last| last.at >= at) {
                path.clone_into(&mut segment);
                batches.clear();
            }
            let mut replaced = vec![0; data.len()];
            file.read(at, &mut replaced);
            batches.push(Batch { at, replaced });
        }
        file.write(at, data);

        if batches.len() == BATCHES && !noted.replace(true) {
            let Batch { at, replaced } = &batches[0];
            match fault {
                Fault::BadSector => file.make_unreadable(*at),
                Fault::BitRot => file.flip_bit(*at + BATCH_MAGIC.len() as u64, 0),
                _ => file.damage(*at, replaced),
            }
        }
    };

    node.has_bad_disk.set(true);
    on_disk(node, |disk| disk.faulty_write = Some((files::LOG, Box::new(write))));
    wait.await;
    on_disk(node, |disk| disk.faulty_write = None);
    coverage::add("damage.log", is_damaged.get().into());
    is_damaged.get()
}

/// Damages all pages at [`DESTROYED_POSITION`] on all disks, parity too, except those with the
/// plain data of the `spared` blocks.
pub(crate) fn destroy(cluster: &Cluster, spared: &BTreeSet<usize>) {
    for node in cluster.with_role(Role::Chunkserver) {
        // A drain brings the damage to any disk.
        node.has_bad_disk.set(true);
        for page in Page::all_of(node) {
            if page.content != (Content::Block { position: DESTROYED_POSITION }) {
                continue;
            }
            if !sectors::tags_in(&page.read(node)).any(|tag| spared.contains(&tag.block())) {
                page.damage(node, one_of(&[Fault::BadSector, Fault::BitRot]), |_| true);
            }
        }
    }
}

/// Returns what undoes all later writes of blocks and checksums on a disk.
pub(crate) fn remember_pool(node: &Rc<Node>) -> impl FnOnce() + use<> {
    let node = Rc::clone(node);
    let mut copy = on_disk(&node, |disk| disk.durable_copy());
    move || {
        node.has_bad_disk.set(true);
        for Page { inode, at, content } in Page::all_of(&node) {
            let is_old = copy.files_with(files::POOL).iter().any(|(_, old)| *old == inode);
            if is_old && content != Content::Header {
                let mut bytes = [0; PAGE_BYTES as usize];
                copy.file(inode).read(at, &mut bytes);
                on_disk(&node, |disk| disk.file(inode).damage(at, &bytes));
            }
        }
    }
}
