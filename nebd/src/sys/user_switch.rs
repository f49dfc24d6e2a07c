//! Becoming another user, for good.
//!
//! Called by [`confinement`](crate::sandbox::confinement). Uses the C library, because it changes
//! all threads of a process and knows every source of user names that the machine has.

use anyhow::{Context, ensure};
use rustix::thread::{CapabilitySet, CapabilitySets, capabilities, set_capabilities};
use spline_atomic_file::{Owner, links};
use std::ffi::{CStr, CString};
use std::io::{self, ErrorKind};
use std::mem::MaybeUninit;
use std::path::PathBuf;

/// Room for an account's strings, bytes: far more than any real one needs.
const ACCOUNT_BYTES: usize = 64 << 10;

/// A user of this machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Account {
    name: CString,
    uid: u32,
    gid: u32,
}

impl Account {
    /// The user `name`.
    ///
    /// # Errors
    /// If there is no such user.
    pub(crate) fn find(name: &str) -> anyhow::Result<Self> {
        let text = CString::new(name).context("user's name has a zero byte")?;
        let mut strings = vec![0; ACCOUNT_BYTES];
        let mut entry = MaybeUninit::<libc::passwd>::zeroed();
        let mut found = std::ptr::null_mut();
        // SAFETY: name is a C string; entry and strings are writable, as long as said, and outlive
        // what points into them.
        let failed = unsafe {
            libc::getpwnam_r(
                text.as_ptr(),
                entry.as_mut_ptr(),
                strings.as_mut_ptr(),
                strings.len(),
                &mut found,
            )
        };
        if failed != 0 {
            return Err(io::Error::from_raw_os_error(failed))
                .with_context(|| format!("look up user={name}"));
        }
        ensure!(!found.is_null(), "no such user, create it or leave user out: user={name}");
        // SAFETY: found is not null, so getpwnam_r has filled the entry; all zeros was a valid one
        // before.
        let (uid, gid) = unsafe { ((*found).pw_uid, (*found).pw_gid) };
        Ok(Self { name: text, uid, gid })
    }

    /// Makes the user the owner of `files`. The user can then remove them in a directory like
    /// `/tmp`, and its group can connect to sockets.
    ///
    /// # Errors
    /// Those of the file system.
    pub(crate) fn own(&self, files: &[PathBuf]) -> anyhow::Result<()> {
        if self.is_current() {
            return Ok(());
        }
        for file in files {
            // Symbolic links are not followed, because anybody may write to the directory.
            match links::chown(file, Owner { uid: self.uid, gid: self.gid }) {
                Err(error) if error.kind() != ErrorKind::PermissionDenied => {
                    return Err(error)
                        .with_context(|| format!("change the owner of {}", file.display()));
                }
                // A process that may not change the owner may not become another user either. That
                // error, reported later, is clearer.
                _ => {}
            }
        }
        Ok(())
    }

    /// Checks that this process may become the user.
    ///
    /// # Errors
    /// If this process runs neither as root nor as that user.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        let name = CStr::to_string_lossy(&self.name);
        let may_change =
            || capabilities(None).is_ok_and(|has| has.effective.contains(CapabilitySet::SETUID));
        ensure!(
            self.is_current() || rustix::process::geteuid().is_root() || may_change(),
            "only root can become another user, start as root or as that user: user={name}"
        );
        Ok(())
    }

    /// Makes this process run as the user, with the user's groups and no capabilities. There is no
    /// way back.
    ///
    /// # Errors
    /// If this process runs neither as root nor as that user.
    pub(crate) fn become_it(&self) -> anyhow::Result<()> {
        if self.is_current() {
            return self.give_up_capabilities();
        }
        self.check()?;
        let name = CStr::to_string_lossy(&self.name);
        // Groups come first, because only root may change them.
        // SAFETY: name is a C string; initgroups only reads it.
        check(unsafe { libc::initgroups(self.name.as_ptr(), self.gid) })
            .with_context(|| format!("take the groups of user={name}"))?;
        // SAFETY: setgid and setuid take numbers.
        check(unsafe { libc::setgid(self.gid) })
            .with_context(|| format!("take the group of user={name}"))?;
        // SAFETY: as above.
        check(unsafe { libc::setuid(self.uid) }).with_context(|| format!("become user={name}"))?;
        self.give_up_capabilities()?;
        // SAFETY: as above.
        let has_root = unsafe { libc::setuid(0) } == 0;
        ensure!(self.uid == 0 || !has_root, "root was not given up, this is a defect: user={name}");
        Ok(())
    }

    /// The kernel takes them only from a process that was root. The unit of a device gives them to
    /// another user, for the supervisor.
    fn give_up_capabilities(&self) -> anyhow::Result<()> {
        if self.uid == 0 || capabilities(None)?.permitted.is_empty() {
            return Ok(());
        }
        let none = CapabilitySet::empty();
        set_capabilities(
            None,
            CapabilitySets { effective: none, permitted: none, inheritable: none },
        )
        .context("give up capabilities")
    }

    fn is_current(&self) -> bool {
        let uid = rustix::process::getuid();
        let euid = rustix::process::geteuid();
        uid.as_raw() == self.uid && euid.as_raw() == self.uid
    }
}

fn check(result: libc::c_int) -> io::Result<()> {
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_are_found_by_name() {
        let root = Account::find("root").expect("every machine has one");
        assert_eq!((root.uid, root.gid), (0, 0));
        let missing = Account::find("no-such-user-here").expect_err("none").to_string();
        assert!(missing.contains("no such user"), "{missing}");
        assert!(Account::find("a\0b").is_err());
    }
}
