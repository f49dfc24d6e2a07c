//! Locks an image in the same way as QEMU, so that a virtual machine and an export do not write the
//! same file.
//!
//! Called by the file engine before the first write and when it closes. Must not know the writers.
//!
//! QEMU (`block/file-posix.c`) locks single bytes of an image. Byte 100 + N means "I do this", byte
//! 200 + N means "nobody else may do this", where N is 0 for reading and 1 for writing. All locks
//! are shared, so they do not exclude each other. Instead each program checks for bytes that
//! contradict what it wants to do. The locks belong to the open file. So they are handed over with
//! its descriptor to the next process of the gateway, and a check through that descriptor does not
//! see its own locks.
#![allow(unsafe_code)]

use rustix::io::Errno;
use std::os::fd::{AsRawFd, BorrowedFd};

const DOES: libc::off_t = 100;
const FORBIDS: libc::off_t = 200;
const READ: libc::off_t = 0;
const WRITE: libc::off_t = 1;

/// Locks an image like a virtual machine that writes it; with `shared`, like one that allows other
/// writers. May be called again.
///
/// # Errors
/// `WOULDBLOCK` if another open file forbids this, or writes although it must not; then nothing is
/// changed. Other errors if the file system does not support such locks.
pub(super) fn begin_writing(file: BorrowedFd<'_>, shared: bool) -> Result<(), Errno> {
    refuse_if_forbidden(file, shared)?;
    let ours = [Some(DOES + READ), Some(DOES + WRITE), (!shared).then_some(FORBIDS + WRITE)];
    for byte in ours.into_iter().flatten() {
        lock(file, libc::F_OFD_SETLK, libc::F_RDLCK, byte, 1)?;
    }
    // If two programs lock the image at the same time, at least one now sees the other.
    refuse_if_forbidden(file, shared).inspect_err(|_| give_back(file))
}

/// Releases the locks of [`begin_writing`]. If this fails, the kernel releases them when the file
/// is closed.
pub(super) fn give_back(file: BorrowedFd<'_>) {
    let _ = lock(file, libc::F_OFD_SETLK, libc::F_UNLCK, DOES, 2 * (FORBIDS - DOES));
}

fn refuse_if_forbidden(file: BorrowedFd<'_>, shared: bool) -> Result<(), Errno> {
    let others = [Some(FORBIDS + READ), Some(FORBIDS + WRITE), (!shared).then_some(DOES + WRITE)];
    for byte in others.into_iter().flatten() {
        // Finds any lock that would prevent an exclusive one.
        if lock(file, libc::F_OFD_GETLK, libc::F_WRLCK, byte, 1)? != libc::F_UNLCK {
            return Err(Errno::WOULDBLOCK);
        }
    }
    Ok(())
}

/// Calls fcntl, and returns the kind of lock that the kernel reports.
fn lock(
    file: BorrowedFd<'_>,
    command: libc::c_int,
    kind: libc::c_int,
    start: libc::off_t,
    length: libc::off_t,
) -> Result<libc::c_int, Errno> {
    let mut lock = libc::flock {
        l_type: kind as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: start,
        l_len: length,
        // Must be 0 for locks that belong to an open file.
        l_pid: 0,
    };
    // SAFETY: the descriptor is open, and the kernel reads and writes one `flock`, which is there
    // until the call returns.
    match unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) } {
        -1 => Err(match Errno::from_io_error(&std::io::Error::last_os_error()) {
            // Another program holds an exclusive lock: fcntl(2) allows either error.
            Some(Errno::ACCESS | Errno::AGAIN) => Errno::WOULDBLOCK,
            error => error.unwrap_or(Errno::INVAL),
        }),
        _ => Ok(lock.l_type.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;
    use std::os::fd::AsFd;

    /// Two open files of one image.
    fn pair() -> (File, File) {
        let image = tempfile::NamedTempFile::new().expect("creates");
        let open = || File::options().read(true).write(true).open(image.path()).expect("opens");
        (open(), open())
    }

    /// As a QEMU that has locked these bytes.
    fn locked(file: &File, bytes: &[libc::off_t]) {
        for byte in bytes {
            lock(file.as_fd(), libc::F_OFD_SETLK, libc::F_RDLCK, *byte, 1).expect("locks");
        }
    }

    #[test]
    fn an_image_is_written_by_one_unless_both_share() {
        // A disk; one for reading only; one with share-rw=on; a look that shares everything.
        for (qemu, alone, shared) in [
            (&[100, 101, 201][..], false, false),
            (&[100, 201, 203], false, false),
            (&[100, 101], false, true),
            (&[100], true, true),
        ] {
            let (ours, theirs) = pair();
            locked(&theirs, qemu);
            assert_eq!(begin_writing(ours.as_fd(), true).is_ok(), shared, "{qemu:?}");
            give_back(ours.as_fd());
            assert_eq!(begin_writing(ours.as_fd(), false).is_ok(), alone, "{qemu:?}");
        }
    }

    #[test]
    fn the_same_open_file_is_no_stranger_and_gives_all_back() {
        let (ours, theirs) = pair();
        let passed_on = ours.try_clone().expect("clones");
        begin_writing(ours.as_fd(), false).expect("is free");
        begin_writing(ours.as_fd(), true).expect("is ours");
        begin_writing(passed_on.as_fd(), false).expect("is ours");
        assert_eq!(begin_writing(theirs.as_fd(), false), Err(Errno::WOULDBLOCK));
        assert_eq!(begin_writing(theirs.as_fd(), true), Err(Errno::WOULDBLOCK));
        drop(ours);
        assert_eq!(begin_writing(theirs.as_fd(), false), Err(Errno::WOULDBLOCK));
        give_back(passed_on.as_fd());
        begin_writing(theirs.as_fd(), false).expect("is free");
    }
}
