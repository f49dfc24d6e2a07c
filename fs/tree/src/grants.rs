//! Space that is reserved for the direct writes of a connection. Must never know about files.
//!
//! `reuse_after_fence`: a late write may still reach a block of a grant. So the block goes to a
//! file only by a map, and is retired otherwise.

use crate::areas;
use crate::error::{Result, ensure};
use crate::keys::RowId;
use crate::space::{self, Demand, Runs};
use crate::transaction::{STEP_ITEMS_MAX, Transaction};
use crate::values::{Granted, Grantee, is_whole_blocks, run_of};
use spline_files::limits::GRANT_BYTES;
use spline_files::{Errno, Span, Usage};

/// Most bytes of one grantee: the grant in use, the next one, and what is not mapped yet.
const GRANTEE_BYTES_MAX: u64 = 4 * GRANT_BYTES;
/// The last of the free space goes only to files.
const FREE_BYTES_MIN: u64 = 4 * GRANT_BYTES;
/// A shorter run is not worth the commit that a grant takes.
const RUN_BYTES_MIN: u64 = GRANT_BYTES / 16;
/// Most data that a mount keeps for replays. The server's uncommitted data is no more either.
const REPLAY_BYTES_MAX: u64 = 64 << 20;

#[derive(Clone, Copy)]
struct Run {
    grantee: Grantee,
    span: Span,
}

/// The runs that end at `end` or later.
fn scan(tx: &Transaction, end: u64) -> impl Iterator<Item = Result<Run>> {
    tx.scan::<Granted>(RowId::Grant { end }).map(|row| {
        let row = row?;
        Ok(Run { grantee: row.value.grantee, span: run_of(row.number, row.value.length)? })
    })
}

fn sum(tx: &Transaction, counts: impl Fn(Grantee) -> bool) -> Result<u64> {
    scan(tx, 0).try_fold(0_u64, |sum, run| {
        let Run { grantee, span } = run?;
        Ok(if counts(grantee) { sum.saturating_add(span.length) } else { sum })
    })
}

fn insert(tx: &mut Transaction, Run { grantee, span }: Run) -> Result<()> {
    tx.insert(RowId::Grant { end: span.end() }, &Granted { grantee, length: span.length })
}

/// The usage of the whole file system, in which grants count as free.
pub(crate) fn usage(tx: &mut Transaction) -> Result<Usage> {
    Ok(areas::usage(*tx.header()?, sum(tx, |_| true)?))
}

pub(crate) fn reserve(tx: &mut Transaction, grantee: Grantee) -> Result<Option<Span>> {
    let totals = *tx.totals()?;
    let is_plenty = totals.free_bytes >= FREE_BYTES_MIN + areas::early_bytes(&totals)
        && !areas::is_space_low(&totals)
        && space::best_fit(tx, RUN_BYTES_MIN)?.is_some();
    if !is_plenty || sum(tx, |other| other == grantee)? > GRANTEE_BYTES_MAX - GRANT_BYTES {
        return Ok(None);
    }

    let demand = Demand { length: GRANT_BYTES, continues: None, growth: 0, aligns_with: Some(0) };
    let span = space::allocate(tx, demand)?;
    insert(tx, Run { grantee, span })?;
    Ok(Some(span))
}

/// Removes `part` from a grant. Changes nothing if it refuses.
pub(crate) fn take(tx: &mut Transaction, grantee: Grantee, part: Span) -> Result<()> {
    ensure(is_whole_blocks(part), Errno::Invalid)?;
    let run = scan(tx, part.end()).next().transpose()?;
    let run = run.filter(|run| run.grantee == grantee && run.span.address <= part.address);
    let whole = run.ok_or(Errno::Invalid)?.span;

    tx.remove(RowId::Grant { end: whole.end() })?;
    [Span::between(whole.address, part.address), Span::between(part.end(), whole.end())]
        .into_iter()
        .filter(|rest| rest.length > 0)
        .try_for_each(|span| insert(tx, Run { grantee, span }))
}

pub(crate) fn abandon(tx: &mut Transaction, grantee: Grantee, part: Span) -> Result<()> {
    take(tx, grantee, part)?;
    Runs::Retired.add(tx, part)
}

pub(crate) fn revoke(tx: &mut Transaction, is_connected: impl Fn(Grantee) -> bool) -> Result<bool> {
    let void = scan(tx, 0).filter(|run| !run.as_ref().is_ok_and(|run| is_connected(run.grantee)));
    let void: Vec<_> = void.take(STEP_ITEMS_MAX).collect::<Result<_>>()?;
    void.iter().try_for_each(|run| abandon(tx, run.grantee, run.span))?;
    Ok(!void.is_empty())
}

/// A map is replayed as a write, which takes free space instead of the grant.
pub(crate) fn has_room_for_replays(tx: &mut Transaction) -> Result<bool> {
    let totals = tx.totals()?;
    Ok(totals.free_bytes >= REPLAY_BYTES_MAX.saturating_mul(totals.mounts + 1))
}
