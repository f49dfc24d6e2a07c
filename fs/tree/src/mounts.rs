//! The recorded mounts, with their inode numbers and stored answers. Must never know connections.

use crate::error::{Result, ensure};
use crate::keys::RowId;
use crate::transaction::{STEP_ITEMS_MAX, Transaction};
use crate::values::{Counters, Inode, Mount, StoredAnswer, subtract};
use crate::{areas, locks};
use spline_files::codec::Malformed;
use spline_files::limits::{MOUNT_REQUESTS_MAX, MOUNTS_MAX};
use spline_files::{ChangeNumber, Errno, Hello, Ino, MountId};

/// Inode numbers that a mount takes at a time. Range 0 has only the root.
pub(crate) const RANGE_INODES: u64 = 1 << 16;
const ANSWERS_MAX: u64 = 2 * MOUNT_REQUESTS_MAX as u64;
/// Enough for the calls that a mount has under way, if it confirms its answers.
const ANSWERS_WHEN_FULL_MAX: u64 = 64;

/// A recorded mount.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MountRow {
    /// From its hello.
    pub id: MountId,
    /// From its hello.
    pub host: String,
    /// From its hello.
    pub path: String,
    /// Its last change.
    pub executed: ChangeNumber,
    /// A grace period has ended without it, so it must not replay.
    pub missed_grace: bool,
}

pub(crate) fn list(tx: &mut Transaction) -> Result<Vec<MountRow>> {
    let rows: Vec<_> = tx.scan(RowId::Mount(MountId(0))).collect::<Result<_>>()?;
    let mounts = rows.into_iter().map(|row| {
        let (id, Mount { host, path, missed_grace }) = (MountId(row.number), row.value);
        let Counters { executed, .. } = tx.get(RowId::Counters(id))?.ok_or(Malformed("mount"))?;
        Ok(MountRow { id, host, path, executed, missed_grace })
    });
    mounts.collect()
}

pub(crate) fn add(tx: &mut Transaction, hello: &Hello) -> Result<()> {
    ensure(tx.get::<Mount>(RowId::Mount(hello.mount))?.is_none(), Errno::Exists)?;
    ensure(tx.totals()?.mounts < MOUNTS_MAX as u64, Errno::TooManyHandles)?;

    if tx.header()?.inode_ranges == 0 {
        let root = tx.inode(Ino::ROOT)?;
        tx.save(&Inode { owner: hello.user, ..root })?;
    }

    let mount = Mount { host: hello.host.clone(), path: hello.path.clone(), missed_grace: false };
    let mut counters = Counters::default();
    take_range(tx, &mut counters)?;
    tx.totals()?.mounts += 1;
    tx.insert(RowId::Mount(hello.mount), &mount)?;
    tx.insert(RowId::Counters(hello.mount), &counters)
}

pub(crate) fn set_missed_grace(
    tx: &mut Transaction,
    id: MountId,
    missed_grace: bool,
) -> Result<()> {
    let mount = tx.get(RowId::Mount(id))?.ok_or(Errno::Stale)?;
    tx.update(RowId::Mount(id), &Mount { missed_grace, ..mount })
}

pub(crate) fn remove(tx: &mut Transaction, mount: MountId) -> Result<()> {
    let Some(mut counters) = tx.get::<Counters>(RowId::Counters(mount))? else { return Ok(()) };
    delete_answers(tx, mount, &mut counters, ChangeNumber(u64::MAX), usize::MAX)?;
    locks::release_mount(tx, mount)?;

    subtract(&mut tx.totals()?.mounts, 1)?;
    tx.remove(RowId::Counters(mount))?;
    tx.remove(RowId::Mount(mount))
}

/// `change_once`: the number depends on no other mount, so a replay takes the same.
pub(crate) fn take_ino(tx: &mut Transaction, mount: MountId) -> Result<Ino> {
    let mut counters: Counters = tx.get(RowId::Counters(mount))?.ok_or(Errno::Stale)?;
    if counters.next_ino >= counters.end_ino {
        take_range(tx, &mut counters)?;
    }

    let ino = counters.next_ino;
    counters.next_ino.0 += 1;
    tx.update(RowId::Counters(mount), &counters)?;
    Ok(ino)
}

fn take_range(tx: &mut Transaction, counters: &mut Counters) -> Result<()> {
    let header = tx.header()?;
    header.inode_ranges += 1;
    let end = (header.inode_ranges + 1).checked_mul(RANGE_INODES);
    let end = end.filter(|end| !Ino(*end).is_of_snapshots()).ok_or(Errno::NoSpace)?;

    (counters.next_ino, counters.end_ino) = (Ino(end - RANGE_INODES), Ino(end));
    tx.effects.needs_commit = true;
    Ok(())
}

pub(crate) fn record(
    tx: &mut Transaction,
    mount: MountId,
    number: ChangeNumber,
    received: ChangeNumber,
    answer: Option<&StoredAnswer>,
) -> Result<()> {
    let mut counters: Counters = tx.get(RowId::Counters(mount))?.ok_or(Errno::Stale)?;
    ensure(answer.is_none() || number > counters.executed, Errno::Invalid)?;

    let (received, kept) = (received.min(counters.executed), counters.answers);
    delete_answers(tx, mount, &mut counters, received, STEP_ITEMS_MAX)?;
    if let Some(answer) = answer {
        ensure(counters.answers < ANSWERS_MAX, Errno::Invalid)?;
        // Answers to locks are short, and a refused unlock would leave its lock for ever.
        let piles_up =
            counters.answers >= kept.max(ANSWERS_WHEN_FULL_MAX) && !answer.changed.is_empty();
        ensure(!piles_up || !areas::is_overdrawn(tx.totals()?), Errno::NoSpace)?;
        counters.answers += 1;
        tx.insert(RowId::Answer { mount, number }, answer)?;
    }

    counters.executed = counters.executed.max(number);
    tx.update(RowId::Counters(mount), &counters)
}

fn delete_answers(
    tx: &mut Transaction,
    mount: MountId,
    counters: &mut Counters,
    last: ChangeNumber,
    limit: usize,
) -> Result<()> {
    if counters.answers == 0 || last <= counters.deleted {
        return Ok(());
    }
    let first = RowId::Answer { mount, number: ChangeNumber(counters.deleted.0 + 1) };
    let last_key = RowId::Answer { mount, number: last }.key();
    let rows = first.scan(tx.rows()).take(limit);
    let rows = rows.take_while(|row| !row.as_ref().is_ok_and(|row| row.key > last_key));

    for row in rows.collect::<Result<Vec<_>, _>>()? {
        counters.deleted = ChangeNumber(first.number(&row.key)?);
        subtract(&mut counters.answers, 1)?;
        tx.remove_row(row)?;
    }
    Ok(())
}
