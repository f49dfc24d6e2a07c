//! Deletes orphans, and trims truncated and deleted files in bounded steps (`space_comes_back`).

use crate::error::{Result, ensure};
use crate::keys::RowId;
use crate::transaction::{STEP_ITEMS_MAX, Transaction};
use crate::values::{Empty, Inode, subtract};
use crate::{cold_extents, extents, locks, quota_counting, quotas, regions, xattrs};
use spline_files::codec::Malformed;
use spline_files::limits::{BLOCK_BYTES, FILE_BYTES_MAX};
use spline_files::{Errno, FileType, Ino, Subject};

/// Among more orphans than this, one is assumed to count in every quota.
const SEARCHED_ORPHANS_MAX: usize = 4096;

pub(crate) fn orphans(tx: &Transaction, after: Ino, limit: usize) -> Result<Vec<Ino>> {
    let rows = tx.scan::<Empty>(RowId::Orphan(Ino(after.0.saturating_add(1))));
    rows.take(limit).map(|row| Ok(Ino(row?.number))).collect()
}

/// Whether deleting orphans and trimming may lower the quota of one of `inodes`.
pub(crate) fn may_lower_quota(tx: &mut Transaction, inodes: &[Ino]) -> Result<bool> {
    let orphans = orphans(tx, Ino::default(), SEARCHED_ORPHANS_MAX)?;
    // Trims wait for no mount, so they need no closer look.
    let has_trims = tx.scan::<u64>(RowId::Trim(Ino(0))).next().is_some();
    if has_trims || orphans.len() == SEARCHED_ORPHANS_MAX {
        return Ok(true);
    }

    let mut directories = Vec::new();
    for &ino in inodes {
        directories.extend(quotas::directory_of(tx, ino)?);
    }
    for ino in orphans {
        if quotas::directory_of(tx, ino)?.is_some_and(|it| directories.contains(&it)) {
            return Ok(true);
        }
    }
    Ok(false)
}

pub(crate) fn delete_orphan(tx: &mut Transaction, ino: Ino) -> Result<()> {
    let stored = tx.inode(ino)?;
    ensure(stored.links == 0, Errno::Invalid)?;

    let mut inode = stored;
    trim_from(tx, &mut inode, 0)?;
    for name in xattrs::names(tx, &inode)? {
        tx.remove(RowId::Xattr { ino, name: &name })?;
    }
    if inode.mode.is(FileType::Symlink) {
        tx.remove(RowId::Target(ino))?;
    }
    locks::release(tx, ino, |_| true)?;

    tx.remove_known(RowId::Orphan(ino), &Empty)?;
    tx.remove(RowId::Inode(ino))?;
    quota_counting::release(tx, &stored)?;
    tx.mark_changed(Subject::Inode(ino));
    Ok(subtract(&mut tx.totals()?.inodes, 1)?)
}

/// One step for any file. Returns whether there was one.
pub(crate) fn trim_any(tx: &mut Transaction) -> Result<bool> {
    let first = tx.scan::<u64>(RowId::Trim(Ino(0))).next().transpose()?;
    let Some(row) = first else { return Ok(false) };
    trim(tx, Ino(row.number))?;
    Ok(true)
}

/// One step for a file that has a trim row.
pub(crate) fn trim(tx: &mut Transaction, ino: Ino) -> Result<()> {
    let offset = tx.get(RowId::Trim(ino))?.filter(|&offset| offset < FILE_BYTES_MAX);
    let offset = offset.ok_or(Malformed("trim"))?;
    let Some(mut file) = tx.find_inode(ino)? else {
        return trim_from(tx, &mut Inode { needs_trim: true, ..Inode::deleted(ino) }, offset);
    };
    ensure(file.needs_trim && offset >= file.size, Malformed("trim"))?;

    let before = file.attributes();
    trim_from(tx, &mut file, offset)?;
    if file.attributes() == before { tx.save_quietly(&file) } else { tx.save(&file) }
}

/// Removes the first extents behind `offset`, and leaves a trim row for the others.
pub(crate) fn trim_from(tx: &mut Transaction, file: &mut Inode, offset: u64) -> Result<()> {
    if file.counts.blocks == 0 && file.extras.stored_bytes == 0 && !file.needs_trim {
        return Ok(());
    }
    let hot = extents::cut(tx, file.ino, offset..FILE_BYTES_MAX)?;
    subtract(&mut file.counts.blocks, hot.blocks)?;

    let cold = cold_extents::cut(tx, file, offset..FILE_BYTES_MAX, STEP_ITEMS_MAX)?;
    // The last block may be overwritten next; see `cold_extents::drop_cached`.
    tx.effects.ends_batch |= cold.had_cached && !offset.is_multiple_of(BLOCK_BYTES);

    let rest =
        [hot.rest, cold.rest, regions::trim(tx, file.ino, offset)?].into_iter().flatten().min();
    if file.needs_trim || rest.is_some() {
        file.needs_trim = rest.is_some();
        set_rest(tx, file.ino, rest)?;
    }
    Ok(())
}

fn set_rest(tx: &mut Transaction, ino: Ino, rest: Option<u64>) -> Result<()> {
    match rest {
        Some(offset) => tx.put(RowId::Trim(ino), &offset),
        None => tx.remove(RowId::Trim(ino)),
    }
}
