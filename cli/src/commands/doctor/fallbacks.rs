//! The checks for slower fallbacks that this host's servers, exports and mounts use: no io_uring,
//! no direct IO, no write-zeroes, no `syncfs`.
//!
//! What a process uses is taken from its open files. What a disk or the kernel can do is tried.

use super::findings::{Finding, Findings};
use super::processes::{self, OpenFile, Process, Program};
use crate::exports::nebd::status;
use anyhow::Context;
use rustix::fs::{FallocateFlags, Mode, OFlags, fallocate, major, minor};
use rustix::io::Errno;
use spline_chunkserver::data_dir;
use std::collections::BTreeSet;
use std::fs;
use std::os::fd::{FromRawFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// For all checks together. A disk that hangs is a finding of another check.
const LIMIT: Duration = Duration::from_secs(10);
/// FALLOC_FL_WRITE_ZEROES, with which a chunkserver makes its slabs.
const WRITE_ZEROES: FallocateFlags = FallocateFlags::from_bits_retain(0x80);
const PROBE_BYTES: u64 = 4096;

const SAFE_RESTART: &str = "restart it after `spline cluster maintain HOST` says that it is safe";
const ALLOW_IO_URING: &str =
    "set kernel.io_uring_disabled=0, allow io_uring in the container's seccomp profile";

/// The status files of the exports are in `runtime_dir`.
pub(super) async fn check(runtime_dir: PathBuf, findings: &mut Findings) {
    let looking = tokio::task::spawn_blocking(move || find(&runtime_dir));
    let found = async {
        let ended = tokio::time::timeout(LIMIT, looking).await;
        ended.with_context(|| format!("a disk has not answered in {LIMIT:?}"))??
    };
    match found.await {
        Ok(found) if found.is_empty() => {
            findings.add("fallbacks", Ok(Finding::ok("no slower fallback is in use")));
        }
        Ok(found) => found.into_iter().for_each(|finding| findings.add("fallbacks", Ok(finding))),
        Err(error) => findings.add("fallbacks", Err(error)),
    }
}

fn find(runtime_dir: &Path) -> anyhow::Result<Vec<Finding>> {
    let processes = processes::all().context("to see what the servers use, use sudo")?;
    let mut found = Vec::new();
    for process in &processes {
        if matches!(process.program, Program::Chunkserver | Program::Mds) {
            found.extend(of_server(process));
            found.extend(slabs_without_write_zeroes(process));
        }
    }
    if processes.iter().any(|process| process.program == Program::Gateway) {
        found.extend(queues_without_io_uring());
    }

    let exports = status::read_every(runtime_dir)?;
    let volumes = exports.iter().filter(|export| export.alive);
    let files = volumes.filter_map(|export| export.volume.strip_prefix("file:"));
    for path in BTreeSet::from_iter(files.filter_map(|path| fs::canonicalize(path).ok())) {
        found.extend(of_local_file(&path, &processes));
        found.extend(file_without_write_zeroes(&path));
    }

    let mounts = fs::read("/proc/self/mounts")?;
    found.extend(String::from_utf8_lossy(&mounts).lines().filter_map(mount_without_syncfs));
    Ok(found)
}

/// `line` is one of the kernel's table of mounts.
fn mount_without_syncfs(line: &str) -> Option<Finding> {
    let [_, dir, "fuse.spline", options, ..] = Vec::from_iter(line.split(' '))[..] else {
        return None;
    };
    options.split(',').any(|option| option == "rw").then(|| {
        Finding::warning(
            format!(
                "{dir} is not told of syncfs, so each change waits for its commit, unless it has \
                 the option nosyncfs"
            ),
            "mount it again as root, on Linux 6.18 or newer with loop devices",
        )
    })
}

fn is_log_segment(file: &&OpenFile) -> bool {
    file.path.extension().is_some_and(|extension| extension == "wal")
}

fn is_of_slabs(file: &&OpenFile) -> bool {
    file.path.parent().is_some_and(|dir| dir.ends_with(data_dir::POOL))
}

/// Returns one of the files, if none of them is open for direct IO.
fn without_direct_io<'a>(
    mut files: impl Iterator<Item = &'a OpenFile> + Clone,
) -> Option<&'a OpenFile> {
    if files.clone().any(|file| file.is_direct) { None } else { files.next() }
}

fn of_server(server: &Process) -> Vec<Finding> {
    let name = format!("{} (process {})", server.program.name(), server.pid);
    let mut found = Vec::new();

    // A server that has no log yet is still starting.
    let log = server.files.iter().filter(is_log_segment);
    if log.clone().next().is_some() && !server.has_io_uring() {
        found.push(Finding::warning(
            format!("{name} has no io_uring, so a pool of threads does its disk IO"),
            format!(
                "{ALLOW_IO_URING}, remove `io_uring = false` from its config, and {SAFE_RESTART}"
            ),
        ));
    }

    let slabs = server.files.iter().filter(is_of_slabs);
    for (part, file) in [("log", without_direct_io(log)), ("slabs", without_direct_io(slabs))] {
        let Some(dir) = file.and_then(|file| file.path.parent()) else { continue };
        found.push(Finding::warning(
            format!(
                "{name} has no direct IO for its {part} in {}, and uses the page cache",
                dir.display()
            ),
            "replace this server by one on ext4 or XFS; release 0.3.0 and older also need sectors \
             of 512 bytes for the log",
        ));
    }
    found
}

fn slabs_without_write_zeroes(server: &Process) -> Option<Finding> {
    let dir = server.files.iter().find(is_of_slabs)?.path.parent()?;
    if !refuses(&server.reach(dir), WRITE_ZEROES) {
        return None;
    }
    Some(Finding::warning(
        format!(
            "{} has no write-zeroes, so the first write to each block of a slab also changes the \
             file system's journal",
            dir.display()
        ),
        "overwrites are not affected; for faster first writes use ext4 on Linux 6.17 or newer, and \
         a disk whose queue/write_zeroes_unmap_max_bytes in /sys/block is not 0",
    ))
}

/// The gateway holds a ring only while it serves a guest's queue, so the kernel is asked.
fn queues_without_io_uring() -> Option<Finding> {
    const SETUP_SUBMIT_ALL: u32 = 1 << 7;
    // struct io_uring_params, whose third field has the flags.
    let mut parameters = [0u32; 30];
    parameters[2] = SETUP_SUBMIT_ALL;
    // SAFETY: the call reads and writes the 120 bytes of `parameters`, which outlive it.
    let ring = unsafe { libc::syscall(libc::SYS_io_uring_setup, 1, parameters.as_mut_ptr()) };
    if let Ok(ring @ 0..) = i32::try_from(ring) {
        // SAFETY: the descriptor is new, and nothing else owns it.
        drop(unsafe { OwnedFd::from_raw_fd(ring) });
        return None;
    }
    Some(Finding::warning(
        "the gateway lacks the io_uring of Linux 5.18, so all requests of guests pass through nebd",
        format!("use a newer kernel, {ALLOW_IO_URING}, and run `spline gateway upgrade`"),
    ))
}

fn of_local_file(path: &Path, processes: &[Process]) -> Vec<Finding> {
    let is_it = |file: &&OpenFile| file.path == path;
    let mut found = Vec::new();
    if without_direct_io(processes.iter().flat_map(|it| &it.files).filter(is_it)).is_some() {
        found.push(Finding::warning(
            format!("{} is served without direct IO, through the page cache", path.display()),
            "keep it on ext4 or XFS, with `file_io = \"direct\"` in the gateway's config",
        ));
    }

    let serves_by_threads = |process: &Process| {
        process.program == Program::Nebd
            && process.files.iter().any(|file| is_it(&file))
            && !process.has_io_uring()
    };
    if processes.iter().any(serves_by_threads) {
        found.push(Finding::warning(
            format!("the nebd of {} has no io_uring, so threads serve the file", path.display()),
            format!("{ALLOW_IO_URING}, and start the export again when no guest uses it"),
        ));
    }
    found
}

fn file_without_write_zeroes(path: &Path) -> Option<Finding> {
    let metadata = fs::metadata(path).ok()?;
    let lacks_it = if metadata.file_type().is_block_device() {
        let device =
            format!("/sys/dev/block/{}:{}", major(metadata.rdev()), minor(metadata.rdev()));
        // A partition has the queue of its disk.
        let limit = |dir| fs::read_to_string(format!("{device}/{dir}/write_zeroes_max_bytes")).ok();
        ["queue", "../queue"].into_iter().find_map(limit)?.trim() == "0"
    } else {
        refuses(path.parent()?, FallocateFlags::ZERO_RANGE)
    };
    lacks_it.then(|| {
        Finding::warning(
            format!(
                "{} has no write-zeroes, so a guest's zeros are written in full",
                path.display()
            ),
            "keep it on ext4 or XFS, or on a device that has write-zeroes",
        )
    })
}

/// Whether the file system of `dir` is known to refuse this kind of allocation. The file that is
/// tried has no name, so nothing of it stays.
fn refuses(dir: &Path, allocation: FallocateFlags) -> bool {
    let file = rustix::fs::open(dir, OFlags::TMPFILE | OFlags::WRONLY, Mode::WUSR);
    file.is_ok_and(|file| fallocate(file, allocation, 0, PROBE_BYTES) == Err(Errno::OPNOTSUPP))
}

#[cfg(test)]
mod tests {
    use super::*;

    const RING: (&str, bool) = ("anon_inode:[io_uring]", false);

    fn process(program: Program, files: &[(&str, bool)]) -> Process {
        let file = |&(path, is_direct): &(&str, bool)| OpenFile { path: path.into(), is_direct };
        Process { pid: 7, program, files: files.iter().map(file).collect() }
    }

    #[track_caller]
    fn assert_says(found: &[Finding], expected: &[&str]) {
        let says = |(finding, words): (&Finding, &&str)| finding.text.contains(words);
        assert!(found.len() == expected.len() && found.iter().zip(expected).all(says), "{found:?}");
    }

    #[test]
    fn each_fallback_of_a_server_is_named() {
        let of = |files: &[_]| of_server(&process(Program::Chunkserver, files));
        let log = |is_direct| ("/d/raft/segment-00000001.wal", is_direct);
        let slab = |is_direct| ("/d/pool/slab-0", is_direct);

        assert_says(&of(&[]), &[]);
        assert_says(&of(&[RING, log(true), ("/d/pool/new-slab", false), slab(true)]), &[]);
        assert_says(&of(&[log(true), slab(true)]), &["no io_uring"]);
        assert_says(&of(&[RING, log(false), slab(true)]), &["its log in /d/raft,"]);
        assert_says(&of(&[RING, log(true), slab(false)]), &["its slabs in /d/pool,"]);
    }

    #[test]
    fn only_a_writable_mount_of_the_slow_type_is_named() {
        let lines = [
            "a /slow fuse.spline rw,nosuid 0 0",
            "a /fast fuseblk.spline rw,nosuid 0 0",
            "a /read fuse.spline ro,nosuid 0 0",
        ];
        assert_says(
            &Vec::from_iter(lines.into_iter().filter_map(mount_without_syncfs)),
            &["/slow"],
        );
    }

    #[test]
    fn each_fallback_of_a_local_file_is_named() {
        let of = |program, files: &[_]| of_local_file(Path::new("/a"), &[process(program, files)]);
        let both = [("/a", false), ("/a", true)];

        assert_says(&of(Program::Gateway, &both), &[]);
        assert_says(&of(Program::Nebd, &[("/b", false)]), &[]);
        assert_says(&of(Program::Nebd, &both), &["no io_uring"]);
        assert_says(&of(Program::Nebd, &[RING, both[0]]), &["without direct IO"]);
    }
}
