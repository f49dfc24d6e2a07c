//! Keeps the [`MoveRecord`] of a file in an extended attribute, so that it holds for every path to
//! the file. Everything here blocks.

use crate::engine::OpenError;
use rustix::fs::{
    Mode, XattrFlags, fchmod, fgetxattr, flistxattr, fremovexattr, fsetxattr, fstat, fsync,
};
use rustix::io::Errno;
use spline_types::MoveRecord;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::path::Path;

const ATTRIBUTE: &str = "user.spline.move";
/// Beside a redirect: the number of the inode that has moved. `cp -a` copies attributes too.
const INODE: &str = "user.spline.moved_inode";
/// More than a record with two of the longest names.
const BYTES_MAX: usize = 1024;

pub(super) fn read(file: &OwnedFd, path: &Path) -> Result<MoveRecord, OpenError> {
    let path = path.display();
    let failed =
        |error| OpenError::Internal(format!("can not read {ATTRIBUTE}: path={path} error={error}"));

    let mut bytes = [0; BYTES_MAX];
    let count = match fgetxattr(file, ATTRIBUTE, &mut bytes[..]) {
        Err(Errno::NODATA | Errno::NOTSUP) => 0,
        // The permissions of an open file have changed. The list needs none.
        Err(Errno::ACCESS) if !is_listed(file).map_err(failed)? => 0,
        count => count.map_err(failed)?,
    };
    let record: MoveRecord = (String::from_utf8_lossy(&bytes[..count]).parse())
        .map_err(|why| OpenError::NotFound(format!("{why} path={path}")))?;

    if record.redirect.is_some() {
        // The gateway that stored it may have been killed before its sync.
        fsync(file).or_else(|it| if it == Errno::ROFS { Ok(()) } else { Err(failed(it)) })?;
    }
    Ok(record)
}

/// The record of a file, for a program that only reads the file. An attribute that can not be read
/// counts as none: no gateway could have moved such a file.
///
/// # Errors
/// If the record is not understood.
pub fn move_record_of(file: &File) -> Result<MoveRecord, String> {
    let mut bytes = [0; BYTES_MAX];
    let count = fgetxattr(file, ATTRIBUTE, &mut bytes[..]).unwrap_or(0);
    String::from_utf8_lossy(&bytes[..count]).parse()
}

fn is_listed(file: &OwnedFd) -> Result<bool, Errno> {
    // The kernel's limit.
    let mut names = vec![0; 64 << 10];
    flistxattr(file, &mut names[..])?;
    Ok(names.split(|byte| *byte == 0).any(|name| name == ATTRIBUTE.as_bytes()))
}

/// Refuses a file with a redirect if it is only a copy of the one that has moved.
pub(super) fn ensure_original(file: &OwnedFd, path: &Path) -> Result<(), OpenError> {
    let mut noted = [0; 20];
    let count = fgetxattr(file, INODE, &mut noted[..]).unwrap_or(0);
    if fstat(file).is_ok_and(|it| it.st_ino.to_string().as_bytes() == &noted[..count]) {
        return Ok(());
    }
    Err(OpenError::NotFound(format!(
        "this is a copy of a file that has moved; to use its old content, run spline volume move \
         --forget file:{}",
        path.display()
    )))
}

pub(super) fn write(file: &OwnedFd, path: &Path, record: &MoveRecord) -> Result<(), OpenError> {
    let store = || {
        if record.redirect.is_some() {
            fsetxattr(
                file,
                INODE,
                fstat(file)?.st_ino.to_string().as_bytes(),
                XattrFlags::empty(),
            )?;
        }
        let text = record.to_string();
        fsetxattr(file, ATTRIBUTE, text.as_bytes(), XattrFlags::empty())?;
        if text.is_empty() {
            fremovexattr(file, ATTRIBUTE)?;
        }
        if record.redirect.is_some() {
            // For QEMU and older gateways, which know no record.
            change_mode(file, |mode| mode - (Mode::WUSR | Mode::WGRP | Mode::WOTH));
        }
        fsync(file)
    };

    store().map_err(|error| not_recorded(path, error))
}

/// Refuses a file that is yet to be created, if its file system has no extended attributes.
pub(super) fn ensure_supported(path: &Path) -> Result<(), OpenError> {
    let mut bytes = [0; BYTES_MAX];
    match rustix::fs::getxattr(path.parent().unwrap_or(path), ATTRIBUTE, &mut bytes[..]) {
        Err(Errno::NOTSUP) => Err(not_recorded(path, Errno::NOTSUP)),
        _ => Ok(()),
    }
}

fn not_recorded(path: &Path, error: Errno) -> OpenError {
    OpenError::NotFound(format!(
        "can not record a move, which needs a regular file on a file system with extended \
         attributes: path={} error={error}",
        path.display()
    ))
}

/// Lets the owner write a file again that has moved.
pub(super) fn make_writable(file: &OwnedFd) {
    change_mode(file, |mode| mode | Mode::WUSR);
}

fn change_mode(file: &OwnedFd, change: impl FnOnce(Mode) -> Mode) {
    // Fails for the file of another user. The record holds anyway.
    let _ = fstat(file).and_then(|stat| fchmod(file, change(Mode::from_raw_mode(stat.st_mode))));
}
