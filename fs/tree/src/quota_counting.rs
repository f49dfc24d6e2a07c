//! Passes a quota, or its removal, down a tree that is in use, in bounded steps.
//!
//! Each inode names the quota in which it counts. That is the quota of its directory, except behind
//! the position in the directory's `Uncounted` row. A directory gets such a row when its own quota
//! changes, and an inode inherits the quota when a step reaches it or when it gets a new name. So a
//! quota covers its whole tree once it has no such rows, whatever was renamed meanwhile.
//!
//! The border of a quota does not depend on the steps. So a replay has the same result without them
//! (`change_once`).

use crate::areas;
use crate::error::Result;
use crate::keys::RowId;
use crate::transaction::{STEP_ITEMS_MAX, Transaction};
use crate::values::{COUNTING_VERSION, Inode, Listed, Share};
use spline_files::codec::{Codec, Malformed};
use spline_files::{Ino, Quota, QuotaState};

/// Where the next step begins. The directories take turns, so that no rename starves one.
#[derive(Clone, Copy, Debug, Default)]
pub struct CountCursor {
    quota: Option<Ino>,
    directory: Ino,
}

impl CountCursor {
    fn row_id(self) -> RowId<'static> {
        RowId::Uncounted { quota: self.quota, directory: self.directory }
    }
}

/// A directory, and the position up to which its names are counted.
struct Uncounted {
    place: CountCursor,
    position: u64,
}

/// False only if no directory has uncounted names.
pub(crate) fn is_under_way(tx: &Transaction) -> bool {
    CountCursor::default().row_id().scan_outer(tx.rows()).next().is_some()
}

/// A step lengthens rows, and its checkpoint takes new pages.
pub(crate) fn has_room(tx: &mut Transaction) -> Result<bool> {
    Ok(tx.pool_room > 0 && areas::are_enough(tx.totals()?))
}

pub(crate) fn state(tx: &mut Transaction, quota: Ino) -> Result<QuotaState> {
    let first = RowId::Uncounted { quota: Some(quota), directory: Ino::default() };
    let uncounted = tx.scan::<u64>(first).next().transpose()?;
    Ok(match uncounted {
        None => QuotaState::InForce,
        Some(_) if has_room(tx)? => QuotaState::Counting,
        Some(_) => QuotaState::WaitsForSpace,
    })
}

/// Returns the number of names that it has looked at.
pub(crate) fn step(tx: &mut Transaction, cursor: &mut CountCursor, limit: usize) -> Result<usize> {
    let (limit, mut names, mut directories) = (limit.min(STEP_ITEMS_MAX), 0, 0);
    while names + directories < limit {
        let next = match first_from(tx, *cursor)? {
            None => first_from(tx, CountCursor::default())?,
            found => found,
        };
        let Some(next) = next else { break };

        *cursor =
            CountCursor { directory: Ino(next.place.directory.0.wrapping_add(1)), ..next.place };
        names += count_names(tx, &next, limit - names - directories)?;
        directories += 1;
    }
    Ok(names)
}

fn first_from(tx: &Transaction, cursor: CountCursor) -> Result<Option<Uncounted>> {
    let Some(row) = cursor.row_id().scan_outer(tx.rows()).next().transpose()? else {
        return Ok(None);
    };
    let RowId::Uncounted { quota, directory } = RowId::parse(&row.key)? else {
        return Err(Malformed("key").into());
    };
    let place = CountCursor { quota, directory };
    Ok(Some(Uncounted { place, position: u64::from_bytes(row.value)? }))
}

fn count_names(tx: &mut Transaction, uncounted: &Uncounted, limit: usize) -> Result<usize> {
    let CountCursor { quota, directory } = uncounted.place;
    let first = RowId::Position { directory, position: uncounted.position.saturating_add(1) };
    let names: Vec<_> = tx.scan::<Listed>(first).take(limit).collect::<Result<_>>()?;
    for name in &names {
        let mut inode = tx.find_inode(name.value.ino)?.ok_or(Malformed("name"))?;
        inherit(tx, &mut inode, quota)?;
    }

    match names.last() {
        Some(last) if names.len() == limit => tx.update(uncounted.place.row_id(), &last.number)?,
        _ => tx.remove(uncounted.place.row_id())?,
    }
    Ok(names.len())
}

/// Gives an inode the `quota` of a directory in which it has a name. A file with several names
/// stays in the first quota that has counted it.
pub(crate) fn inherit(tx: &mut Transaction, inode: &mut Inode, quota: Option<Ino>) -> Result<()> {
    // A directory may have moved below one that still counts in the quota which it has lost.
    if inode.extras.quota == quota || inode.begins_quota() || quota == Some(inode.ino) {
        return Ok(());
    }

    inode.extras.may_cross_quota = !inode.is_directory() && inode.links > 1;
    let kept = if inode.extras.may_cross_quota { quota_of(tx, inode)? } else { None };
    transfer(tx, inode, kept.or(quota))
}

/// Moves an inode to another quota, whatever the limits of that are, and saves it.
pub(crate) fn transfer(tx: &mut Transaction, inode: &mut Inode, quota: Option<Ino>) -> Result<()> {
    let old = *inode;
    inode.extras.quota = quota;
    tx.update(RowId::Inode(inode.ino), inode)?;

    if let Some(quota) = quota {
        let exceeds_quota = tx.exceeds_quota;
        tx.recount(quota, Share::default(), inode.share())?;
        tx.exceeds_quota = exceeds_quota;
    }
    release(tx, &old)?;

    if inode.counts.names > 0 {
        tx.header()?.version = COUNTING_VERSION;
        tx.put(RowId::Uncounted { quota, directory: inode.ino }, &0_u64)?;
    }
    Ok(())
}

/// Takes an inode that was deleted or transferred out of its quota. The limits end with the
/// quota's directory, and the row with the last inode.
pub(crate) fn release(tx: &mut Transaction, old: &Inode) -> Result<()> {
    if old.is_directory() {
        tx.remove(RowId::Uncounted { quota: old.extras.quota, directory: old.ino })?;
    }
    let Some(directory) = old.extras.quota else { return Ok(()) };
    tx.recount(directory, old.share(), Share::default())?;

    let quota = tx.quota(directory)?;
    if quota.files == 0 && quota_of(tx, old)?.is_none() {
        tx.remove(RowId::Quota(directory))?;
    } else if old.begins_quota() {
        tx.update(RowId::Quota(directory), &Quota { bytes_max: None, files_max: None, ..quota })?;
    }
    Ok(())
}

/// The quota in which an inode counts, unless that has been removed.
fn quota_of(tx: &mut Transaction, inode: &Inode) -> Result<Option<Ino>> {
    let Some(directory) = inode.extras.quota else { return Ok(None) };
    Ok(peek(tx, directory)?.is_some_and(|it| it.begins_quota()).then_some(directory))
}

/// The quota within whose border a directory lies, also if that has not counted it yet.
pub(crate) fn quota_around(tx: &mut Transaction, directory: &Inode) -> Result<Option<Ino>> {
    if !is_under_way(tx) {
        return Ok(directory.extras.quota);
    }
    find_upwards(tx, directory.ino, &Inode::begins_quota)
}

/// Whether a file may get a name in a directory. A file does not know its directories, so while a
/// quota is being counted, any file without a quota may be one of its own.
pub(crate) fn may_link(tx: &mut Transaction, file: &Inode, directory: &Inode) -> Result<bool> {
    Ok(match (quota_of(tx, file)?, quota_around(tx, directory)?) {
        (None, Some(quota)) if file.is_unnamed() => {
            find_upwards(tx, file.parent, &Inode::begins_quota)? == Some(quota)
        }
        (None, Some(quota)) => state(tx, quota)? != QuotaState::InForce,
        (own, around) => own == around,
    })
}

/// The first wanted directory on the way from `ino` to the root.
pub(crate) fn find_upwards(
    tx: &mut Transaction,
    mut ino: Ino,
    is_wanted: &dyn Fn(&Inode) -> bool,
) -> Result<Option<Ino>> {
    let depth_max = tx.totals()?.inodes;
    for _ in 0..=depth_max {
        match peek(tx, ino)? {
            Some(directory) if is_wanted(&directory) => return Ok(Some(ino)),
            Some(directory) if ino != Ino::ROOT => ino = directory.parent,
            _ => return Ok(None),
        }
    }
    Err(Malformed("parent").into())
}

/// Does not touch the inode: no change of a mount moves a border, so none need be waited for.
fn peek(tx: &mut Transaction, ino: Ino) -> Result<Option<Inode>> {
    tx.get(RowId::Inode(ino))
}
