//! New inodes, and what they inherit from their directories.

use crate::acl::MODE_BITS;
use crate::directories::{DOT_DOT_POSITION, EMPTY_LINKS};
use crate::error::{Result, ensure};
use crate::keys::RowId;
use crate::transaction::{Request, Transaction};
use crate::values::{Empty, Inode, SETGID, Share};
use crate::{mounts, quota_counting, xattrs};
use spline_files::limits::{BLOCK_BYTES, TARGET_BYTES_MAX};
use spline_files::{Create, Errno, FileType, Ino, Mode, Subject, Time, User};

const ROOT_MODE: Mode = Mode::new(FileType::Directory, 0o755);

pub(crate) fn create_root(tx: &mut Transaction, now: Time) -> Result<()> {
    insert(tx, &blank(Ino::ROOT, ROOT_MODE, Ino::ROOT, now))
}

pub(crate) fn create(
    tx: &mut Transaction,
    request: Request,
    directory: &Inode,
    create: &Create,
) -> Result<Inode> {
    let file_type = create.mode.file_type().ok_or(Errno::Invalid)?;
    let mut inode = child_of(tx, request, directory, create.mode, create.user)?;
    if matches!(file_type, FileType::BlockDevice | FileType::CharacterDevice) {
        inode.device = create.device;
    }

    if file_type == FileType::Symlink {
        ensure(!create.target.is_empty(), Errno::NotFound)?;
        ensure(create.target.len() <= TARGET_BYTES_MAX, Errno::NameTooLong)?;
        ensure(!create.target.contains(&0), Errno::Invalid)?;
        inode.mode = Mode::new(file_type, MODE_BITS);
        inode.size = create.target.len() as u64;
        tx.insert(RowId::Target(inode.ino), &create.target)?;
    } else {
        xattrs::inherit_acl(tx, directory, &mut inode, create.umask)?;
    }

    insert(tx, &inode)?;
    Ok(inode)
}

/// An orphan from the start, for `O_TMPFILE`.
pub(crate) fn create_unnamed(
    tx: &mut Transaction,
    request: Request,
    directory: &Inode,
    mode: Mode,
    umask: u32,
    user: User,
) -> Result<Ino> {
    ensure(mode.is(FileType::Regular), Errno::Invalid)?;
    ensure(directory.links > 0, Errno::NotFound)?;

    let child = child_of(tx, request, directory, mode, user)?;
    let mut file = Inode { links: 0, parent: directory.ino, ..child };
    // No step finds a file without a name.
    file.extras.quota = quota_counting::quota_around(tx, directory)?;
    xattrs::inherit_acl(tx, directory, &mut file, umask)?;

    insert(tx, &file)?;
    tx.insert(RowId::Orphan(file.ino), &Empty)?;
    Ok(file.ino)
}

fn child_of(
    tx: &mut Transaction,
    request: Request,
    directory: &Inode,
    mode: Mode,
    user: User,
) -> Result<Inode> {
    let ino = mounts::take_ino(tx, request.mount)?;
    let mut inode = blank(ino, mode, directory.ino, request.time);

    (inode.owner, inode.extras.quota) = (user, directory.extras.quota);
    if directory.mode.0 & SETGID != 0 {
        inode.owner.gid = directory.owner.gid;
        inode.mode.0 |= if inode.is_directory() { SETGID } else { 0 };
    }
    Ok(inode)
}

fn blank(ino: Ino, mode: Mode, parent: Ino, now: Time) -> Inode {
    let new = Inode { ino, mode, links: 1, atime: now, mtime: now, ctime: now, ..Inode::default() };
    if !new.is_directory() {
        return new;
    }
    Inode { links: EMPTY_LINKS, size: BLOCK_BYTES, parent, last_position: DOT_DOT_POSITION, ..new }
}

fn insert(tx: &mut Transaction, inode: &Inode) -> Result<()> {
    tx.touched.insert(inode.ino);
    tx.mark_changed(Subject::Inode(inode.ino));
    tx.totals()?.inodes += 1;
    if let Some(quota) = inode.extras.quota {
        tx.recount(quota, Share::default(), inode.share())?;
    }
    tx.insert(RowId::Inode(inode.ino), inode)
}
