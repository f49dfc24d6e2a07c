//! Extended attributes, and the ACLs among them. Callers save the inodes that they pass.

use crate::acl::{Acl, MODE_BITS};
use crate::error::{Result, ensure};
use crate::keys::RowId;
use crate::transaction::Transaction;
use crate::values::{Inode, subtract};
use bytes::Bytes;
use spline_files::codec::Malformed;
use spline_files::limits::{
    FILE_XATTR_BYTES_MAX, FILE_XATTRS_MAX, NAME_BYTES_MAX, XATTR_BYTES_MAX,
};
use spline_files::{Errno, FileType, XattrMode};

pub(crate) const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
pub(crate) const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";
pub(crate) const CAPABILITY: &[u8] = b"security.capability";
const USER: &[u8] = b"user.";
const NAMESPACES: [&[u8]; 3] = [USER, b"trusted.", b"security."];

pub(crate) fn is_acl(name: &[u8]) -> bool {
    name == ACCESS_ACL || name == DEFAULT_ACL
}

pub(crate) fn ensure_name(name: &[u8]) -> Result<()> {
    ensure((1..=NAME_BYTES_MAX).contains(&name.len()), Errno::Range)?;
    ensure(!name.contains(&0) && !NAMESPACES.contains(&name), Errno::Invalid)?;
    let is_known = is_acl(name) || NAMESPACES.iter().any(|prefix| name.starts_with(prefix));
    ensure(is_known, Errno::Unsupported)
}

pub(crate) fn find(tx: &mut Transaction, inode: &Inode, name: &[u8]) -> Result<Option<Bytes>> {
    if inode.counts.xattrs == 0 { Ok(None) } else { tx.get(RowId::Xattr { ino: inode.ino, name }) }
}

pub(crate) fn names(tx: &Transaction, inode: &Inode) -> Result<Vec<Vec<u8>>> {
    if inode.counts.xattrs == 0 {
        return Ok(Vec::new());
    }
    let first = RowId::Xattr { ino: inode.ino, name: b"" };
    first.scan(tx.rows()).map(|row| Ok(first.suffix(&row?.key)?.to_vec())).collect()
}

pub(crate) fn set(
    tx: &mut Transaction,
    inode: &mut Inode,
    name: &[u8],
    value: &Bytes,
    mode: XattrMode,
) -> Result<()> {
    ensure_name(name)?;
    ensure(value.len() <= XATTR_BYTES_MAX, Errno::ValueTooLong)?;
    if is_acl(name) {
        return set_acl(tx, inode, name, value);
    }

    let is_special = !inode.is_directory() && !inode.mode.is(FileType::Regular);
    ensure(!(is_special && name.starts_with(USER)), Errno::NotPermitted)?;
    match (mode, find(tx, inode, name)?) {
        (XattrMode::Create, Some(_)) => Err(Errno::Exists.into()),
        (XattrMode::Replace, None) => Err(Errno::NoXattr.into()),
        _ => store(tx, inode, name, Some(value.clone())),
    }
}

/// As on ext4, a missing ACL can be removed.
pub(crate) fn remove(tx: &mut Transaction, inode: &mut Inode, name: &[u8]) -> Result<()> {
    ensure_name(name)?;
    ensure(is_acl(name) || find(tx, inode, name)?.is_some(), Errno::NoXattr)?;
    store(tx, inode, name, None)
}

/// Sets or removes a value, within the limits of a file.
pub(crate) fn store(
    tx: &mut Transaction,
    inode: &mut Inode,
    name: &[u8],
    value: Option<Bytes>,
) -> Result<()> {
    let id = RowId::Xattr { ino: inode.ino, name };
    if let Some(old) = find(tx, inode, name)? {
        inode.counts.xattrs -= 1;
        subtract(&mut inode.counts.xattr_bytes, old.len() as u64)?;
        tx.remove(id)?;
    }
    let Some(value) = value else { return Ok(()) };

    inode.counts.xattrs += 1;
    inode.counts.xattr_bytes += value.len() as u64;
    ensure(inode.counts.xattrs <= FILE_XATTRS_MAX as u64, Errno::TooManyXattrs)?;
    ensure(inode.counts.xattr_bytes <= FILE_XATTR_BYTES_MAX as u64, Errno::TooManyXattrs)?;
    tx.insert(id, &value)
}

/// Gives a new inode the default ACL of its directory, or else applies the umask.
pub(crate) fn inherit_acl(
    tx: &mut Transaction,
    directory: &Inode,
    inode: &mut Inode,
    umask: u32,
) -> Result<()> {
    let Some(mut acl) = find_acl(tx, directory, DEFAULT_ACL)? else {
        inode.mode.0 &= !(umask & MODE_BITS);
        return Ok(());
    };

    if inode.is_directory() {
        store(tx, inode, DEFAULT_ACL, Some(acl.to_bytes()))?;
    }
    acl.set_mode_bits(acl.mode_bits() & inode.mode.0);
    set_access_acl(tx, inode, &acl)
}

pub(crate) fn apply_mode_to_acl(tx: &mut Transaction, inode: &mut Inode) -> Result<()> {
    let Some(mut acl) = find_acl(tx, inode, ACCESS_ACL)? else { return Ok(()) };
    acl.set_mode_bits(inode.mode.0);
    set_access_acl(tx, inode, &acl)
}

fn find_acl(tx: &mut Transaction, inode: &Inode, name: &[u8]) -> Result<Option<Acl>> {
    let acl = find(tx, inode, name)?.map(|bytes| Acl::parse(&bytes).ok_or(Malformed("ACL")));
    Ok(acl.transpose()?)
}

fn set_acl(tx: &mut Transaction, inode: &mut Inode, name: &[u8], value: &[u8]) -> Result<()> {
    ensure(!inode.mode.is(FileType::Symlink), Errno::Unsupported)?;
    if Acl::is_absent(value) {
        return store(tx, inode, name, None);
    }

    let acl = Acl::parse(value).ok_or(Errno::Invalid)?;
    if name == ACCESS_ACL {
        return set_access_acl(tx, inode, &acl);
    }
    ensure(inode.is_directory(), Errno::AccessDenied)?;
    store(tx, inode, name, Some(acl.to_bytes()))
}

fn set_access_acl(tx: &mut Transaction, inode: &mut Inode, acl: &Acl) -> Result<()> {
    inode.mode.0 = inode.mode.0 & !MODE_BITS | acl.mode_bits();
    store(tx, inode, ACCESS_ACL, acl.is_extended().then(|| acl.to_bytes()))
}
