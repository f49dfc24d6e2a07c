//! The space that is set aside for the database, and when a file system counts as full.
//!
//! Areas are taken before the rows need them, so that a checkpoint never lacks room.

use crate::error::{Result, ensure};
use crate::keys::RowId;
use crate::space::{self, RESERVED_BYTES, Runs};
use crate::transaction::{STEP_ITEMS_MAX, Transaction};
use crate::values::{Empty, Header, Totals, subtract};
use spline_files::limits::EARLY_WRITE_BYTES_MAX;
use spline_files::{Errno, Span, Usage};
use std::collections::BTreeSet;

/// Bytes of the unit in which the database gets space.
pub const AREA_BYTES: u64 = 4 << 20;
/// What the database needs however few its rows are.
const BASE_BYTES: u64 = 32 << 20;
/// Pages are only partly full: their bytes for each byte of rows.
const PAGE_FACTOR: u64 = 3;
/// Checkpoints copy the pages that they change: the copies' bytes for each byte of rows.
const COPY_FACTOR: u64 = 6;
const COPY_BYTES_MAX: u64 = 256 << 20;
/// Areas that are taken ahead of need.
const SPARE_AREAS: u64 = 2;
/// A surplus of up to this many areas is kept, so that areas do not come and go.
const SURPLUS_AREAS_MAX: u64 = 4;
/// This share of the volume is taken at once, while there are free runs as long as an area.
const VOLUME_SHARE: u64 = 64;
const SHARE_BYTES_MAX: u64 = 16 << 30;

fn share(header: &Header) -> u64 {
    (header.size / VOLUME_SHARE).min(SHARE_BYTES_MAX) / AREA_BYTES
}

fn needed(totals: &Totals) -> u64 {
    let copies = (COPY_FACTOR * totals.row_bytes).min(COPY_BYTES_MAX);
    (BASE_BYTES + PAGE_FACTOR * totals.row_bytes + copies).div_ceil(AREA_BYTES)
}

fn wanted(totals: &Totals) -> u64 {
    needed(totals) + SPARE_AREAS
}

/// Room for all writes that mounts may acknowledge before they hear that space is low.
pub(crate) fn early_bytes(totals: &Totals) -> u64 {
    (2 * EARLY_WRITE_BYTES_MAX).saturating_mul(totals.mounts + 1)
}

pub(crate) fn is_space_low(totals: &Totals) -> bool {
    totals.free_bytes < early_bytes(totals) || totals.areas < wanted(totals)
}

/// Whether rows that are never refused have outgrown the areas, and eat into [`BASE_BYTES`].
pub(crate) fn is_overdrawn(totals: &Totals) -> bool {
    needed(totals) > totals.areas + SPARE_AREAS
}

pub(crate) fn usage(header: Header, granted_bytes: u64) -> Usage {
    let totals = header.totals;
    Usage {
        total_bytes: header.size,
        free_bytes: (totals.free_bytes + totals.retired_bytes).saturating_add(granted_bytes),
        metadata_bytes: totals.areas.saturating_mul(AREA_BYTES).saturating_add(RESERVED_BYTES),
        inodes: totals.inodes,
        inodes_max: None,
    }
}

pub(crate) fn list(tx: &Transaction) -> Result<Vec<u64>> {
    tx.scan::<Empty>(RowId::Area { address: 0 }).map(|row| Ok(row?.number)).collect()
}

/// Takes the areas that the rows want, as far as there are any.
pub(crate) fn reserve(tx: &mut Transaction) -> Result<()> {
    let share = share(tx.header()?);
    take(tx, share)
}

pub(crate) fn ensure_enough(tx: &mut Transaction) -> Result<()> {
    reserve(tx)?;
    ensure(are_enough(tx.totals()?), Errno::NoSpace)
}

pub(crate) fn are_enough(totals: &Totals) -> bool {
    totals.areas >= needed(totals)
}

pub(crate) fn balance(tx: &mut Transaction, mapped: &[u64]) -> Result<()> {
    let target =
        wanted(tx.totals()?).max(mapped.len() as u64 + SPARE_AREAS).max(share(tx.header()?));
    let surplus = tx.totals()?.areas.saturating_sub(target);
    if surplus <= SURPLUS_AREAS_MAX {
        return take(tx, target);
    }

    let mapped = BTreeSet::from_iter(mapped);
    let unmapped = list(tx)?.into_iter().filter(|address| !mapped.contains(address));
    for address in unmapped.take(STEP_ITEMS_MAX.min(surplus as usize)) {
        tx.remove_known(RowId::Area { address }, &Empty)?;
        subtract(&mut tx.totals()?.areas, 1)?;
        Runs::Retired.add(tx, Span { address, length: AREA_BYTES })?;
    }
    Ok(())
}

fn take(tx: &mut Transaction, count_min: u64) -> Result<()> {
    for _ in 0..STEP_ITEMS_MAX {
        let totals = tx.totals()?;
        if totals.areas >= wanted(totals).max(count_min) {
            break;
        }
        let Some(run) = space::best_fit(tx, AREA_BYTES)? else { break };

        let address = run.end() - AREA_BYTES;
        Runs::Free.take(tx, run, Span { address, length: AREA_BYTES })?;
        tx.insert(RowId::Area { address }, &Empty)?;
        tx.totals()?.areas += 1;
    }
    Ok(())
}
