//! Standard streams of a process that replaces another one: it receives a descriptor as its
//! standard input, and later redirects its log.
//!
//! Called by the new process of an upgrade. Must not know what the streams carry.
#![allow(unsafe_code)]

use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{AsFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

/// Takes the descriptor of the standard input, and replaces it with `/dev/null`.
///
/// # Errors
/// If there is no descriptor left.
pub fn take_stdin() -> io::Result<OwnedFd> {
    let taken = io::stdin().as_fd().try_clone_to_owned()?;
    let nothing = std::fs::File::open("/dev/null")?;
    replace(0, nothing.as_fd())?;
    Ok(taken)
}

/// Redirects the standard error, and so the log, to `log`.
///
/// # Errors
/// Those of dup2(2).
pub fn replace_stderr(log: BorrowedFd<'_>) -> io::Result<()> {
    replace(2, log)
}

fn replace(standard: RawFd, with: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: the standard library expects these descriptors to stay open. None is closed here:
    // dup2 replaces the file behind the descriptor atomically.
    let mut standard = ManuallyDrop::new(unsafe { OwnedFd::from_raw_fd(standard) });
    Ok(rustix::io::dup2(with, &mut standard)?)
}
