//! Changes of an existing inode's data, size and attributes. Must never know its names.

use crate::error::{Result, ensure};
use crate::transaction::{Progress, Request, Transaction};
use crate::values::{Inode, ensure_time};
use crate::{cleanup, cold_extents, extents, grants, quotas, regions, xattrs};
use spline_files::limits::{BLOCK_BYTES, FILE_BYTES_MAX, IO_BYTES_MAX};
use spline_files::{
    AttributeChanges, Errno, Fallocate, FileType, Ino, Map, Mode, Time, Value, Write,
};

/// Most cold extents that one step of a write replaces: four for each block.
const COLD_EXTENTS_MAX: usize = 4 * IO_BYTES_MAX / BLOCK_BYTES as usize;

pub(crate) fn regular_file(tx: &mut Transaction, ino: Ino) -> Result<Inode> {
    let inode = tx.inode(ino)?;
    ensure(!inode.is_directory(), Errno::IsDirectory)?;
    ensure(inode.mode.is(FileType::Regular), Errno::Invalid)?;
    Ok(inode)
}

pub(crate) fn write(tx: &mut Transaction, write: &Write, now: Time) -> Result<Progress> {
    let mut file = regular_file(tx, write.ino)?;
    ensure(write.data.len() <= IO_BYTES_MAX, Errno::Invalid)?;
    let offset = write.offset.unwrap_or(file.size);
    let end = end_of(offset, write.data.len() as u64)?;
    if write.data.is_empty() {
        return Ok(Progress::Done(Value::Done));
    }
    if cold_extents::drop_cached(tx, &mut file, offset..end)? {
        return tx.save_quietly(&file).map(|()| Progress::Again);
    }
    let old_size = file.size;
    if !try_grow(tx, &mut file, end)? {
        return Ok(Progress::Again);
    }

    let (cold_bytes, blocks) = (file.extras.cold_bytes, file.counts.blocks);
    let rest = cold_extents::cut(tx, &mut file, offset..end, COLD_EXTENTS_MAX)?.rest;
    let replaced_bytes = cold_bytes - file.extras.cold_bytes;
    let stop = rest.unwrap_or(end);
    extents::write(tx, &mut file, offset, &write.data.slice(..(stop - offset) as usize))?;
    regions::touch(tx, file.ino, offset..stop, seconds_of(now))?;
    if rest.is_some() {
        return tx.save(&Inode { size: old_size, ..file }).map(|()| Progress::Again);
    }

    drop_privileges(tx, &mut file, write.clears_setuid)?;
    file.mark_modified(now);
    tx.save(&file)?;
    // A block that is partly hot and partly cold counts twice, which must not refuse an overwrite.
    let new_blocks = file.counts.blocks.saturating_sub(blocks);
    tx.exceeds_quota &=
        replaced_bytes == 0 || new_blocks > replaced_bytes.div_ceil(BLOCK_BYTES) + 1;
    Ok(Progress::Done(Value::Done))
}

/// Has the same result as the `write` of its data, which is what a mount replays.
pub(crate) fn map(tx: &mut Transaction, request: Request, map: &Map) -> Result<Progress> {
    let mut file = regular_file(tx, map.ino)?;
    let fits = map.offset.is_multiple_of(BLOCK_BYTES) && map.span.length <= IO_BYTES_MAX as u64;
    ensure(fits, Errno::Invalid)?;
    if !try_grow(tx, &mut file, end_of(map.offset, map.span.length)?)? {
        return Ok(Progress::Again);
    }

    grants::take(tx, request.grantee, map.span)?;
    tx.effects.needs_commit |= !grants::has_room_for_replays(tx)?;
    let range = map.offset..map.offset + map.span.length;
    let cut = cold_extents::cut(tx, &mut file, range.clone(), COLD_EXTENTS_MAX)?;
    ensure(cut.rest.is_none(), Errno::Again)?;
    extents::map(tx, &mut file, map.offset, map.span)?;
    regions::touch(tx, file.ino, range, seconds_of(request.time))?;

    drop_privileges(tx, &mut file, map.clears_setuid)?;
    file.mark_modified(request.time);
    tx.save(&file)?;
    Ok(Progress::Done(Value::Done))
}

pub(crate) fn fallocate(
    tx: &mut Transaction,
    request: Request,
    call: &Fallocate,
) -> Result<Progress> {
    let mut file = regular_file(tx, call.ino)?;
    ensure(call.length > 0, Errno::Invalid)?;
    let end = end_of(call.offset, call.length)?;
    if !call.punches && !request.is_replay {
        let holes = extents::hole_bytes(tx, &file, call.offset..end)?;
        ensure_room(tx, file.ino, holes)?;
    }

    let old_size = file.size;
    if !call.keeps_size && !try_grow(tx, &mut file, end)? {
        return Ok(Progress::Again);
    }

    // FUSE does not say whether this caller may keep setuid.
    drop_privileges(tx, &mut file, true)?;
    if call.punches && !extents::punch(tx, &mut file, call.offset..end)? {
        // A replay may need other steps, so only the last one sets size, times and version.
        tx.save(&Inode { size: old_size, ..file })?;
        return Ok(Progress::Again);
    }

    file.mark_modified(request.time);
    tx.save(&file)?;
    Ok(Progress::Done(Value::Done))
}

/// Refuses what could not be written to a file now. It reserves nothing.
fn ensure_room(tx: &mut Transaction, ino: Ino, bytes: u64) -> Result<()> {
    ensure(quotas::room(tx, ino)?.is_none_or(|room| bytes <= room), Errno::QuotaExceeded)?;
    ensure(bytes <= quotas::usage(tx, ino)?.free_bytes, Errno::NoSpace)
}

pub(crate) fn set_attributes(
    tx: &mut Transaction,
    ino: Ino,
    changes: &AttributeChanges,
    now: Time,
) -> Result<Progress> {
    let mut inode = if changes.size.is_some() { regular_file(tx, ino)? } else { tx.inode(ino)? };
    changes.atime.into_iter().chain(changes.mtime).try_for_each(ensure_time)?;

    if let Some(size) = changes.size {
        ensure(size <= FILE_BYTES_MAX, Errno::FileTooLarge)?;
        if size < inode.size {
            inode.size = size;
            cleanup::trim_from(tx, &mut inode, size)?;
        } else if !try_grow(tx, &mut inode, size)? {
            return Ok(Progress::Again);
        }
        inode.mark_modified(now);
    }

    let clears_setuid = changes.clears_setuid || changes.uid.or(changes.gid).is_some();
    if (clears_setuid || changes.size.is_some()) && !inode.is_directory() {
        drop_privileges(tx, &mut inode, clears_setuid)?;
    }
    if let Some(permissions) = changes.permissions {
        ensure(!inode.mode.is(FileType::Symlink), Errno::Unsupported)?;
        inode.mode.0 = inode.mode.0 & !Mode::PERMISSIONS | permissions & Mode::PERMISSIONS;
        xattrs::apply_mode_to_acl(tx, &mut inode)?;
    }

    inode.owner.uid = changes.uid.unwrap_or(inode.owner.uid);
    inode.owner.gid = changes.gid.unwrap_or(inode.owner.gid);
    inode.atime = changes.atime.unwrap_or(inode.atime);
    inode.mtime = changes.mtime.unwrap_or(inode.mtime);
    inode.ctime = now;
    tx.save(&inode)?;
    Ok(Progress::Done(Value::Inode(ino)))
}

fn seconds_of(time: Time) -> u64 {
    time.seconds.max(0).cast_unsigned()
}

fn end_of(offset: u64, length: u64) -> Result<u64, Errno> {
    offset.checked_add(length).filter(|&end| end <= FILE_BYTES_MAX).ok_or(Errno::FileTooLarge)
}

/// Raises the size to at least `size`. If truncated data would show again, trims a step instead.
fn try_grow(tx: &mut Transaction, file: &mut Inode, size: u64) -> Result<bool> {
    if size > file.size && file.needs_trim {
        cleanup::trim(tx, file.ino)?;
        return Ok(false);
    }
    file.size = file.size.max(size);
    Ok(true)
}

/// What `FUSE_HANDLE_KILLPRIV_V2` asks of a write, a truncation and a change of the owner.
fn drop_privileges(tx: &mut Transaction, inode: &mut Inode, clears_setuid: bool) -> Result<()> {
    if clears_setuid {
        inode.clear_setuid();
    }
    xattrs::store(tx, inode, xattrs::CAPABILITY, None)
}
