//! Gives hot data its place in an object, and takes its blocks once the store has that.
//!
//! Extents point to an object from before its upload. So writes cut them as they cut any other, and
//! a file that keeps changing is tiered all the same.

use crate::error::{Result, ensure};
use crate::extents::{self, ReadPart, ReadPlan};
use crate::keys::RowId;
use crate::regions::{self, REGION_BYTES, Region};
use crate::tier_values::{ColdExtent, FilePosition, OBJECT_BYTES_MAX, ObjectId, TierState};
use crate::transaction::{STEP_ITEMS_MAX, Transaction};
use crate::values::{Extent, Inode, round_down, round_up, subtract};
use crate::{areas, cold_extents, objects};
use spline_files::codec::Malformed;
use spline_files::limits::BLOCK_BYTES;
use spline_files::{Errno, Ino};
use std::ops::Range;

/// Extents of either kind in one window. Each may change ten rows.
const WINDOW_EXTENTS_MAX: usize = STEP_ITEMS_MAX / 4;

/// What one step has added to an object.
#[derive(Debug, Default)]
pub struct Packed {
    /// Reads the data.
    pub plan: ReadPlan,
    /// The hot data that it has passed, with what objects have already.
    pub passed_bytes: u64,
    /// Where the region goes on.
    pub rest: Option<u64>,
}

/// The extents of a file, in a range that is short enough for one step.
struct Window {
    file: Inode,
    range: Range<u64>,
    hot: Vec<Extent>,
    cold: Vec<ColdExtent>,
}

impl Window {
    /// `None` if the file has no blocks in `range`, which begins at a block boundary.
    fn load(tx: &mut Transaction, ino: Ino, range: Range<u64>) -> Result<Option<Self>> {
        let Some(file) = tx.find_inode(ino)? else { return Ok(None) };
        let end = range.end.min(round_up(file.size));
        let hot = extents::scan(tx, ino, range.start..end).take(WINDOW_EXTENTS_MAX + 1);
        let mut hot: Vec<_> = hot.collect::<Result<_>>()?;
        let Some(start) = hot.first().map(|it| it.start.max(range.start)) else { return Ok(None) };

        let end = hot.get(WINDOW_EXTENTS_MAX).map_or(end, |next| next.start);
        let next = cold_extents::scan(tx, &file, start..end).nth(WINDOW_EXTENTS_MAX).transpose()?;
        let end = next.map_or(end, |next| round_down(next.start).max(start + BLOCK_BYTES));

        hot.retain(|extent| extent.start < end);
        let cold = cold_extents::scan(tx, &file, start..end).collect::<Result<_>>()?;
        Ok(Some(Self { file, range: start..end, hot, cold }))
    }

    /// The bytes of a hot extent that none of `cold` has.
    fn uncovered(&self, hot: Extent, cold: &[ColdExtent]) -> Vec<Range<u64>> {
        let mut at = hot.start.max(self.range.start);
        let end = hot.end.min(self.range.end).min(self.file.size);

        let mut gaps = Vec::new();
        for covered in cold.iter().filter_map(|extent| extent.within(at..end)).collect::<Vec<_>>() {
            gaps.push(at..covered.start);
            at = covered.end;
        }
        gaps.push(at..end);
        gaps.retain(|gap| !gap.is_empty());
        gaps
    }
}

/// One step of adding the data of `range` that no object has to an object, from its `offset` on.
pub(crate) fn pack(
    tx: &mut Transaction,
    ino: Ino,
    range: Range<u64>,
    object: ObjectId,
    offset: u64,
) -> Result<Packed> {
    ensure(!objects::load(tx, object)?.is_uploaded(), Errno::Invalid)?;
    let window = Window::load(tx, ino, round_down(range.start)..range.end)?;
    let Some(window) = window else { return Ok(Packed::default()) };

    let (mut file, mut plan, mut rest) = (window.file, ReadPlan::default(), window.range.end);
    let gaps = window.hot.iter().flat_map(|hot| {
        window.uncovered(*hot, &window.cold).into_iter().map(move |gap| (hot, gap))
    });
    for (hot, Range { start, end: gap_end }) in gaps {
        let offset = offset + u64::from(plan.length);
        let end = gap_end.min(start + OBJECT_BYTES_MAX.saturating_sub(offset));
        let end = if end < gap_end { round_down(end).max(start) } else { end };
        if start < end {
            let extent = ColdExtent { ino, start, end, object, offset, is_cached: true };
            cold_extents::insert(tx, &mut file, extent)?;
            plan.parts.push(ReadPart { at: plan.length, span: hot.span(start, end) });
            plan.length += (end - start) as u32;
        }
        if end < gap_end {
            rest = end;
            break;
        }
    }

    tx.save_quietly(&file)?;
    let passed = |hot: &Extent| {
        round_up(hot.end).min(rest).saturating_sub(hot.start.max(window.range.start))
    };
    let passed_bytes = window.hot.iter().map(passed).sum();
    let rest = Some(rest).filter(|rest| *rest < range.end.min(file.size));
    Ok(Packed { plan, passed_bytes, rest })
}

/// One step of retiring the blocks of a region, from `offset` on, whose bytes the store has.
/// Returns where it goes on. A region without blocks leaves the queue.
pub(crate) fn evict(tx: &mut Transaction, region: Region, offset: u64) -> Result<Option<u64>> {
    let (ino, whole) = (region.ino, region.range());
    if let Some(window) = Window::load(tx, ino, offset..whole.end)? {
        evict_window(tx, &window)?;
        if window.range.end < whole.end.min(window.file.size) {
            return Ok(Some(window.range.end));
        }
    }

    if let Some(queued) = regions::find(tx, ino, region.index)?
        && Window::load(tx, ino, whole)?.is_none()
    {
        regions::remove(tx, queued)?;
    }
    Ok(None)
}

fn evict_window(tx: &mut Transaction, window: &Window) -> Result<()> {
    let mut file = window.file;
    let stored = cold_extents::stored(tx, &file, window.range.clone())?;
    let stored = Vec::from_iter(stored.into_iter().map(|it| it.extent));

    for &hot in &window.hot {
        let mut at = hot.start.max(window.range.start);
        let end = round_up(hot.end).min(window.range.end);
        for kept in window.uncovered(hot, &stored) {
            retire(tx, &mut file, at..round_down(kept.start))?;
            at = round_up(kept.end);
        }
        retire(tx, &mut file, at..end)?;
    }
    tx.save_quietly(&file)
}

/// `blocks` belong to one hot extent.
fn retire(tx: &mut Transaction, file: &mut Inode, blocks: Range<u64>) -> Result<()> {
    if blocks.is_empty() {
        return Ok(());
    }
    let step = extents::cut(tx, file.ino, blocks.clone())?;
    subtract(&mut file.counts.blocks, step.blocks)?;

    let mut cached: Vec<_> = cold_extents::scan(tx, file, blocks.clone()).collect::<Result<_>>()?;
    cached.retain(|extent| extent.is_cached);
    cached.iter().try_for_each(|extent| cold_extents::take(tx, file, *extent, blocks.clone()))?;
    let mut parts = cached.into_iter().filter_map(|extent| extent.within(blocks.clone()));
    parts.try_for_each(|part| {
        cold_extents::insert(tx, file, ColdExtent { is_cached: false, ..part })
    })
}

/// One step of queueing the data from before the tier, by the times of its files. Returns whether
/// there is more.
pub(crate) fn queue_older_data(tx: &mut Transaction, now_seconds: u64) -> Result<bool> {
    let state: TierState = tx.get(RowId::Tier)?.ok_or(Malformed("tier"))?;
    let mut next = state.unqueued;
    ensure(next.is_none() || !areas::is_overdrawn(tx.totals()?), Errno::NoSpace)?;

    for _ in 0..STEP_ITEMS_MAX {
        let Some(FilePosition { ino, offset }) = next else { break };
        let file = tx.find_inode(ino)?;
        let size = file.map_or(0, |file| file.size);
        let extent = extents::scan(tx, ino, offset..size).next().transpose()?;
        let (Some(file), Some(extent)) = (file, extent) else {
            next = next_inode(tx, ino)?.map(|ino| FilePosition { ino, offset: 0 });
            continue;
        };

        let index = extent.start.max(offset) / REGION_BYTES;
        let range = Region { seconds: 0, ino, index }.range();
        if regions::find(tx, ino, index)?.is_none() {
            let seconds = file.ctime.seconds.max(0).cast_unsigned().min(now_seconds);
            regions::touch(tx, ino, range.clone(), seconds)?;
        }
        next = Some(FilePosition { ino, offset: range.end });
    }

    tx.update(RowId::Tier, &TierState { unqueued: next, ..state })?;
    Ok(next.is_some())
}

/// The next number that has any rows.
fn next_inode(tx: &Transaction, ino: Ino) -> Result<Option<Ino>> {
    let Some(after) = ino.0.checked_add(1) else { return Ok(None) };
    let row = RowId::Inode(Ino(after)).scan(tx.rows()).next().transpose()?;
    Ok(row.map(|row| RowId::first_number(&row.key)).transpose()?.map(Ino))
}
