//! The bytes of files that lie in objects. Callers save the inodes that they pass.
//!
//! A cold extent may end at any byte, and hides the file's blocks unless it is cached. So a write
//! never needs the store, and neither does its replay: it only cuts the extents that it covers.

use crate::error::Result;
use crate::keys::RowId;
use crate::objects;
use crate::tier_values::{Cold, ColdExtent, FilePosition, ObjectId, StoredExtent};
use crate::transaction::{STEP_ITEMS_MAX, Transaction};
use crate::values::{Inode, round_down, round_up, subtract};
use spline_files::codec::Malformed;
use spline_files::limits::PART_BYTES;
use std::ops::Range;

/// What [`cut`] has done.
#[derive(Default)]
pub(crate) struct ColdCut {
    pub(crate) had_cached: bool,
    /// The offset of the first extent that is left for a further step.
    pub(crate) rest: Option<u64>,
}

/// The extents that have bytes in `range`.
pub(crate) fn scan(
    tx: &Transaction,
    file: &Inode,
    range: Range<u64>,
) -> impl Iterator<Item = Result<ColdExtent>> {
    let ino = file.ino;
    let rows = (file.extras.stored_bytes > 0 && !range.is_empty())
        .then(|| tx.scan::<Cold>(RowId::Cold { ino, end: range.start + 1 }));
    let extents = rows.into_iter().flatten().map(move |row| {
        let row = row?;
        Ok(ColdExtent::from_row(ino, row.number, row.value)?)
    });
    extents.take_while(move |it: &Result<ColdExtent>| {
        !it.as_ref().is_ok_and(|it| it.start >= range.end)
    })
}

/// What the uploaded objects have of `range`.
pub(crate) fn stored(
    tx: &mut Transaction,
    file: &Inode,
    range: Range<u64>,
) -> Result<Vec<StoredExtent>> {
    let extents: Vec<_> = scan(tx, file, range.clone()).collect::<Result<_>>()?;
    let mut stored = Vec::new();
    for extent in extents.into_iter().filter_map(|extent| extent.within(range.clone())) {
        let object = objects::load(tx, extent.object)?;
        if object.is_uploaded() {
            stored.push(StoredExtent { extent, object });
        }
    }
    Ok(stored)
}

/// The extents in an object, from `offset` of its data on.
pub(crate) fn of_object(
    tx: &mut Transaction,
    object: ObjectId,
    offset: u64,
    limit: usize,
) -> Result<Vec<ColdExtent>> {
    let rows = tx.scan::<FilePosition>(RowId::ColdByObject { object, end: offset + 1 }).take(limit);
    let ends: Vec<_> = rows.map(|row| Ok(row?.value)).collect::<Result<_>>()?;
    let extents = ends.into_iter().map(|FilePosition { ino, offset: end }| {
        let cold = tx.get(RowId::Cold { ino, end })?.ok_or(Malformed("object"))?;
        Ok(ColdExtent::from_row(ino, end, cold)?)
    });
    extents.collect()
}

/// Adds an extent, and merges it with its neighbours.
pub(crate) fn insert(tx: &mut Transaction, file: &mut Inode, mut extent: ColdExtent) -> Result<()> {
    let near = scan(tx, file, extent.start.saturating_sub(1)..extent.end + 1);
    for neighbour in near.collect::<Result<Vec<_>>>()? {
        if neighbour.is_in_line_with(extent) && neighbour.is_cached == extent.is_cached {
            remove(tx, file, neighbour)?;
            extent.start = extent.start.min(neighbour.start);
            extent.offset = extent.offset.min(neighbour.offset);
            extent.end = extent.end.max(neighbour.end);
        }
    }

    let ColdExtent { ino, end, object, .. } = extent;
    tx.insert(RowId::Cold { ino, end }, &extent.value())?;
    let in_object = RowId::ColdByObject { object, end: extent.in_object().end };
    tx.insert(in_object, &FilePosition { ino, offset: end })?;
    count(tx, file, extent, |count, bytes| {
        *count = count.saturating_add(bytes);
        Ok(())
    })
}

fn remove(tx: &mut Transaction, file: &mut Inode, extent: ColdExtent) -> Result<()> {
    let ColdExtent { ino, end, object, .. } = extent;
    tx.remove_known(RowId::Cold { ino, end }, &extent.value())?;
    tx.remove(RowId::ColdByObject { object, end: extent.in_object().end })?;
    count(tx, file, extent, subtract)
}

fn count(
    tx: &mut Transaction,
    file: &mut Inode,
    extent: ColdExtent,
    step: fn(&mut u64, u64) -> Result<(), Malformed>,
) -> Result<()> {
    step(&mut file.extras.stored_bytes, extent.length())?;
    objects::change(tx, extent.object, |it| Ok(step(&mut it.live_bytes, extent.length())?))?;
    if extent.is_cached {
        return Ok(());
    }

    step(&mut file.extras.cold_bytes, extent.length())?;
    objects::change_state(tx, |it| Ok(step(&mut it.totals.cold_bytes, block_bytes(extent))?))
}

/// Those of the blocks that an extent touches.
pub(crate) fn block_bytes(extent: ColdExtent) -> u64 {
    round_up(extent.end) - round_down(extent.start)
}

/// Removes what an extent has of `range`.
pub(crate) fn take(
    tx: &mut Transaction,
    file: &mut Inode,
    extent: ColdExtent,
    range: Range<u64>,
) -> Result<()> {
    remove(tx, file, extent)?;
    let rests = [extent.within(0..range.start), extent.within(range.end..u64::MAX)];
    rests.into_iter().flatten().try_for_each(|rest| insert(tx, file, rest))
}

/// Removes `range` from up to `limit` extents.
pub(crate) fn cut(
    tx: &mut Transaction,
    file: &mut Inode,
    range: Range<u64>,
    limit: usize,
) -> Result<ColdCut> {
    let extents: Vec<_> = scan(tx, file, range.clone()).take(limit + 1).collect::<Result<_>>()?;
    let mut cut = ColdCut { had_cached: false, rest: extents.get(limit).map(|it| it.start) };
    for extent in extents.into_iter().take(limit) {
        tx.has_split_extent |= extent.start < range.start && extent.end > range.end;
        cut.had_cached |= extent.is_cached;
        take(tx, file, extent, range.clone())?;
    }
    Ok(cut)
}

/// One step of dropping the cached extents around `range`, whose blocks are to be overwritten.
/// Returns whether there were any.
///
/// The overwrite must go into a later batch. Otherwise a crash could leave new bytes in blocks that
/// count as a copy of an object, and their eviction would bring the old bytes back.
pub(crate) fn drop_cached(
    tx: &mut Transaction,
    file: &mut Inode,
    range: Range<u64>,
) -> Result<bool> {
    // Whole parts, so that not each small write ends a batch.
    let range = range.start / PART_BYTES * PART_BYTES..range.end.next_multiple_of(PART_BYTES);
    let cached =
        scan(tx, file, range.clone()).filter(|it| !it.as_ref().is_ok_and(|it| !it.is_cached));
    let cached: Vec<_> = cached.take(STEP_ITEMS_MAX).collect::<Result<_>>()?;

    cached.iter().try_for_each(|extent| take(tx, file, *extent, range.clone()))?;
    tx.effects.ends_batch |= !cached.is_empty();
    Ok(!cached.is_empty())
}
