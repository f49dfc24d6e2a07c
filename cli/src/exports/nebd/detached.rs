//! Detaches a long-running process from the program that starts it.
//!
//! Called when a nebd is started. Must not know nebd's flags. A nebd may run for months, so it must
//! not inherit locks, pipes, limits or variables of the shell that happened to start it. It keeps
//! settings that the caller may have chosen for it: user, priority and processors.
#![allow(unsafe_code)]

use rustix::fs::{Mode, OFlags};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit, setsid, umask};
use std::ffi::CStr;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// Variables that are passed on: for logging, to find programs and libraries, and for tests.
const PASSED_ON: [&str; 6] =
    ["PATH", "LD_LIBRARY_PATH", "SPLINE_LOG", "RUST_LOG", "RUST_BACKTRACE", "SPLINE_TEST_LOAN_MS"];
/// Resource limits that could end or starve a process, and their new values; `None`: no limit. If
/// this user may not raise a limit that far, it is raised as far as allowed.
const LIMITS: [(Resource, Option<u64>); 6] = [
    (Resource::Cpu, None),
    (Resource::Fsize, None),
    (Resource::Data, None),
    (Resource::As, None),
    (Resource::Nproc, None),
    // The limit of services under systemd.
    (Resource::Nofile, Some(524_288)),
];
/// This process's score for the out-of-memory killer, -1000 to 1000.
const OOM_SCORE: &CStr = c"/proc/self/oom_score_adj";
/// The highest signal number of Linux.
const SIGNAL_MAX: libc::c_int = 64;
/// The kernel's `struct sigaction`: handler (SIG_DFL is zero), flags, restorer, mask.
const DEFAULT: [u64; 4] = [0; 4];

/// Makes `command` run in a session of its own, in `/`, with default signals, limits and file
/// modes, a minimal environment, and no descriptors except its standard streams, which the caller
/// sets.
pub(crate) fn detach(command: &mut Command) {
    command.env_clear().current_dir("/");
    command.envs(PASSED_ON.iter().filter_map(|name| Some((name, std::env::var_os(name)?))));
    // Errors are logged without a backtrace, panics with one.
    command.env("RUST_LIB_BACKTRACE", "0");
    // SAFETY: between fork and exec only system calls are made: nothing allocates, locks or panics.
    unsafe { command.pre_exec(cut_off) };
}

fn cut_off() -> io::Result<()> {
    setsid()?;
    umask(Mode::WGRP | Mode::WOTH);
    for (resource, wanted) in LIMITS {
        loosen(resource, wanted);
    }
    spare();
    for signal in 1..=SIGNAL_MAX {
        // Calls the kernel directly, because the C library reserves two signals. For signals whose
        // action can not be changed the call fails, which is ignored.
        // SAFETY: all zeros is the kernel's `sigaction` for SIG_DFL, which installs no code.
        unsafe { libc::syscall(libc::SYS_rt_sigaction, signal, &DEFAULT, 0, size_of::<u64>()) };
    }
    close_at_exec()
}

fn loosen(resource: Resource, wanted: Option<u64>) {
    let Rlimit { maximum, .. } = getrlimit(resource);
    // Without a hard limit the result is no limit.
    let most = wanted.and_then(|wanted| Some(wanted.max(maximum?)));
    if setrlimit(resource, Rlimit { current: most, maximum: most }).is_err() {
        // Raising the soft limit to the hard limit is always allowed.
        let _ = setrlimit(resource, Rlimit { current: maximum, maximum });
    }
}

/// Resets a raised score for the out-of-memory killer: a build or a login session may be killed
/// first, a disk must not. If this is not permitted, the score stays.
fn spare() {
    let Ok(file) = rustix::fs::open(OOM_SCORE, OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())
    else {
        return;
    };
    let mut score = [0; 8];
    let is_raised =
        rustix::io::read(&file, &mut score).is_ok() && (b'1'..=b'9').contains(&score[0]);
    if is_raised {
        let _ = rustix::io::pwrite(&file, b"0", 0);
    }
}

/// Marks every descriptor except the standard streams as close-on-exec. They can not be closed now,
/// because Rust's library still needs one.
fn close_at_exec() -> io::Result<()> {
    // SAFETY: takes numbers and changes flags of descriptors.
    if unsafe {
        libc::syscall(libc::SYS_close_range, 3, libc::c_uint::MAX, libc::CLOSE_RANGE_CLOEXEC)
    } == 0
    {
        return Ok(());
    }
    // Before Linux 5.11: one by one, up to the highest number that is likely to be used.
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX).min(1 << 16);
    for number in 3..limit as libc::c_int {
        // SAFETY: as above; a number that is not open answers an error.
        unsafe { libc::fcntl(number, libc::F_SETFD, libc::FD_CLOEXEC) };
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::io::{FdFlags, fcntl_setfd};
    use std::fs::File;

    #[test]
    fn nothing_of_the_caller_is_passed_on() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let inherited = File::create(dir.path().join("lock")).expect("creates");
        fcntl_setfd(&inherited, FdFlags::empty()).expect("is passed on from now on");

        let script = "ls -l /proc/$$/fd; pwd; umask; cat /proc/$$/stat; env; ulimit -t; echo oom \
                      $(cat /proc/$$/oom_score_adj); exec cat /proc/self/status";
        let mut command = Command::new("/bin/sh");
        command.args(["-c", script]).env("SURPRISE", "1").stdin(std::process::Stdio::null());

        // Who runs this may not be allowed to take back what its own caller has raised.
        let lowest = if std::fs::write("/proc/self/oom_score_adj", "0").is_ok() {
            "oom 0"
        } else {
            "oom 900"
        };
        let raise = || std::fs::write("/proc/self/oom_score_adj", "900");
        // SAFETY: opens and writes a file, whose short path needs no allocation.
        unsafe { command.pre_exec(raise) };

        detach(&mut command);
        let said = command.output().expect("runs");
        let text = String::from_utf8_lossy(&said.stdout);

        assert!(said.status.success() && !text.contains(&*dir.path().to_string_lossy()), "{text}");
        for line in [
            "/",
            "0022",
            "unlimited",
            "SigBlk:\t0000000000000000",
            "SigIgn:\t0000000000000000",
            lowest,
        ] {
            assert!(text.lines().any(|found| found == line), "lacks {line:?}: {text}");
        }
        assert!(!text.contains("SURPRISE") && text.contains("\nPATH="), "{text}");
        // "id (name) state parent group session …"
        let stat = text.lines().find(|line| line.contains(" (sh) ")).expect("a stat line");
        let fields: Vec<&str> = stat.split(' ').collect();
        assert_eq!(fields[0], fields[5], "leads a session: {stat}");
    }
}
