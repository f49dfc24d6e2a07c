//! Free and retired runs of blocks, and where new data goes. Must never know about files.
//!
//! `reuse_after_fence`: a block that loses its owner is retired, and only the server frees it.

use crate::error::{Result, ensure};
use crate::keys::RowId;
use crate::transaction::Transaction;
use crate::values::{ADDRESS_MAX, Empty, is_whole_blocks, round_down, run_of, subtract};
use spline_files::codec::Malformed;
use spline_files::limits::{BLOCK_BYTES, PART_BYTES};
use spline_files::{Errno, Span};

/// Bytes at the start of the volume, for the superblocks and the journal: chunk 0.
pub const RESERVED_BYTES: u64 = 16 << 20;
/// A run of this length lets the next small files lie side by side.
const PREFERRED_RUN_BYTES: u64 = 256 << 10;
/// Most room that other files leave behind a growing file. Without it, two logs would take turns
/// block by block.
const GAP_BYTES_MAX: u64 = 8 << 20;

/// A table of runs, none of which touches another.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Runs {
    Free,
    Retired,
}

impl Runs {
    /// The runs that end at `end` or later.
    pub(crate) fn scan(self, tx: &Transaction, end: u64) -> impl Iterator<Item = Result<Span>> {
        tx.scan(self.id(end)).map(|row| row.and_then(|row| Ok(run_of(row.number, row.value)?)))
    }

    /// Adds `span`, and merges it with its neighbours.
    pub(crate) fn add(self, tx: &mut Transaction, span: Span) -> Result<()> {
        // `tree_is_whole`: a block has one owner. A release leaves this scan to the checker.
        let has_two_owners = cfg!(debug_assertions) && self.other().overlaps(tx, span);
        ensure(!has_two_owners, Malformed("run"))?;

        let near: Vec<_> = self.scan(tx, span.address).take(2).collect::<Result<_>>()?;
        if self == Self::Retired {
            tx.effects.retired.push(span);
        }

        let mut merged = span;
        for run in near.into_iter().filter(|run| run.address <= span.end()) {
            ensure(run.end() == span.address || run.address == span.end(), Malformed("run"))?;
            self.remove(tx, run)?;
            merged = Span::between(merged.address.min(run.address), merged.end().max(run.end()));
        }
        self.insert(tx, merged)
    }

    /// Removes `part`, which lies within `run`.
    pub(crate) fn take(self, tx: &mut Transaction, run: Span, part: Span) -> Result<()> {
        self.remove(tx, run)?;
        let rests =
            [Span::between(run.address, part.address), Span::between(part.end(), run.end())];
        rests.into_iter().filter(|rest| rest.length > 0).try_for_each(|rest| self.insert(tx, rest))
    }

    fn containing(self, tx: &Transaction, address: u64) -> Result<Option<Span>> {
        Ok(self.scan(tx, address + 1).next().transpose()?.filter(|run| run.address <= address))
    }

    /// False if the rows cannot be read.
    fn overlaps(self, tx: &Transaction, span: Span) -> bool {
        matches!(self.scan(tx, span.address + 1).next(), Some(Ok(run)) if run.address < span.end())
    }

    fn other(self) -> Self {
        match self {
            Self::Free => Self::Retired,
            Self::Retired => Self::Free,
        }
    }

    fn id(self, end: u64) -> RowId<'static> {
        match self {
            Self::Free => RowId::Free { end },
            Self::Retired => RowId::Retired { end },
        }
    }

    fn insert(self, tx: &mut Transaction, run: Span) -> Result<()> {
        if self == Self::Free {
            tx.totals()?.free_bytes += run.length;
            tx.insert(RowId::FreeBySize { length: run.length, end: run.end() }, &Empty)?;
        } else {
            tx.totals()?.retired_bytes += run.length;
        }
        tx.insert(self.id(run.end()), &run.length)
    }

    fn remove(self, tx: &mut Transaction, run: Span) -> Result<()> {
        if self == Self::Free {
            subtract(&mut tx.totals()?.free_bytes, run.length)?;
            tx.remove_known(RowId::FreeBySize { length: run.length, end: run.end() }, &Empty)?;
        } else {
            subtract(&mut tx.totals()?.retired_bytes, run.length)?;
        }
        tx.remove_known(self.id(run.end()), &run.length)
    }
}

/// The blocks that a write needs.
#[derive(Clone, Copy)]
pub(crate) struct Demand {
    pub(crate) length: u64,
    /// The address that would continue the file's extent.
    pub(crate) continues: Option<u64>,
    /// The bytes that are likely to be appended later.
    pub(crate) growth: u64,
    /// The file offset that a new run should equal, modulo [`PART_BYTES`].
    pub(crate) aligns_with: Option<u64>,
}

impl Demand {
    /// Its place in `run`, if all of it fits there with its alignment.
    fn within(self, run: Span) -> Option<Span> {
        let gap = self.aligns_with.map_or(0, |at| at.wrapping_sub(run.address) % PART_BYTES);
        let span = Span { address: run.address + gap, length: self.length };
        (span.end() <= run.end()).then_some(span)
    }

    fn at_start_of(self, run: Span) -> Span {
        Span { length: self.length.min(run.length), ..run }
    }
}

/// Takes at least one free block, and as much of `demand` as lies together.
pub(crate) fn allocate(tx: &mut Transaction, demand: Demand) -> Result<Span> {
    ensure(tx.totals()?.free_bytes >= demand.length, Errno::NoSpace)?;

    let next = demand.continues.map(|address| Runs::Free.containing(tx, address));
    let next_address = tx.header()?.next_address;
    if let Some(run) = next.transpose()?.flatten() {
        let span = demand.at_start_of(run);
        if (span.address..span.end()).contains(&next_address) {
            tx.header()?.next_address = span.end();
        }
        return Runs::Free.take(tx, run, span).map(|()| span);
    }

    let behind_last = Runs::Free.containing(tx, next_address)?.and_then(|run| {
        let is_gap = next_address - run.address <= GAP_BYTES_MAX;
        let room = if is_gap { Span::between(next_address, run.end()) } else { run };
        Some((run, demand.within(room)?))
    });
    let (run, span) = match behind_last {
        Some(place) => place,
        None => {
            let run = choose_run(tx, demand)?;
            (run, demand.within(run).unwrap_or(demand.at_start_of(run)))
        }
    };

    let gap = demand.growth.min(GAP_BYTES_MAX) / PART_BYTES * PART_BYTES;
    tx.header()?.next_address = run.end().min(span.end() + gap);
    Runs::Free.take(tx, run, span).map(|()| span)
}

fn choose_run(tx: &Transaction, demand: Demand) -> Result<Span> {
    // No scan finds the longest run, so ask for less and less.
    let aligned = demand.length + demand.aligns_with.map_or(0, |_| PART_BYTES - BLOCK_BYTES);
    let halves = std::iter::successors(Some(demand.length), |&length| {
        (length > BLOCK_BYTES).then_some(length / 2)
    });
    // A shorter run may be the gap behind another growing file.
    let roomy = (demand.growth >= PART_BYTES).then_some(aligned + GAP_BYTES_MAX);
    for length in roomy.into_iter().chain([aligned.max(PREFERRED_RUN_BYTES), aligned]).chain(halves)
    {
        if let Some(run) = best_fit(tx, length)? {
            return Ok(run);
        }
    }
    Err(Malformed("free space").into())
}

/// The shortest free run of at least `length` bytes.
pub(crate) fn best_fit(tx: &Transaction, length: u64) -> Result<Option<Span>> {
    let Some(row) = RowId::FreeBySize { length, end: 0 }.scan(tx.rows()).next() else {
        return Ok(None);
    };
    match RowId::parse(&row?.key)? {
        RowId::FreeBySize { length, end } => Ok(Some(run_of(end, length)?)),
        _ => Err(Malformed("key").into()),
    }
}

/// Retires the free blocks that touch `span` within its first and last part. Returns it with them.
pub(crate) fn widen_retired(tx: &mut Transaction, span: Span) -> Result<Span> {
    let (mut start, mut end) = (span.address, span.end());
    if !start.is_multiple_of(PART_BYTES)
        && let Some(run) = Runs::Free.containing(tx, start - 1)?
    {
        start = run.address.max(start / PART_BYTES * PART_BYTES);
        retire_free(tx, run, Span::between(start, span.address))?;
    }
    if !end.is_multiple_of(PART_BYTES)
        && let Some(run) = Runs::Free.containing(tx, end)?
    {
        end = run.end().min(end.next_multiple_of(PART_BYTES));
        retire_free(tx, run, Span::between(span.end(), end))?;
    }
    Ok(Span::between(start, end))
}

fn retire_free(tx: &mut Transaction, run: Span, part: Span) -> Result<()> {
    Runs::Free.take(tx, run, part)?;
    Runs::Retired.add(tx, part)
}

/// Frees retired blocks.
pub(crate) fn free(tx: &mut Transaction, span: Span) -> Result<()> {
    ensure(is_whole_blocks(span), Errno::Invalid)?;
    let run = Runs::Retired.containing(tx, span.address)?.filter(|run| span.end() <= run.end());

    Runs::Retired.take(tx, run.ok_or(Errno::Invalid)?, span)?;
    Runs::Free.add(tx, span)
}

pub(crate) fn grow(tx: &mut Transaction, size: u64) -> Result<()> {
    ensure(size <= ADDRESS_MAX, Errno::Invalid)?;
    let (old, new) = (tx.header()?.size, round_down(size));
    if new <= old {
        return Ok(());
    }

    tx.header()?.size = new;
    Runs::Free.add(tx, Span::between(old, new))
}
