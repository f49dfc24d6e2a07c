//! The locks of `fcntl` and `flock`. Must never know who waits.
//!
//! A file's locks are one row: each new lock is compared with them all, and may replace them all.

use crate::error::{Result, ensure};
use crate::keys::RowId;
use crate::transaction::{Progress, Request, Transaction};
use crate::values::{Counters, HeldLock, subtract};
use spline_files::limits::{FILE_LOCKS_MAX, LOCKS_MAX};
use spline_files::{Errno, Ino, Lock, LockFamily, LockInfo, LockOwner, LockType, MountId, Value};
use std::collections::BTreeSet;

const OFFSET_MAX: u64 = i64::MAX as u64;
/// An unlock that splits a lock may exceed the limits, but only by this factor.
const EXCESS_FACTOR: usize = 2;

impl HeldLock {
    fn new(mount: MountId, lock: Lock) -> Result<Self> {
        let lock = match lock.owner.family {
            LockFamily::Fcntl => lock,
            LockFamily::Flock => Lock { first: 0, last: OFFSET_MAX, ..lock },
        };
        let new = Self { mount, lock };
        ensure(new.is_range_valid(), Errno::Invalid)?;
        Ok(new)
    }

    pub(crate) fn is_range_valid(&self) -> bool {
        self.lock.first <= self.lock.last && self.lock.last <= OFFSET_MAX
    }

    pub(crate) fn has_owner_of(&self, other: &Self) -> bool {
        self.mount == other.mount && self.lock.owner == other.lock.owner
    }

    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        self.lock.first <= other.lock.last && other.lock.first <= self.lock.last
    }

    pub(crate) fn blocks(&self, other: &Self) -> bool {
        use LockType::{Exclusive, Shared};
        let types = (self.lock.lock_type, other.lock.lock_type);
        matches!(types, (Exclusive, Exclusive | Shared) | (Shared, Exclusive))
            && self.overlaps(other)
            && self.lock.owner.family == other.lock.owner.family
            && !self.has_owner_of(other)
    }

    fn with_range(self, first: u64, last: u64) -> Self {
        Self { lock: Lock { first, last, ..self.lock }, ..self }
    }
}

pub(crate) fn test(tx: &mut Transaction, mount: MountId, ino: Ino, lock: Lock) -> Result<Value> {
    tx.inode(ino)?;
    let new = HeldLock::new(mount, lock)?;
    Ok(match load(tx, ino)?.iter().find(|held| held.blocks(&new)) {
        Some(held) if held.mount == mount => Value::Lock(held.lock),
        Some(held) => Value::Lock(Lock { pid: 0, ..held.lock }),
        None => Value::Done,
    })
}

pub(crate) fn set(
    tx: &mut Transaction,
    request: Request,
    ino: Ino,
    lock: Lock,
) -> Result<Progress> {
    let new = HeldLock::new(request.mount, lock)?;
    let unlocks = lock.lock_type == LockType::Unlocked;
    if !unlocks {
        tx.inode(ino)?;
        tx.get::<Counters>(RowId::Counters(request.mount))?.ok_or(Errno::Stale)?;
    }

    let old = load(tx, ino)?;
    let mut replaced = old.iter().filter(|held| held.has_owner_of(&new) && held.overlaps(&new));
    if let Some(blocker) = old.iter().find(|held| held.blocks(&new)) {
        if lock.owner.family == LockFamily::Flock && replaced.next().is_some() {
            // Linux drops the old lock first. The refusal that follows is never replayed.
            release(tx, ino, |held| held.has_owner_of(&new))?;
            tx.effects.needs_commit = true;
            return Ok(Progress::Again);
        }
        tx.blocker = Some(blocker.mount);
        return Err(Errno::Again.into());
    }

    let locks = with_lock(&old, new);
    store(tx, ino, old.len(), &locks)?;
    if locks.len() > old.len() {
        let factor = if unlocks || request.is_replay { EXCESS_FACTOR } else { 1 };
        let fits = request.is_replay || tx.totals()?.locks <= LOCKS_MAX * factor as u64;
        ensure(fits && locks.len() <= FILE_LOCKS_MAX * factor, Errno::TooManyLocks)?;
    }

    if lock.lock_type != LockType::Exclusive
        && replaced.any(|held| held.lock.lock_type != lock.lock_type)
    {
        tx.effects.unlocked.push(ino);
    }
    Ok(Progress::Done(Value::Done))
}

/// Splits and merges the locks of the owner of `new`.
fn with_lock(old: &[HeldLock], mut new: HeldLock) -> Vec<HeldLock> {
    let Lock { first, last, lock_type, .. } = new.lock;
    let with_neighbours = new.with_range(first.saturating_sub(1), last + 1);

    let mut locks = Vec::new();
    for &held in old {
        if !held.has_owner_of(&new) || !held.overlaps(&with_neighbours) {
            locks.push(held);
        } else if held.lock.lock_type == lock_type {
            new.lock.first = new.lock.first.min(held.lock.first);
            new.lock.last = new.lock.last.max(held.lock.last);
        } else {
            if held.lock.first < first {
                locks.push(held.with_range(held.lock.first, first - 1));
            }
            if held.lock.last > last {
                locks.push(held.with_range(last + 1, held.lock.last));
            }
        }
    }

    locks.extend((lock_type != LockType::Unlocked).then_some(new));
    locks.sort_by_key(|held| held.lock.first);
    locks
}

pub(crate) fn release(
    tx: &mut Transaction,
    ino: Ino,
    is_released: impl Fn(&HeldLock) -> bool,
) -> Result<()> {
    let mut locks = load(tx, ino)?;
    let old_count = locks.len();
    locks.retain(|held| !is_released(held));
    if locks.len() == old_count {
        return Ok(());
    }

    tx.effects.unlocked.push(ino);
    store(tx, ino, old_count, &locks)
}

pub(crate) fn release_owners(
    tx: &mut Transaction,
    mount: MountId,
    ino: Ino,
    owners: &[LockOwner],
) -> Result<()> {
    let sortable = |owner: &LockOwner| (owner.family as u8, owner.id);
    let owners = BTreeSet::from_iter(owners.iter().map(sortable));
    release(tx, ino, |held| held.mount == mount && owners.contains(&sortable(&held.lock.owner)))
}

pub(crate) fn release_mount(tx: &mut Transaction, mount: MountId) -> Result<()> {
    let own = list(tx, usize::MAX)?.into_iter().filter(|info| info.mount == mount);
    let files = BTreeSet::from_iter(own.map(|info| info.ino));
    files.into_iter().try_for_each(|ino| release(tx, ino, |held| held.mount == mount))
}

pub(crate) fn list(tx: &Transaction, limit: usize) -> Result<Vec<LockInfo>> {
    let mut infos = Vec::new();
    for row in tx.scan::<Vec<HeldLock>>(RowId::Locks(Ino(0))).take(limit) {
        let row = row?;
        let (ino, locks) = (Ino(row.number), row.value.into_iter().take(limit - infos.len()));
        infos.extend(locks.map(|HeldLock { mount, lock }| LockInfo { ino, mount, lock }));
    }
    Ok(infos)
}

fn load(tx: &mut Transaction, ino: Ino) -> Result<Vec<HeldLock>> {
    tx.touched.insert(ino);
    Ok(tx.get(RowId::Locks(ino))?.unwrap_or_default())
}

fn store(tx: &mut Transaction, ino: Ino, old_count: usize, locks: &Vec<HeldLock>) -> Result<()> {
    let total = &mut tx.totals()?.locks;
    subtract(total, old_count as u64)?;
    *total += locks.len() as u64;
    if locks.is_empty() { tx.remove(RowId::Locks(ino)) } else { tx.put(RowId::Locks(ino), locks) }
}
