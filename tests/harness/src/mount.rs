//! Mounts of shared file systems, with their clients and holders. Needs root.

use crate::cluster::START_LIMIT;
use crate::process::{self, keep_log, proc_file, tail};
use crate::{Cluster, Tool, binaries, tempdir, wait_until};
use anyhow::{Context, ensure};
use rustix::process::Signal;
use std::fs;
use std::path::{Path, PathBuf};

const PROGRAM: &str = "spline-mount";

/// A directory for a FUSE mount. Dropping it unmounts by force, which fails all waiting calls.
#[derive(Debug)]
pub struct MountPoint(PathBuf);

impl MountPoint {
    /// Makes one that every user can reach.
    ///
    /// # Errors
    /// Those of the system.
    pub fn new() -> anyhow::Result<Self> {
        Ok(Self(tempdir()?.keep().canonicalize()?))
    }

    /// The directory.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Waits until something is mounted there.
    ///
    /// # Errors
    /// If nothing is.
    pub fn wait_until_mounted(&self) -> anyhow::Result<()> {
        let field = format!(" {} ", self.0.display());
        wait_until("a mount", START_LIMIT, || {
            Ok(fs::read_to_string("/proc/mounts")?.contains(&field).then_some(()))
        })
    }

    fn unmount(&self, flags: &[&str]) -> anyhow::Result<()> {
        Tool::new("umount").args(["--no-canonicalize"]).args(flags).args([&self.0]).run().map(drop)
    }
}

impl Drop for MountPoint {
    fn drop(&mut self) {
        let _ = self.unmount(&["--force", "--lazy"]);
        let _ = fs::remove_dir(&self.0);
    }
}

/// The processes of a mount.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MountProcess {
    /// `spline-mount serve`.
    Client,
    /// `spline-mount hold`.
    Holder,
}

/// A mounted file system. Dropping it ends the mount by force.
#[derive(Debug)]
pub struct Mount {
    point: MountPoint,
    log: PathBuf,
}

impl Mount {
    /// Mounts a file system with further `options`. Its processes see the host name `host`.
    ///
    /// # Errors
    /// Why that is refused.
    pub fn new(
        cluster: &Cluster,
        name: &str,
        host: &str,
        options: &[&str],
    ) -> anyhow::Result<Self> {
        let log = cluster.dir().join(format!("mount-{}-{host}.log", name.replace('/', "-")));
        let mount = Self { point: MountPoint::new()?, log };
        let usual = format!("mds={},log={}", cluster.mds_address(), mount.log.display());

        Tool::new("unshare")
            .args(["--uts", "sh", "-c", r#"hostname "$0" && exec "$@""#, host])
            .args([&binaries::find(PROGRAM)?, Path::new(name), mount.path()])
            .args(["-o", &[&[&*usual], options].concat().join(",")])
            .run()?;
        Ok(mount)
    }

    /// Takes over a mount that another program has made, as the script of a guest.
    pub fn existing(path: PathBuf, log: PathBuf) -> Self {
        Self { point: MountPoint(path), log }
    }

    /// Its root directory.
    pub fn path(&self) -> &Path {
        self.point.path()
    }

    /// The id of one of its processes, as soon as that runs.
    ///
    /// # Errors
    /// If it does not.
    pub fn pid(&self, process: MountProcess) -> anyhow::Result<u32> {
        self.pid_after(process, None)
    }

    /// Sends a signal to one of its processes, and returns the id of that.
    ///
    /// # Errors
    /// If it does not run.
    pub fn signal(&self, process: MountProcess, signal: Signal) -> anyhow::Result<u32> {
        let pid = self.pid(process)?;
        process::signal(pid, signal)?;
        Ok(pid)
    }

    /// Ends one of its processes by a signal, and waits for the successor.
    ///
    /// # Errors
    /// If none comes.
    pub fn replace(&self, process: MountProcess, signal: Signal) -> anyhow::Result<()> {
        self.pid_after(process, Some(self.signal(process, signal)?)).map(drop)
    }

    /// Unmounts as a user does, and waits until its processes have ended.
    ///
    /// # Errors
    /// If it is busy, or they stay.
    pub fn unmount(self) -> anyhow::Result<()> {
        self.point.unmount(&[])?;
        // A mount namespace of another test may have a copy of the mount, which this detaches.
        fs::remove_dir(self.point.path())?;
        wait_until("client and holder to end", START_LIMIT, || {
            Ok(self.all_pids().is_empty().then_some(()))
        })
        .with_context(|| tail(&self.log))
    }

    fn pid_after(&self, process: MountProcess, old: Option<u32>) -> anyhow::Result<u32> {
        wait_until("a process of a mount", START_LIMIT, || {
            // Until its exec, a successor looks like the process that starts it.
            let pids = self.pids(process);
            ensure!(pids.len() == 1 && Some(pids[0]) != old, "{process:?}: {pids:?} old={old:?}");
            Ok(Some(pids[0]))
        })
        .with_context(|| tail(&self.log))
    }

    fn all_pids(&self) -> Vec<u32> {
        [self.pids(MountProcess::Client), self.pids(MountProcess::Holder)].concat()
    }

    fn pids(&self, process: MountProcess) -> Vec<u32> {
        let verb = match process {
            MountProcess::Client => "\0serve\0",
            MountProcess::Holder => "\0hold\0",
        };
        let dir = format!("\0{}\0", self.path().display());
        let has_arguments = |line: String| line.contains(verb) && line.contains(&dir);

        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        // Reading the arguments of a process can block while it waits for a page of the mount.
        pids.filter(|pid| proc_file(*pid, "comm").trim() == PROGRAM)
            .filter(|pid| has_arguments(proc_file(*pid, "cmdline")))
            .collect()
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // Each would start the other again, so both are suspended first.
        for signal in [Signal::STOP, Signal::KILL] {
            self.all_pids().into_iter().for_each(|pid| _ = process::signal(pid, signal));
        }

        if std::thread::panicking() {
            eprintln!("---- {} ----\n{}\n", self.log.display(), tail(&self.log));
        }
        keep_log(&self.log);
    }
}
