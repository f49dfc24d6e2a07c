//! Changes of cold extents after a download: back into the volume, or into another object. Each
//! concerns only what still lies where it lay when the download began.

use crate::error::{Result, ensure};
use crate::tier_values::{ColdExtent, ObjectId, ObjectStage};
use crate::transaction::{STEP_ITEMS_MAX, Transaction};
use crate::values::Inode;
use crate::{cold_extents, extents, objects, regions};
use bytes::Bytes;
use spline_files::Errno;

/// Extents in one step. Each may change ten rows.
const EXTENTS_MAX: usize = STEP_ITEMS_MAX / 4;

/// Replaces the parts of a file that are still as in `old`. What `replace` returns for a part takes
/// its place. Returns the rest of `old`, for a further step.
fn replace_parts(
    tx: &mut Transaction,
    old: ColdExtent,
    mut replace: impl FnMut(&mut Transaction, &mut Inode, ColdExtent) -> Result<Option<ColdExtent>>,
) -> Result<Option<ColdExtent>> {
    let stored = tx.find_inode(old.ino)?;
    let mut file = stored.unwrap_or(Inode::deleted(old.ino));

    let range = old.start..old.end;
    let found = cold_extents::scan(tx, &file, range.clone()).take(EXTENTS_MAX + 1);
    let mut found: Vec<_> = found.collect::<Result<_>>()?;
    let rest = found.get(EXTENTS_MAX).and_then(|next| old.within(next.start..old.end));
    found.truncate(EXTENTS_MAX);
    found.retain(|extent| extent.is_in_line_with(old));

    found
        .iter()
        .try_for_each(|extent| cold_extents::take(tx, &mut file, *extent, range.clone()))?;
    for part in found.into_iter().filter_map(|extent| extent.within(range.clone())) {
        if let Some(new) = replace(tx, &mut file, part)? {
            cold_extents::insert(tx, &mut file, new)?;
        }
    }

    if stored.is_some() {
        tx.save_quietly(&file)?;
    }
    Ok(rest)
}

/// One step of copying `data`, which `extent` has had, into the volume. It stays in its object too.
pub(crate) fn cache(
    tx: &mut Transaction,
    extent: ColdExtent,
    data: &Bytes,
    now_seconds: u64,
) -> Result<Option<ColdExtent>> {
    ensure(data.len() as u64 == extent.length(), Errno::Invalid)?;
    replace_parts(tx, extent, |tx, file, part| {
        // What lies beyond the size waits for its trim.
        if part.is_cached || part.end > file.size {
            return Ok(Some(part));
        }

        let at = (part.start - extent.start) as usize;
        extents::write(tx, file, part.start, &data.slice(at..at + part.length() as usize))?;
        regions::touch(tx, file.ino, part.start..part.end, now_seconds)?;
        Ok(Some(ColdExtent { is_cached: true, ..part }))
    })
}

/// One step of dropping what the volume has of `extent`.
pub(crate) fn drop_cached(tx: &mut Transaction, extent: ColdExtent) -> Result<Option<ColdExtent>> {
    replace_parts(tx, extent, |tx, _, part| {
        // As in `cold_extents::drop_cached`.
        tx.effects.ends_batch |= part.is_cached;
        Ok(Some(part).filter(|part| !part.is_cached))
    })
}

/// One step of pointing `extent` to a copy of its data, at `offset` of another object.
pub(crate) fn relocate(
    tx: &mut Transaction,
    extent: ColdExtent,
    object: ObjectId,
    offset: u64,
) -> Result<Option<ColdExtent>> {
    let target = objects::load(tx, object)?;
    let fits = offset.saturating_add(extent.length()) <= target.length;
    ensure(target.stage == ObjectStage::Filling && fits, Errno::Invalid)?;

    replace_parts(tx, extent, |_, _, part| {
        Ok(Some(ColdExtent { object, offset: offset + (part.start - extent.start), ..part }))
    })
}
