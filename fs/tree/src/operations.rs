//! Passes each change and query to its module, and decides what a full file system refuses.

use crate::error::{Result, ensure};
use crate::keys::RowId;
use crate::transaction::{Progress, Request, Transaction};
use crate::values::{Inode, SETGID, ensure_time};
use crate::{areas, contents, directories, extents, inodes, locks, names, quotas, xattrs};
use spline_files::codec::Malformed;
use spline_files::{Change, Errno, FileType, MountId, Query, Value};

pub(crate) fn change(tx: &mut Transaction, request: Request, change: &Change) -> Result<Progress> {
    ensure_time(request.time)?;
    // After a snapshot an overwrite takes space too.
    let is_pool_full = tx.pool_room == 0 && !request.is_replay;
    ensure(!is_pool_full || !matches!(change, Change::Write(_)), Errno::NoSpace)?;

    let (growth, before) = (tx.growth, *tx.totals()?);
    let progress = execute(tx, request, change)?;
    ensure(!tx.exceeds_quota || request.is_replay, Errno::QuotaExceeded)?;

    let needs_room = match change {
        Change::Create(_) | Change::CreateUnnamed { .. } => tx.totals()?.inodes > before.inodes,
        Change::Write(_) => tx.totals()?.free_bytes < before.free_bytes || tx.has_split_extent,
        // A punch of several steps splits no extent, so it is never refused halfway.
        Change::Fallocate(_) => tx.has_split_extent,
        // They have a limit of their own, and programs need them to read and to delete.
        Change::Lock { .. } => false,
        Change::Link { .. } | Change::Rename { .. } | Change::SetXattr { .. } | Change::Map(_) => {
            true
        }
        Change::Unlink(_)
        | Change::RemoveDirectory(_)
        | Change::SetAttributes { .. }
        | Change::RemoveXattr { .. }
        | Change::DropLocks { .. } => false,
    };
    if needs_room && tx.growth > growth && !request.is_replay {
        // A punch gives space back, and the data of a map has taken its space already.
        let spares_pool = matches!(change, Change::Fallocate(_) | Change::Map(_));
        ensure(!is_pool_full || spares_pool, Errno::NoSpace)?;
        areas::ensure_enough(tx)?;
    }
    Ok(progress)
}

fn execute(tx: &mut Transaction, request: Request, change: &Change) -> Result<Progress> {
    let now = request.time;
    let done = |()| Progress::Done(Value::Done);
    match change {
        Change::Create(create) => names::create(tx, request, create),
        Change::Link { ino, link } => names::link(tx, request, *ino, link).map(Progress::Done),
        Change::CreateUnnamed { directory, mode, umask, user } => {
            let directory = directories::load(tx, *directory)?;
            let ino = inodes::create_unnamed(tx, request, &directory, *mode, *umask, *user)?;
            Ok(Progress::Done(Value::Inode(ino)))
        }
        Change::Unlink(link) => names::remove(tx, link, false, now).map(done),
        Change::RemoveDirectory(link) => names::remove(tx, link, true, now).map(done),
        Change::Rename { from, to, mode } => names::rename(tx, from, to, *mode, now).map(done),
        Change::SetAttributes { ino, changes } => contents::set_attributes(tx, *ino, changes, now),
        Change::Write(write) => contents::write(tx, write, now),
        Change::Map(map) => contents::map(tx, request, map),
        Change::Fallocate(fallocate) => contents::fallocate(tx, request, fallocate),
        Change::SetXattr { ino, name, value, mode, clears_setgid } => {
            let mut inode = Inode { ctime: now, ..tx.inode(*ino)? };
            xattrs::set(tx, &mut inode, name, value, *mode)?;
            if *clears_setgid && name == xattrs::ACCESS_ACL {
                inode.mode.0 &= !SETGID;
            }
            tx.save(&inode).map(done)
        }
        Change::RemoveXattr { ino, name } => {
            let mut inode = Inode { ctime: now, ..tx.inode(*ino)? };
            xattrs::remove(tx, &mut inode, name)?;
            tx.save(&inode).map(done)
        }
        Change::Lock { ino, lock } => locks::set(tx, request, *ino, *lock),
        Change::DropLocks { ino, owners } => {
            locks::release_owners(tx, request.mount, *ino, owners).map(done)
        }
    }
}

pub(crate) fn query(tx: &mut Transaction, mount: MountId, query: &Query) -> Result<Value> {
    Ok(match *query {
        Query::Lookup(ref link) => {
            directories::load(tx, link.directory)?;
            Value::Inode(directories::find(tx, link)?.ok_or(Errno::NotFound)?.inode.ino)
        }
        Query::Attributes(ino) | Query::Open(ino) => Value::Inode(tx.inode(ino)?.ino),
        Query::Target(ino) => {
            ensure(tx.inode(ino)?.mode.is(FileType::Symlink), Errno::Invalid)?;
            Value::Bytes(tx.get(RowId::Target(ino))?.ok_or(Malformed("symbolic link"))?)
        }
        Query::List { directory, after, count } => {
            Value::Entries(directories::list(tx, directory, after, count)?)
        }
        Query::ListFromStart { directory, count } => Value::FirstEntries {
            entries: directories::list(tx, directory, 0, count)?,
            last_position: tx.inode(directory)?.last_position,
        },
        Query::Xattr { ino, ref name } => {
            let inode = tx.inode(ino)?;
            xattrs::ensure_name(name)?;
            Value::Bytes(xattrs::find(tx, &inode, name)?.ok_or(Errno::NoXattr)?)
        }
        Query::XattrNames(ino) => {
            let inode = tx.inode(ino)?;
            let names = xattrs::names(tx, &inode)?.into_iter();
            Value::Bytes(names.flat_map(|name| name.into_iter().chain([0])).collect())
        }
        Query::TestLock { ino, lock } => locks::test(tx, mount, ino, lock)?,
        Query::Seek { ino, offset, finds_hole } => {
            let file = contents::regular_file(tx, ino)?;
            Value::Offset(extents::seek(tx, &file, offset, finds_hole)?)
        }
        Query::Usage(ino) => Value::Usage(quotas::usage(tx, ino)?),
        Query::Read { .. } | Query::ReadOrLocate { .. } | Query::Sync => {
            return Err(Errno::Invalid.into());
        }
    })
}
