//! Recognises errors that mean that a resource of the machine has run out.
//!
//! Used by the logs, and by the chunkserver when the system refuses something. Each shortage has
//! its own remedy, and only some end by themselves. Must never know: who needed the resource.

use std::{fmt, io};

use rustix::io::Errno;

/// A resource that has run out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortage {
    /// The file system is full.
    Space,
    /// The quota of this user or project is used up.
    Quota,
    /// This process, or the whole machine, has reached its limit of open files.
    OpenFiles,
    /// The kernel has not enough memory.
    Memory,
    /// The file system is read-only. The kernel makes it so after errors.
    ReadOnly,
}

impl Shortage {
    /// Every kind.
    pub const ALL: [Shortage; 5] = [
        Shortage::Space,
        Shortage::Quota,
        Shortage::OpenFiles,
        Shortage::Memory,
        Shortage::ReadOnly,
    ];

    /// The shortage behind an error, if it is one.
    pub fn of(error: &io::Error) -> Option<Shortage> {
        let system = error.raw_os_error().map(Errno::from_raw_os_error);
        match (system, error.kind()) {
            (Some(Errno::MFILE | Errno::NFILE), _) => Some(Shortage::OpenFiles),
            (_, io::ErrorKind::StorageFull) => Some(Shortage::Space),
            (_, io::ErrorKind::QuotaExceeded) => Some(Shortage::Quota),
            (_, io::ErrorKind::OutOfMemory) => Some(Shortage::Memory),
            (_, io::ErrorKind::ReadOnlyFilesystem) => Some(Shortage::ReadOnly),
            _ => None,
        }
    }

    /// Whether the disk is full. What was refused must wait until somebody frees space.
    pub fn is_room(self) -> bool {
        matches!(self, Shortage::Space | Shortage::Quota)
    }

    /// Whether it may end by itself, so that a retry makes sense.
    pub fn may_pass(self) -> bool {
        self != Shortage::ReadOnly
    }

    /// Advice for an operator.
    pub fn remedy(self) -> &'static str {
        match self {
            Shortage::Space => "free or add disk space",
            Shortage::Quota => "raise the quota of the data directory, or free space",
            Shortage::OpenFiles => {
                "raise the limit of open files: LimitNOFILE in the unit, or ulimit -n"
            }
            Shortage::Memory => "free or add memory",
            Shortage::ReadOnly => {
                "the file system is read-only: see the kernel's log, check the disk, mount it again"
            }
        }
    }
}

impl From<Shortage> for io::Error {
    fn from(shortage: Shortage) -> io::Error {
        io::Error::from(match shortage {
            Shortage::Space => Errno::NOSPC,
            Shortage::Quota => Errno::DQUOT,
            Shortage::OpenFiles => Errno::MFILE,
            Shortage::Memory => Errno::NOMEM,
            Shortage::ReadOnly => Errno::ROFS,
        })
    }
}

/// Advice for an operator about `error`: the remedy of the shortage, or else to check the disk.
pub fn remedy(error: &io::Error) -> &'static str {
    Shortage::of(error).map_or("see the kernel's log and check the disk", Shortage::remedy)
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Shortage::Space => "disk space",
            Shortage::Quota => "quota",
            Shortage::OpenFiles => "open files",
            Shortage::Memory => "memory",
            Shortage::ReadOnly => "a file system that takes writes",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_shortage_is_named_for_what_it_is() {
        let of = |errno: Errno| Shortage::of(&errno.into());
        assert_eq!(of(Errno::NOSPC), Some(Shortage::Space));
        assert_eq!(of(Errno::DQUOT), Some(Shortage::Quota));
        assert_eq!(of(Errno::MFILE), Some(Shortage::OpenFiles));
        assert_eq!(of(Errno::NFILE), Some(Shortage::OpenFiles));
        assert_eq!(of(Errno::NOMEM), Some(Shortage::Memory));
        assert_eq!(of(Errno::ROFS), Some(Shortage::ReadOnly));
        assert_eq!(of(Errno::IO), None, "a broken disk is no shortage");
        for shortage in Shortage::ALL {
            assert_eq!(Shortage::of(&shortage.into()), Some(shortage));
        }
        assert_eq!(Shortage::of(&io::ErrorKind::StorageFull.into()), Some(Shortage::Space));
        let rooms = [Errno::NOSPC, Errno::DQUOT, Errno::MFILE, Errno::NOMEM, Errno::ROFS]
            .map(|errno| of(errno).is_some_and(Shortage::is_room));
        assert_eq!(rooms, [true, true, false, false, false]);
        assert!(remedy(&Errno::MFILE.into()).contains("ulimit -n"));
    }
}
