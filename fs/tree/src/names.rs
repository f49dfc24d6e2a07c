//! Changes of names: create, link, unlink and rename. The kernel has checked the permissions.

use crate::directories::{self, Child};
use crate::error::{Result, ensure};
use crate::keys::RowId;
use crate::transaction::{Progress, Request, Transaction};
use crate::values::{Empty, Inode};
use crate::{contents, inodes, quota_counting, xattrs};
use spline_files::codec::Malformed;
use spline_files::limits::LINKS_MAX;
use spline_files::{
    AttributeChanges, Create, Errno, FileType, IfExists, Ino, Link, RenameMode, Time, User, Value,
};

/// No directory can be moved to a greater depth. A path reaches half as far.
const DEPTH_MAX: usize = 4096;
const ROOT_UID: u32 = 0;
const OWNER_READS_WRITES: u32 = 0o600;
const GROUP_READS_WRITES: u32 = 0o060;
const OTHER_READS_WRITES: u32 = 0o006;

pub(crate) fn create(tx: &mut Transaction, request: Request, create: &Create) -> Result<Progress> {
    let mut directory = directories::load(tx, create.link.directory)?;
    if let Some(Child { inode, .. }) = directories::find(tx, &create.link)? {
        return open_existing(tx, &inode, create, request.time);
    }

    let inode = inodes::create(tx, request, &directory, create)?;
    directories::set(tx, &mut directory, &create.link, None, Some(&inode))?;
    save_modified(tx, directory, request.time)?;
    Ok(Progress::Done(Value::Inode(inode.ino)))
}

/// The kernel believes that it creates the file, so it checks no permission. `Stale` makes it look
/// the name up again, once. The file server sees to it that the second attempt wins.
fn open_existing(
    tx: &mut Transaction,
    file: &Inode,
    create: &Create,
    now: Time,
) -> Result<Progress> {
    ensure(create.if_exists != IfExists::Fail && create.mode.is(FileType::Regular), Errno::Exists)?;
    let has_acl = xattrs::find(tx, file, xattrs::ACCESS_ACL)?.is_some();
    let opens = file.mode.is(FileType::Regular) && is_evidently_allowed(file, has_acl, create.user);
    ensure(opens, Errno::Stale)?;
    if create.if_exists == IfExists::Open {
        return Ok(Progress::Done(Value::Inode(file.ino)));
    }

    let clears_setuid = create.user.uid != ROOT_UID;
    let changes = AttributeChanges { size: Some(0), clears_setuid, ..Default::default() };
    contents::set_attributes(tx, file.ino, &changes, now)
}

/// Whether `user` may read and write, whatever its further groups are.
fn is_evidently_allowed(file: &Inode, has_acl: bool, user: User) -> bool {
    let needed = match user.uid {
        ROOT_UID => return true,
        uid if uid == file.owner.uid => OWNER_READS_WRITES,
        _ if has_acl => return false,
        _ if user.gid == file.owner.gid => GROUP_READS_WRITES,
        _ => GROUP_READS_WRITES | OTHER_READS_WRITES,
    };
    file.mode.0 & needed == needed
}

pub(crate) fn link(tx: &mut Transaction, request: Request, ino: Ino, link: &Link) -> Result<Value> {
    let inode = tx.inode(ino)?;
    let mut directory = directories::load(tx, link.directory)?;
    ensure(directories::find(tx, link)?.is_none(), Errno::Exists)?;
    ensure(!inode.is_directory(), Errno::NotPermitted)?;
    ensure(inode.links > 0 || inode.is_unnamed(), Errno::NotFound)?;
    // A replay may lack the step that has brought the file into its directory's quota.
    let is_inside = request.is_replay || quota_counting::may_link(tx, &inode, &directory)?;
    ensure(is_inside, Errno::CrossesQuota)?;
    ensure(inode.links < LINKS_MAX, Errno::TooManyLinks)?;

    directories::set(tx, &mut directory, link, None, Some(&inode))?;
    if inode.is_unnamed() {
        tx.remove_known(RowId::Orphan(ino), &Empty)?;
    }
    let mut inode = Inode { links: inode.links + 1, parent: Ino::default(), ..inode };
    quota_counting::inherit(tx, &mut inode, directory.extras.quota)?;
    tx.save(&Inode { ctime: request.time, ..inode })?;
    save_modified(tx, directory, request.time)?;
    Ok(Value::Inode(ino))
}

pub(crate) fn remove(
    tx: &mut Transaction,
    link: &Link,
    is_directory: bool,
    now: Time,
) -> Result<()> {
    let mut directory = directories::load(tx, link.directory)?;
    let child = directories::find(tx, link)?.ok_or(Errno::NotFound)?;

    drop_link(tx, child.inode, &directory, is_directory, now)?;
    directories::set(tx, &mut directory, link, Some(&child), None)?;
    save_modified(tx, directory, now)
}

pub(crate) fn rename(
    tx: &mut Transaction,
    from: &Link,
    to: &Link,
    mode: RenameMode,
    now: Time,
) -> Result<()> {
    let mut directory = directories::load(tx, from.directory)?;
    let destination = directories::load(tx, to.directory)?;
    let source = directories::find(tx, from)?.ok_or(Errno::NotFound)?;
    let target = directories::find(tx, to)?;
    ensure(destination.links > 0, Errno::NotFound)?;
    if from.directory != to.directory {
        let quota = quota_counting::quota_around(tx, &directory)?;
        ensure(quota_counting::quota_around(tx, &destination)? == quota, Errno::CrossesQuota)?;
    }
    let exchanged = match (mode, target) {
        (RenameMode::NoReplace, Some(_)) => return Err(Errno::Exists.into()),
        (RenameMode::Exchange, None) => return Err(Errno::NotFound.into()),
        (_, Some(target)) if target.inode.ino == source.inode.ino => return Ok(()),
        (RenameMode::Exchange, Some(target)) => Some(target.inode),
        _ => None,
    };

    move_inode(tx, source.inode, &destination, now)?;
    if let Some(inode) = exchanged {
        move_inode(tx, inode, &directory, now)?;
    } else if let Some(target) = target {
        drop_link(tx, target.inode, &destination, source.inode.is_directory(), now)?;
    }

    directories::set(tx, &mut directory, from, Some(&source), exchanged.as_ref())?;
    if to.directory != from.directory {
        save_modified(tx, directory, now)?;
        directory = destination;
    }
    directories::set(tx, &mut directory, to, target.as_ref(), Some(&source.inode))?;
    save_modified(tx, directory, now)
}

fn move_inode(tx: &mut Transaction, mut inode: Inode, parent: &Inode, now: Time) -> Result<()> {
    if inode.is_directory() && inode.parent != parent.ino {
        ensure_outside(tx, parent.ino, inode.ino)?;
        inode.parent = parent.ino;
        tx.effects.needs_commit = true;
    }
    quota_counting::inherit(tx, &mut inode, parent.extras.quota)?;
    tx.save(&Inode { ctime: now, ..inode })
}

fn ensure_outside(tx: &mut Transaction, mut directory: Ino, moved: Ino) -> Result<()> {
    for _ in 0..DEPTH_MAX {
        ensure(directory != moved, Errno::Invalid)?;
        if directory == Ino::ROOT {
            return Ok(());
        }
        directory = tx.find_inode(directory)?.ok_or(Malformed("parent"))?.parent;
    }
    Err(Errno::Loop.into())
}

/// Takes a link from an inode, which must be an empty directory or no directory, as expected.
fn drop_link(
    tx: &mut Transaction,
    mut inode: Inode,
    directory: &Inode,
    expects_directory: bool,
    now: Time,
) -> Result<()> {
    inode.links = match (expects_directory, inode.is_directory()) {
        (true, false) => return Err(Errno::NotDirectory.into()),
        (false, true) => return Err(Errno::IsDirectory.into()),
        (true, true) if inode.counts.names > 0 => return Err(Errno::NotEmpty.into()),
        (true, true) => 0,
        (false, false) => inode.links.checked_sub(1).ok_or(Malformed("count"))?,
    };

    if inode.links == 0 {
        tx.insert(RowId::Orphan(inode.ino), &Empty)?;
        // No step finds an orphan, and it may stay open.
        let quota = quota_counting::quota_around(tx, directory)?;
        quota_counting::inherit(tx, &mut inode, quota)?;
    }
    tx.save(&Inode { ctime: now, ..inode })
}

fn save_modified(tx: &mut Transaction, mut directory: Inode, now: Time) -> Result<()> {
    directory.mark_modified(now);
    tx.save(&directory)
}
