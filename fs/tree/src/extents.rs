//! Where the volume has the bytes of files. Callers check offsets, and own sizes and times.
//!
//! `data_before_record`: every byte that an extent gains is written, with data or with zeros.

use crate::cold_extents;
use crate::error::{Result, ensure};
use crate::keys::RowId;
use crate::space::{self, Demand, Runs};
use crate::tier_values::StoredExtent;
use crate::transaction::{Piece, STEP_ITEMS_MAX, Transaction};
use crate::values::{Extent, Inode, round_down, round_up, subtract};
use bytes::Bytes;
use spline_files::codec::Malformed;
use spline_files::limits::{BLOCK_BYTES, EXTENTS_MAX, PART_BYTES};
use spline_files::{Errno, ExtentList, FileExtent, Ino, Span};
use std::ops::Range;

/// Behind so many extents without a hole, a seek reports the end of the file, as POSIX allows.
const SEEK_EXTENTS_MAX: usize = 16_384;
/// Data up to this length is copied whole when it needs padding.
const COPIED_BYTES_MAX: usize = 16 << 10;
static ZEROS: [u8; BLOCK_BYTES as usize] = [0; _];

/// How to read a range of a file.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ReadPlan {
    /// Of the result, which ends with the file at the latest.
    pub length: u32,
    /// In order. All other bytes of the result are zeros.
    pub parts: Vec<ReadPart>,
    /// The bytes that only the store has. They replace those of the parts.
    pub cold: Vec<StoredExtent>,
}

/// Bytes of a read that lie together.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadPart {
    /// Their offset in the result.
    pub at: u32,
    /// Their place in the volume.
    pub span: Span,
}

/// What [`cut`] has done.
pub(crate) struct Cut {
    pub(crate) blocks: u64,
    /// The offset of the first extent that is left for a further step.
    pub(crate) rest: Option<u64>,
}

/// The extents that have bytes in `range`.
pub(crate) fn scan(
    tx: &Transaction,
    ino: Ino,
    range: Range<u64>,
) -> impl Iterator<Item = Result<Extent>> {
    let mut last_end = 0;
    let extents = tx.scan(RowId::Extent { ino, end: range.start + 1 }).map(move |row| {
        let row = row?;
        let extent = Extent::from_row(row.number, row.value)?;
        ensure(extent.start >= last_end, Malformed("extent"))?;
        last_end = extent.end;
        Ok(extent)
    });
    extents.take_while(move |extent| match extent {
        Ok(extent) => extent.start.max(range.start) < range.end,
        Err(_) => true,
    })
}

fn insert(tx: &mut Transaction, ino: Ino, extent: Extent) -> Result<()> {
    tx.insert(RowId::Extent { ino, end: extent.end }, &extent.span(extent.start, extent.end))
}

fn remove(tx: &mut Transaction, ino: Ino, extent: Extent) -> Result<()> {
    tx.remove_known(RowId::Extent { ino, end: extent.end }, &extent.span(extent.start, extent.end))
}

pub(crate) fn plan_read(
    tx: &mut Transaction,
    file: &Inode,
    at: u64,
    length: u32,
) -> Result<ReadPlan> {
    let start = at.min(file.size);
    let end = file.size.min(start + u64::from(length));
    let mut cold = cold_extents::stored(tx, file, start..end)?;
    cold.retain(|stored| !stored.extent.is_cached);

    let parts = scan(tx, file.ino, start..end).map(|extent| {
        let extent = extent?;
        let from = extent.start.max(start);
        Ok(ReadPart { at: (from - start) as u32, span: extent.span(from, extent.end.min(end)) })
    });
    Ok(ReadPlan { length: (end - start) as u32, parts: parts.collect::<Result<_>>()?, cold })
}

/// The extents from `offset` on, as many as fit into an answer. The caller adds the epoch.
pub(crate) fn list(tx: &Transaction, file: &Inode, offset: u64) -> Result<ExtentList> {
    let (size, offset) = (file.size, offset.min(file.size));
    let found = scan(tx, file.ino, offset..size).take(EXTENTS_MAX + 1);
    let mut found: Vec<_> = found.collect::<Result<_>>()?;

    let mut start = found.first().map_or(offset, |first| first.start.min(offset));
    let mut end = found.get(EXTENTS_MAX).map_or(size, |next| next.start);
    if file.extras.cold_bytes > 0 {
        start = offset;
        for (count, cold) in cold_extents::scan(tx, file, offset..end).enumerate() {
            let cold = cold?;
            if !cold.is_cached || count == EXTENTS_MAX {
                end = cold.start.max(offset);
                break;
            }
        }
    }

    found.retain(|extent| extent.start < end);
    let extents = found.into_iter().map(|extent| FileExtent {
        offset: extent.start,
        span: extent.span(extent.start, extent.end.min(size)),
    });
    Ok(ExtentList { epoch: 0, version: file.version, size, start, end, extents: extents.collect() })
}

/// The blocks with data from that of `offset` on, hot or cold, by their starts. They may overlap.
fn data_ranges(
    tx: &Transaction,
    file: &Inode,
    offset: u64,
) -> impl Iterator<Item = Result<Range<u64>>> {
    let range = round_down(offset)..file.size;
    let hot = scan(tx, file.ino, range.clone()).map(|it| it.map(|it| it.start..round_up(it.end)));
    let cold = cold_extents::scan(tx, file, range)
        .map(|it| it.map(|it| round_down(it.start)..round_up(it.end)));

    let (mut hot, mut cold) = (hot.peekable(), cold.peekable());
    std::iter::from_fn(move || match (hot.peek(), cold.peek()) {
        (Some(Ok(first)), Some(Ok(other))) if other.start < first.start => cold.next(),
        (None, _) | (_, Some(Err(_))) => cold.next(),
        _ => hot.next(),
    })
}

/// The first offset from `offset` on whose block has data.
pub(crate) fn next_data(tx: &Transaction, file: &Inode, offset: u64) -> Result<Option<u64>> {
    let first = data_ranges(tx, file, offset).next().transpose()?;
    Ok(first.map(|range| range.start.max(offset)).filter(|found| *found < file.size))
}

/// The bytes of the blocks in `range` that have no data. For a file of very many extents it may
/// return less.
pub(crate) fn hole_bytes(tx: &Transaction, file: &Inode, range: Range<u64>) -> Result<u64> {
    let (mut at, end, mut holes) = (round_down(range.start), round_up(range.end), 0);
    for (count, data) in data_ranges(tx, file, at).enumerate() {
        let data = data?;
        if data.start >= end {
            break;
        }
        if count == SEEK_EXTENTS_MAX {
            return Ok(holes + end.saturating_sub(at).saturating_sub(file.share().bytes));
        }
        holes += data.start.saturating_sub(at);
        at = at.max(data.end);
    }
    Ok(holes + end.saturating_sub(at))
}

/// The next data or hole. A block counts as data as a whole.
pub(crate) fn seek(tx: &Transaction, file: &Inode, offset: u64, finds_hole: bool) -> Result<u64> {
    ensure(offset < file.size, Errno::PastEnd)?;
    if !finds_hole {
        return Ok(next_data(tx, file, offset)?.ok_or(Errno::PastEnd)?);
    }

    let (mut hole, mut ranges) = (offset, data_ranges(tx, file, offset));
    for _ in 0..SEEK_EXTENTS_MAX {
        match ranges.next().transpose()? {
            Some(range) if range.start <= hole => hole = hole.max(range.end),
            _ => return Ok(hole.min(file.size)),
        }
    }
    Ok(file.size)
}

/// Overwrites the blocks that the file has, and allocates the others.
pub(crate) fn write(
    tx: &mut Transaction,
    file: &mut Inode,
    offset: u64,
    data: &Bytes,
) -> Result<()> {
    let end = offset + data.len() as u64;
    let with_neighbours = round_down(offset).saturating_sub(BLOCK_BYTES)..end + 1;
    let old: Vec<_> = match file.counts.blocks {
        0 => Vec::new(),
        _ => scan(tx, file.ino, with_neighbours).collect::<Result<_>>()?,
    };
    let mut ahead = old.iter().copied().peekable();
    let mut new = Vec::from_iter(ahead.next_if(|extent| round_up(extent.end) <= offset));

    let mut at = offset;
    while at < end {
        let (extent, room) = match ahead.next_if(|extent| extent.start <= at) {
            Some(extent) => (extent, extent.blocks()),
            None => {
                let start = round_down(at);
                let demand = Demand {
                    length: ahead.peek().map_or(round_up(end), |next| next.start) - start,
                    continues: new.last().map(|last| last.blocks().end()),
                    growth: if end == file.size { file.counts.blocks * BLOCK_BYTES } else { 0 },
                    aligns_with: (end - offset >= PART_BYTES).then_some(start),
                };
                let room = space::allocate(tx, demand)?;
                file.counts.blocks += room.length / BLOCK_BYTES;
                (Extent { start, end: start, address: room.address }, room)
            }
        };

        let stop = end.min(extent.start + room.length);
        let part = data.slice((at - offset) as usize..(stop - offset) as usize);
        add_pieces(&mut tx.effects.data, extent, at, part);
        push_merged(&mut new, Extent { end: extent.end.max(stop), ..extent });
        at = stop;
    }
    ahead.for_each(|extent| push_merged(&mut new, extent));

    if new != old {
        old.into_iter().try_for_each(|extent| remove(tx, file.ino, extent))?;
        new.into_iter().try_for_each(|extent| insert(tx, file.ino, extent))?;
    }
    Ok(())
}

/// Puts whole blocks that are written already in the place of those at `offset`.
pub(crate) fn map(tx: &mut Transaction, file: &mut Inode, offset: u64, span: Span) -> Result<()> {
    let mapped = Extent { start: offset, end: offset + span.length, address: span.address };
    let mut rest = Some(offset);
    while let Some(start) = rest {
        let step = cut(tx, file.ino, start..mapped.end)?;
        subtract(&mut file.counts.blocks, step.blocks)?;
        rest = step.rest;
    }
    file.counts.blocks += span.length / BLOCK_BYTES;

    let neighbours = scan(tx, file.ino, offset.saturating_sub(1)..mapped.end + 1);
    let mut all: Vec<_> = neighbours.collect::<Result<_>>()?;
    all.iter().try_for_each(|extent| remove(tx, file.ino, *extent))?;
    all.insert(all.partition_point(|extent| extent.start < offset), mapped);

    let mut merged = Vec::new();
    all.into_iter().for_each(|extent| push_merged(&mut merged, extent));
    merged.into_iter().try_for_each(|extent| insert(tx, file.ino, extent))
}

fn push_merged(extents: &mut Vec<Extent>, next: Extent) {
    match extents.last_mut() {
        Some(last) if last.end == next.start && last.blocks().end() == next.address => {
            last.end = next.end;
        }
        _ => extents.push(next),
    }
}

/// Writes `data` at the file offset `at`. Beyond the extent's end, zeros fill the gap before the
/// data. They also fill new blocks up, so that the pieces of small files touch one another. An old
/// block may have synced bytes whose truncation is not durable yet.
fn add_pieces(pieces: &mut Vec<Piece>, extent: Extent, at: u64, mut data: Bytes) {
    let end = at + data.len() as u64;
    let before = at.saturating_sub(extent.end) as usize;
    let after = if extent.end == extent.start { (round_up(end) - end) as usize } else { 0 };

    let mut address = extent.address_of(at.min(extent.end));
    let mut add = |before: usize, mut data: Bytes, after: usize| {
        if before + after > 0 {
            data = [&ZEROS[..before], &data, &ZEROS[..after]].concat().into();
        }
        let length = data.len() as u64;
        pieces.push(Piece { address, data });
        address += length;
    };
    if data.len() <= COPIED_BYTES_MAX {
        return add(before, data, after);
    }

    if before > 0 {
        add(before, data.split_to((round_up(at) - at) as usize), 0);
    }
    if after > 0 {
        add(0, data.split_to(data.len() - (end % BLOCK_BYTES) as usize), 0);
    }
    add(0, data, after);
}

/// One step of removing `range`, which ends at a block boundary, from the extents.
pub(crate) fn cut(tx: &mut Transaction, ino: Ino, range: Range<u64>) -> Result<Cut> {
    let extents = scan(tx, ino, range.clone()).take(STEP_ITEMS_MAX + 1);
    let extents: Vec<_> = extents.collect::<Result<_>>()?;

    let mut blocks = 0;
    for &extent in extents.iter().take(STEP_ITEMS_MAX) {
        remove(tx, ino, extent)?;
        tx.has_split_extent |= extent.start < range.start && extent.end > range.end;
        if extent.start < range.start {
            insert(tx, ino, Extent { end: range.start, ..extent })?;
        }
        if extent.end > range.end {
            let address = extent.address_of(range.end);
            insert(tx, ino, Extent { start: range.end, address, ..extent })?;
        }

        let start = round_up(range.start.max(extent.start));
        let unused = extent.span(start, round_up(range.end.min(extent.end)));
        if unused.length > 0 {
            Runs::Retired.add(tx, unused)?;
            blocks += unused.length / BLOCK_BYTES;
        }
    }
    Ok(Cut { blocks, rest: extents.get(STEP_ITEMS_MAX).map(|extent| extent.start) })
}

/// One step of making `range` read as zeros. Returns whether it was the last.
pub(crate) fn punch(tx: &mut Transaction, file: &mut Inode, range: Range<u64>) -> Result<bool> {
    let end = if range.end >= file.size { round_up(file.size) } else { range.end };
    if cold_extents::drop_cached(tx, file, round_down(end)..end)? {
        return Ok(false);
    }
    let cold = cold_extents::cut(tx, file, range.start..end, STEP_ITEMS_MAX)?;
    tx.effects.ends_batch |= cold.had_cached;

    // Cached extents that remain need their blocks.
    let stop = cold.rest.unwrap_or(end);
    let step = cut(tx, file.ino, range.start..round_down(stop))?;
    subtract(&mut file.counts.blocks, step.blocks)?;
    if step.rest.or(cold.rest).is_some() {
        return Ok(false);
    }

    // No extent can start within a block, so the last bytes are overwritten.
    let start = range.start.max(round_down(end));
    let last = scan(tx, file.ino, start..end).next().transpose()?;
    if let Some(extent) = last {
        let data = Bytes::from_static(&ZEROS[..(end.min(extent.end) - start) as usize]);
        tx.effects.data.push(Piece { address: extent.address_of(start), data });
    }
    Ok(true)
}
