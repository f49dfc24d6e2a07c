//! Checks `tree_is_whole` in one pass over all rows, for `spline fs check`. Changes nothing.
//!
//! It keeps two bits for each file, and an entry for each directory, each file with several links,
//! and each gap between the blocks that it has seen.

mod blocks;
mod inode_rows;
mod links;
mod report;
mod tier_rows;
mod verdict;

pub use report::CheckReport;

use crate::areas::AREA_BYTES;
use crate::keys::RowId;
use crate::mounts::RANGE_INODES;
use crate::rows::{RowError, Rows};
use crate::tier_values::{Cold, ColdExtent, Object, TierState};
use crate::values::{
    Counters, Empty, Extent, Granted, Header, HeldLock, Inode, Mount, Named, Share, StoredAnswer,
    Totals, is_whole_blocks, row_bytes, run_of,
};
use blocks::Unowned;
use bytes::Bytes;
use inode_rows::InodeRows;
use links::Links;
use spline_files::codec::Codec;
use spline_files::{ChangeNumber, Ino, LockType, MountId, Quota, Span};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use tier_rows::TierRows;
use verdict::{Finding, Verdict, get, require};

/// Checks that all rows agree. Adds 1 to `progress` for each inode.
///
/// # Errors
/// If the rows can not be read, or have an unknown version. Damage is in the report.
pub fn check(rows: &dyn Rows, progress: &AtomicU64) -> Result<CheckReport, RowError> {
    let mut report = CheckReport::default();
    let header = match Header::read(rows) {
        Err(RowError::Damaged(malformed)) => {
            report.add(format_args!("header: {malformed}"));
            return Ok(report);
        }
        header => header?,
    };
    let mut checker = Checker {
        rows,
        header,
        report,
        totals: Totals::default(),
        unowned: Unowned::new(header.size),
        links: Links::default(),
        range_ends: BTreeSet::new(),
        shares: BTreeMap::new(),
        current: None,
        tier: TierRows::new(rows),
    };

    for row in rows.scan(&[u8::MIN], &[u8::MAX]) {
        let row = row?;
        let Ok(id) = RowId::parse(&row.key) else {
            checker.report.add(format_args!("unknown key \"{}\"", row.key.escape_ascii()));
            continue;
        };
        if id != RowId::Header {
            checker.totals.row_bytes += row_bytes(&row.key, &row.value);
        }
        if let RowId::Inode(_) = id {
            checker.finish_inode()?;
            progress.fetch_add(1, Ordering::Relaxed);
        }

        let verdict = checker.row(id, row.value);
        checker.note(id, verdict)?;
    }
    checker.finish()
}

struct Checker<'a> {
    rows: &'a dyn Rows,
    header: Header,
    report: CheckReport,
    totals: Totals,
    unowned: Unowned,
    links: Links,
    /// Of the mounts' ranges of inode numbers.
    range_ends: BTreeSet<Ino>,
    /// The sums of the inodes of each quota, until its row comes.
    shares: BTreeMap<Ino, Share>,
    current: Option<InodeRows>,
    tier: TierRows<'a>,
}

impl Checker<'_> {
    fn row(&mut self, id: RowId, value: Bytes) -> Verdict {
        let rows = self.rows;
        if matches!(
            id,
            RowId::Area { .. }
                | RowId::FreeBySize { .. }
                | RowId::Orphan(_)
                | RowId::RegionByAge { .. }
                | RowId::ObjectByClass { .. }
        ) {
            require(value.is_empty(), "has a value")?;
        }

        match id {
            RowId::Header => {}
            RowId::Area { address } => {
                self.totals.areas += 1;
                self.claim(Span { address, length: AREA_BYTES })?;
            }
            RowId::FreeBySize { length, end } => {
                require(get(rows, RowId::Free { end })? == Some(length), "is only in the index")?;
            }
            RowId::Free { end } => {
                let length = self.claim(run_of(end, u64::from_bytes(value)?)?)?;
                self.totals.free_bytes += length;
                get::<Empty>(rows, RowId::FreeBySize { length, end })?.ok_or("is not indexed")?;
            }
            RowId::Grant { end } => {
                self.claim(run_of(end, Granted::from_bytes(value)?.length)?)?;
            }
            RowId::Quota(directory) => {
                let Quota { bytes, files, .. } = Quota::from_bytes(value)?;
                let found = self.shares.remove(&directory).ok_or("has no inode")?;
                require(found == Share { bytes, files }, "miscounts its bytes or files")?;
            }
            RowId::Uncounted { quota, directory } => {
                u64::from_bytes(value)?;
                let inode: Inode = get(rows, RowId::Inode(directory))?.ok_or("is missing")?;
                let fits = inode.is_directory() && inode.extras.quota == quota;
                require(fits, "is being counted for another quota")?;
            }
            RowId::Retired { end } => {
                self.totals.retired_bytes += self.claim(run_of(end, u64::from_bytes(value)?)?)?;
            }
            RowId::Inode(ino) => self.inode(Inode::from_bytes(value)?.checked(ino)?)?,
            RowId::Extent { ino, end } => {
                self.extent(ino, Extent::from_row(end, Span::from_bytes(value)?)?)?;
            }
            RowId::Cold { ino, end } => {
                self.cold_extent(ColdExtent::from_row(ino, end, Cold::from_bytes(value)?)?)?;
            }
            RowId::Region { ino, index } => {
                let seconds = u64::from_bytes(value)?;
                get::<Empty>(rows, RowId::RegionByAge { seconds, ino, index })?
                    .ok_or("is not queued")?;
            }
            RowId::RegionByAge { seconds, ino, index } => {
                let region = get(rows, RowId::Region { ino, index })?;
                require(region == Some(seconds), "is only in the queue")?;
            }
            RowId::Tier => drop(TierState::from_bytes(value)?),
            RowId::Object(id) => self.tier.object(id, Object::from_bytes(value)?.checked(id)?)?,
            RowId::ColdByObject { object, .. } => {
                get::<Object>(rows, RowId::Object(object))?.ok_or("has only extents")?;
            }
            RowId::ObjectByClass { class, id } => {
                let found = get::<Object>(rows, RowId::Object(id))?.and_then(|it| it.class());
                require(found.is_some_and(|found| found as u64 == class), "is wrongly indexed")?;
            }
            RowId::Name { directory, name } => {
                let named = Named::from_bytes(value)?;
                self.links.add_name(named.ino);
                self.owner(directory)?.add_name(rows, name, named)?;
            }
            RowId::Position { directory, position } => {
                self.owner(directory)?.add_position(position)?;
            }
            RowId::Target(ino) => self.owner(ino)?.add_target(&Bytes::from_bytes(value)?),
            RowId::Xattr { ino, name } => {
                self.owner(ino)?.add_xattr(name, &Bytes::from_bytes(value)?)?;
            }
            RowId::Locks(ino) => self.locks(ino, &Vec::from_bytes(value)?)?,
            RowId::Mount(mount) => {
                self.totals.mounts += 1;
                Mount::from_bytes(value)?;
                get::<Counters>(rows, RowId::Counters(mount))?.ok_or("lacks its counters")?;
            }
            RowId::Counters(mount) => self.counters(mount, Counters::from_bytes(value)?)?,
            RowId::Answer { mount, number } => {
                StoredAnswer::from_bytes(value)?;
                let Counters { deleted, executed, .. } =
                    get(rows, RowId::Counters(mount))?.ok_or("has no mount")?;
                require(deleted < number && number <= executed, "has a wrong number")?;
            }
            RowId::Orphan(ino) => {
                let inode = get::<Inode>(rows, RowId::Inode(ino))?;
                require(inode.is_some_and(|inode| inode.links == 0), "is no orphan")?;
            }
            RowId::Trim(ino) => {
                let offset = u64::from_bytes(value)?;
                let file = get::<Inode>(rows, RowId::Inode(ino))?;
                let is_due = file.is_none_or(|file| file.needs_trim && offset >= file.size);
                require(is_due, "must not be trimmed")?;
            }
        }
        Ok(())
    }

    /// Returns the length.
    fn claim(&mut self, span: Span) -> Verdict<u64> {
        let is_alone = is_whole_blocks(span) && self.unowned.claim(span);
        require(is_alone, "its blocks have another owner, or lie outside the volume")?;
        Ok(span.length)
    }

    fn owner(&mut self, ino: Ino) -> Verdict<&mut InodeRows> {
        Ok(self.current.as_mut().filter(|current| current.ino() == ino).ok_or("has no inode")?)
    }

    fn inode(&mut self, inode: Inode) -> Verdict {
        self.totals.inodes += 1;
        self.report.directories += u64::from(inode.is_directory());
        self.links.add_inode(&inode);
        self.current = Some(InodeRows::new(inode));
        if let Some(quota) = inode.extras.quota {
            let (sum, share) = (self.shares.entry(quota).or_default(), inode.share());
            sum.bytes = sum.bytes.saturating_add(share.bytes);
            sum.files += share.files;
        }
        require(inode.ino.0 / RANGE_INODES <= self.header.inode_ranges, "was never given out")
    }

    fn extent(&mut self, ino: Ino, extent: Extent) -> Verdict {
        let is_live = self.owner(ino).map_or(Ok(false), |file| file.add_extent(extent));
        self.report.data_bytes += self.claim(extent.blocks())?;
        if is_live? {
            self.tier.require_queued(ino, extent)
        } else {
            self.require_trim(ino, extent.start)
        }
    }

    fn cold_extent(&mut self, extent: ColdExtent) -> Verdict {
        let is_live =
            self.owner(extent.ino).map_or(Ok(false), |file| file.add_cold_extent(extent))?;
        self.report.cold_bytes += if extent.is_cached { 0 } else { extent.length() };
        self.tier.cold_extent(extent, is_live)?;
        if is_live { Ok(()) } else { self.require_trim(extent.ino, extent.start) }
    }

    fn require_trim(&self, ino: Ino, start: u64) -> Verdict {
        let trim = get::<u64>(self.rows, RowId::Trim(ino))?;
        require(trim.is_some_and(|offset| offset <= start), "lies outside its file")
    }

    fn locks(&mut self, ino: Ino, locks: &[HeldLock]) -> Verdict {
        self.totals.locks += locks.len() as u64;
        get::<Inode>(self.rows, RowId::Inode(ino))?.ok_or("have no inode")?;
        require(locks.is_sorted_by_key(|held| held.lock.first), "are out of order")?;

        for (index, held) in locks.iter().enumerate() {
            get::<Counters>(self.rows, RowId::Counters(held.mount))?.ok_or("have no mount")?;
            let is_valid = held.is_range_valid() && held.lock.lock_type != LockType::Unlocked;
            require(is_valid, "are invalid")?;
            let mut others = locks[index + 1..].iter().take_while(|other| held.overlaps(other));
            let conflicts = others.any(|other| held.blocks(other) || held.has_owner_of(other));
            require(!conflicts, "are in conflict")?;
        }
        Ok(())
    }

    fn counters(&mut self, mount: MountId, counters: Counters) -> Verdict {
        get::<Mount>(self.rows, RowId::Mount(mount))?.ok_or("has only counters")?;
        let mut answers = RowId::Answer { mount, number: ChangeNumber(0) }.scan(self.rows);
        let count = answers.try_fold(0, |count, row| row.map(|_| count + 1));
        require(count.map_err(Finding::Failure)? == counters.answers, "miscounts its answers")?;

        let Counters { next_ino, end_ino, .. } = counters;
        let is_own = end_ino.0.checked_sub(next_ino.0).is_some_and(|left| left <= RANGE_INODES)
            && end_ino.0.is_multiple_of(RANGE_INODES)
            && end_ino.0 / RANGE_INODES <= self.header.inode_ranges + 1
            && self.range_ends.insert(end_ino);
        require(is_own, "has a wrong range of inode numbers")?;

        let mut used = self.rows.scan(&RowId::Inode(next_ino).key(), &RowId::Inode(end_ino).key());
        let used = used.next().transpose().map_err(Finding::Failure)?;
        require(used.is_none(), "would reuse an inode number")
    }

    fn note(&mut self, id: RowId, verdict: Verdict) -> Result<(), RowError> {
        match verdict {
            Err(Finding::Failure(error)) => return Err(error),
            Err(Finding::Problem(text)) => {
                self.report.add(format_args!("{}: {text}", describe(id)))
            }
            Ok(()) => {}
        }
        Ok(())
    }

    fn finish_inode(&mut self) -> Result<(), RowError> {
        let Some(current) = self.current.take() else { return Ok(()) };
        self.note(RowId::Inode(current.ino()), current.finish(self.rows))
    }

    fn finish(mut self) -> Result<CheckReport, RowError> {
        self.finish_inode()?;
        self.note(RowId::Tier, self.tier.finish())?;
        self.links.finish(&mut self.report);
        self.unowned.finish(&mut self.report);
        for directory in self.shares.keys() {
            self.report.add(format_args!("quota of inode {}: is missing", directory.0));
        }

        let (recorded, found) = (self.header.totals, self.totals);
        if recorded != found {
            self.report.add(format_args!("header: records {recorded:?}, but there are {found:?}"));
        }
        Ok(CheckReport { inodes: found.inodes, ..self.report })
    }
}

fn describe(id: RowId) -> String {
    match id {
        RowId::Header => "header".into(),
        RowId::Area { address } => format!("area at {address}"),
        RowId::Free { end } | RowId::FreeBySize { end, .. } => format!("free run before {end}"),
        RowId::Grant { end } => format!("grant before {end}"),
        RowId::Quota(directory) => format!("quota of inode {}", directory.0),
        RowId::Retired { end } => format!("retired run before {end}"),
        RowId::Inode(ino)
        | RowId::Orphan(ino)
        | RowId::Trim(ino)
        | RowId::Uncounted { directory: ino, .. } => format!("inode {}", ino.0),
        RowId::Extent { ino, end } => format!("inode {}, extent before {end}", ino.0),
        RowId::Cold { ino, end } => format!("inode {}, cold extent before {end}", ino.0),
        RowId::Region { ino, index } | RowId::RegionByAge { ino, index, .. } => {
            format!("inode {}, region {index}", ino.0)
        }
        RowId::Tier => "tier".into(),
        RowId::Object(id)
        | RowId::ColdByObject { object: id, .. }
        | RowId::ObjectByClass { id, .. } => {
            format!("object {:016x}", id.0)
        }
        RowId::Name { directory, name } => {
            format!("inode {}, name \"{}\"", directory.0, name.escape_ascii())
        }
        RowId::Position { directory, position } => {
            format!("inode {}, position {position}", directory.0)
        }
        RowId::Target(ino) => format!("inode {}, target", ino.0),
        RowId::Xattr { ino, name } => format!("inode {}, xattr \"{}\"", ino.0, name.escape_ascii()),
        RowId::Locks(ino) => format!("inode {}, locks", ino.0),
        RowId::Mount(mount) | RowId::Counters(mount) => format!("mount {}", mount.0),
        RowId::Answer { mount, number } => format!("mount {}, answer {}", mount.0, number.0),
    }
}
