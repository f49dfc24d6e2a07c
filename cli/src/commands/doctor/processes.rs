//! Spline's processes on this host and their open files, as `/proc` shows them.
//!
//! Called by `fallbacks`. It asks no process, so it also sees those of older releases.

use rustix::fs::OFlags;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// The programs that read and write disks for guests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Program {
    Chunkserver,
    Mds,
    Gateway,
    Nebd,
}

impl Program {
    const ALL: [Self; 4] = [Self::Chunkserver, Self::Mds, Self::Gateway, Self::Nebd];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Chunkserver => "spline-chunkserver",
            Self::Mds => "spline-mds",
            Self::Gateway => "spline-gateway",
            Self::Nebd => "spline-nebd",
        }
    }
}

/// A running process.
pub(super) struct Process {
    pub(super) pid: u32,
    pub(super) program: Program,
    pub(super) files: Vec<OpenFile>,
}

/// One of its descriptors.
pub(super) struct OpenFile {
    /// As the process sees it.
    pub(super) path: PathBuf,
    /// Whether it has O_DIRECT.
    pub(super) is_direct: bool,
}

impl OpenFile {
    fn read(pid: u32, descriptor: &str) -> io::Result<Self> {
        let path = fs::read_link(format!("/proc/{pid}/fd/{descriptor}"))?;
        let info = fs::read_to_string(format!("/proc/{pid}/fdinfo/{descriptor}"))?;
        let flags = info.lines().find_map(|line| line.strip_prefix("flags:"));
        let flags = flags.and_then(|octal| u32::from_str_radix(octal.trim(), 8).ok());
        let flags = OFlags::from_bits_retain(flags.ok_or(ErrorKind::InvalidData)?);
        Ok(Self { path, is_direct: flags.contains(OFlags::DIRECT) })
    }
}

impl Process {
    /// Reads the descriptors of a process. Those of another user's need root.
    pub(super) fn read(pid: u32, program: Program) -> io::Result<Self> {
        let mut files = Vec::new();
        for entry in fs::read_dir(format!("/proc/{pid}/fd"))? {
            match OpenFile::read(pid, &entry?.file_name().to_string_lossy()) {
                Ok(file) => files.push(file),
                Err(error) if error.kind() == ErrorKind::PermissionDenied => return Err(error),
                // It was closed meanwhile.
                Err(_) => {}
            }
        }
        Ok(Self { pid, program, files })
    }

    pub(super) fn has_io_uring(&self) -> bool {
        self.files.iter().any(|file| file.path == Path::new("anon_inode:[io_uring]"))
    }

    /// Leads from here to a path of the process, which may have mounts of its own.
    pub(super) fn reach(&self, path: &Path) -> PathBuf {
        Path::new(&format!("/proc/{}/root", self.pid)).join(path.strip_prefix("/").unwrap_or(path))
    }
}

/// All processes of the [`Program`]s.
pub(super) fn all() -> io::Result<Vec<Process>> {
    let mut found = Vec::new();
    for entry in fs::read_dir("/proc")?.flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else {
            continue;
        };
        match program_of(pid).map(|program| Process::read(pid, program)) {
            Some(Err(error)) if error.kind() == ErrorKind::PermissionDenied => return Err(error),
            Some(Ok(process)) => found.push(process),
            // It is none of ours, or has ended.
            None | Some(Err(_)) => {}
        }
    }
    Ok(found)
}

/// Goes by the kernel's name of the process. To read its command line could wait for its disk.
fn program_of(pid: u32) -> Option<Program> {
    const NAME_BYTES_MAX: usize = 15;
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
    let is_named = |program: &Program| {
        let whole = program.name();
        name.trim_end() == &whole[..whole.len().min(NAME_BYTES_MAX)]
    };
    Program::ALL.into_iter().find(is_named)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{Mode, open};

    #[test]
    fn the_descriptors_of_a_process_show_whether_they_are_direct() {
        let path = std::env::current_exe().expect("is known");
        let modes = || {
            let own = Process::read(std::process::id(), Program::Nebd).expect("is our own");
            Vec::from_iter(own.files.iter().filter(|it| it.path == path).map(|it| it.is_direct))
        };

        for flags in [OFlags::RDONLY, OFlags::DIRECT] {
            // Not every file system has direct IO.
            if let Ok(_file) = open(&path, flags, Mode::empty()) {
                assert_eq!(modes(), [flags == OFlags::DIRECT]);
            }
        }
    }
}
