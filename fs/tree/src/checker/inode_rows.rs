//! Checks an inode against the rows that follow it.

use super::verdict::{Verdict, get, require};
use crate::acl::{Acl, MODE_BITS};
use crate::directories::{DOT_DOT_POSITION, EMPTY_LINKS};
use crate::keys::RowId;
use crate::rows::Rows;
use crate::tier_values::ColdExtent;
use crate::values::{Empty, Extent, Inode, InodeExtras, InodeTotals, Listed, Named, ensure_time};
use crate::xattrs;
use spline_files::limits::BLOCK_BYTES;
use spline_files::{FileType, Ino};

/// An inode, and what was seen of its rows so far.
#[derive(Default)]
pub(super) struct InodeRows {
    inode: Inode,
    counts: InodeTotals,
    positions: u64,
    subdirectories: u64,
    extents_end: u64,
    extras: InodeExtras,
    cold_extents_end: u64,
    target_bytes: Option<u64>,
}

impl InodeRows {
    pub(super) fn new(inode: Inode) -> Self {
        Self { inode, ..Self::default() }
    }

    pub(super) fn ino(&self) -> Ino {
        self.inode.ino
    }

    /// Returns whether the extent lies within the size.
    pub(super) fn add_extent(&mut self, extent: Extent) -> Verdict<bool> {
        let last_end = std::mem::replace(&mut self.extents_end, extent.end);
        require(extent.start >= last_end, "overlaps another extent")?;
        self.counts.blocks += extent.blocks().length / BLOCK_BYTES;

        require(self.inode.mode.is(FileType::Regular), "belongs to no regular file")?;
        Ok(extent.end <= self.inode.size)
    }

    /// Returns whether the extent lies within the size.
    pub(super) fn add_cold_extent(&mut self, extent: ColdExtent) -> Verdict<bool> {
        let last_end = std::mem::replace(&mut self.cold_extents_end, extent.end);
        require(extent.start >= last_end, "overlaps another extent")?;
        self.extras.stored_bytes += extent.length();
        self.extras.cold_bytes += if extent.is_cached { 0 } else { extent.length() };

        require(self.inode.mode.is(FileType::Regular), "belongs to no regular file")?;
        Ok(extent.end <= self.inode.size)
    }

    pub(super) fn add_name(&mut self, rows: &dyn Rows, name: &[u8], named: Named) -> Verdict {
        let (directory, Named { ino, position }) = (self.ino(), named);
        self.counts.names += 1;
        require(self.inode.is_directory() && self.inode.links > 0, "is in no directory")?;

        let child: Inode = get(rows, RowId::Inode(ino))?.ok_or("names a missing inode")?;
        self.subdirectories += u64::from(child.is_directory());
        require(child.links > 0 && ino != Ino::ROOT, "names an orphan or the root")?;
        require(!child.is_directory() || child.parent == directory, "has another parent")?;
        require(self.fits_quota(rows, &child, position)?, "has another quota")?;

        let listed = get::<Listed>(rows, RowId::Position { directory, position })?;
        require(listed.is_some_and(|at| at.ino == ino && at.name.bytes() == name), "is not listed")
    }

    /// Whether the inode at a position may count in the quota that it names.
    fn fits_quota(&self, rows: &dyn Rows, child: &Inode, position: u64) -> Verdict<bool> {
        let (directory, quota) = (self.ino(), self.inode.extras.quota);
        if child.extras.quota == quota
            || (child.extras.may_cross_quota && !child.is_directory())
            || (child.begins_quota() && quota.is_none())
        {
            return Ok(true);
        }

        if child.begins_quota() || quota == Some(child.ino) {
            // This directory must be about to leave its quota.
            let first = RowId::Uncounted { quota: None, directory: Ino::default() };
            return Ok(first.scan_outer(rows).next().is_some());
        }
        let counted = get::<u64>(rows, RowId::Uncounted { quota, directory })?;
        Ok(counted.is_some_and(|counted| position > counted))
    }

    pub(super) fn add_position(&mut self, position: u64) -> Verdict {
        self.positions += 1;
        let is_used = position > DOT_DOT_POSITION && position <= self.inode.last_position;
        require(is_used, "was never given out")
    }

    pub(super) fn add_target(&mut self, target: &[u8]) {
        self.target_bytes = Some(target.len() as u64);
    }

    pub(super) fn add_xattr(&mut self, name: &[u8], value: &[u8]) -> Verdict {
        self.counts.xattrs += 1;
        self.counts.xattr_bytes += value.len() as u64;
        require(xattrs::ensure_name(name).is_ok(), "has an invalid name")?;
        if !xattrs::is_acl(name) {
            return Ok(());
        }

        let acl = Acl::parse(value).ok_or("malformed ACL")?;
        let fits = match name {
            xattrs::ACCESS_ACL => acl.mode_bits() == self.inode.mode.0 & MODE_BITS,
            _ => self.inode.is_directory(),
        };
        require(fits, "contradicts the mode")
    }

    pub(super) fn finish(self, rows: &dyn Rows) -> Verdict {
        let Self { inode, counts, .. } = self;
        if counts != inode.counts {
            return Err(format!("records {:?}, but has {counts:?}", inode.counts).as_str().into());
        }
        let InodeExtras { quota, may_cross_quota, .. } = inode.extras;
        let extras = InodeExtras { quota, may_cross_quota, ..self.extras };
        require(extras == inode.extras, "miscounts its cold bytes")?;
        require(self.positions == counts.names, "lists other names than it has")?;
        let target_bytes = inode.mode.is(FileType::Symlink).then_some(inode.size);
        require(self.target_bytes == target_bytes, "has a wrong target")?;
        let times = [inode.atime, inode.mtime, inode.ctime];
        require(times.into_iter().try_for_each(ensure_time).is_ok(), "has an invalid time")?;

        if inode.needs_trim {
            get::<u64>(rows, RowId::Trim(inode.ino))?.ok_or("lacks its trim row")?;
        }
        if inode.links == 0 {
            get::<Empty>(rows, RowId::Orphan(inode.ino))?.ok_or("lacks its orphan row")?;
        } else if inode.is_directory() {
            let links = u64::from(EMPTY_LINKS) + self.subdirectories;
            require(u64::from(inode.links) == links, "miscounts its subdirectories")?;
        }
        Ok(())
    }
}
