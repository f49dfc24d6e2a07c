//! A small Ceph cluster on loopback, from the packages of the distribution, for tests of RBD
//! images.
//!
//! Called by suites that test such images. It has one monitor and as many OSDs as replicas, with
//! authentication, and the user `spline` with the rights that docs/guides/ceph-rbd.md names.

use crate::ports;
use crate::process::Process;
use crate::tool::{self, Tool};
use anyhow::{Context, ensure};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;

/// Longest wait for the OSDs to serve.
const START_LIMIT: Duration = Duration::from_secs(120);
/// Size of an OSD's file, which is sparse.
const OSD_BYTES: u64 = 20 << 30;

/// A running cluster with the pool `rbd`.
#[derive(Debug)]
pub struct Ceph {
    // Before the directory, so that they end first.
    processes: Vec<Process>,
    dir: TempDir,
}

impl Ceph {
    /// Starts a cluster with so many replicas.
    ///
    /// # Errors
    /// If Ceph is not installed, or the cluster does not start.
    pub fn start(replicas: usize) -> anyhow::Result<Self> {
        Self::start_on(&vec![None; replicas])
    }

    /// Like [`Ceph::start`], with one replica for each of `disks`: the directory that gets its
    /// OSD's data, or the cluster's own.
    ///
    /// # Errors
    /// As [`Ceph::start`].
    pub fn start_on(disks: &[Option<&Path>]) -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new().prefix("spline-ceph-").tempdir()?;
        let mut ceph = Self { processes: Vec::new(), dir };
        ceph.configure(disks.len()).context("`make system-tools` installs Ceph")?;
        ceph.begin(disks).with_context(|| ceph.log_tails())?;
        Ok(ceph)
    }

    fn configure(&self, replicas: usize) -> anyhow::Result<()> {
        let dir = self.dir.path().display();
        let fsid = uuid()?;
        let monitor = ports::free(1)?[0];

        let text = format!(
            "[global]
fsid = {}
mon host = [v2:{monitor}]
public addr = 127.0.0.1
cluster addr = 127.0.0.1
osd pool default size = {replicas}
osd pool default min size = 1
osd pool default pg num = 8
osd crush chooseleaf type = 0
osd pool default pg autoscale mode = off
mon allow pool size one = true
mon data avail crit = 1
mon data avail warn = 2
run dir = {dir}
admin socket =
log file =
err to stderr = true
keyring = {dir}/keyring
osd memory target = 1000000000
bluestore block size = {OSD_BYTES}
ms bind port min = 17000
ms bind port max = 17900
[client]
rbd cache = false
rgw thread pool size = 16
[mon]
paxos propose interval = 0.1
mon data = {dir}/mon
[osd]
osd data = {dir}/osd.$id
",
            fsid
        );
        std::fs::write(self.config(), text)?;

        let map = Tool::new("monmaptool").args([
            "--create",
            "--fsid",
            &fsid,
            "--addv",
            "a",
            &format!("[v2:{monitor}]"),
        ]);
        map.args([self.dir.path().join("monmap")]).run()?;

        let mut users = vec![
            ("mon.".to_owned(), vec!["mon", "allow *"]),
            (
                "client.admin".into(),
                vec!["mon", "allow *", "osd", "allow *", "mgr", "allow *", "mds", "allow *"],
            ),
            ("mds.a".into(), vec!["mon", "allow profile mds", "osd", "allow *", "mds", "allow *"]),
            ("client.spline".into(), vec!["mon", "profile rbd", "osd", "profile rbd pool=rbd"]),
        ];
        users.extend(
            (0..replicas).map(|osd| {
                (format!("osd.{osd}"), vec!["mon", "allow profile osd", "osd", "allow *"])
            }),
        );
        for (user, rights) in users {
            let rights = rights.chunks(2).flat_map(|pair| ["--cap", pair[0], pair[1]]);
            let keyring = self.keyring();
            let create = if keyring.exists() { None } else { Some("--create-keyring") };
            let tool = Tool::new("ceph-authtool").args([&keyring]).args(create);
            tool.args(["--gen-key", "-n", &user]).args(rights).run()?;
        }
        Ok(())
    }

    fn begin(&mut self, disks: &[Option<&Path>]) -> anyhow::Result<()> {
        let (config, keyring) = (self.config(), self.keyring());
        let path = |path: &Path| path.as_os_str().to_owned();

        std::fs::create_dir(self.dir.path().join("mon"))?;
        let monitor = Tool::new("ceph-mon")
            .args([OsString::from("-c"), path(&config)])
            .args(["-i", "a", "--mkfs"]);
        let map = self.dir.path().join("monmap");
        monitor
            .args([OsString::from("--keyring"), path(&keyring), "--monmap".into(), path(&map)])
            .run()?;
        self.spawn("mon", "ceph-mon", "a")?;

        for (osd, disk) in disks.iter().enumerate() {
            let (id, number) = (uuid()?, osd.to_string());
            self.ceph(&["osd", "create", &id, &number])?;
            let osd_dir = self.dir.path().join(format!("osd.{osd}"));
            if let Some(disk) = disk {
                std::fs::create_dir(disk.join("osd"))?;
                std::os::unix::fs::symlink(disk.join("osd"), &osd_dir)?;
            } else {
                std::fs::create_dir(&osd_dir)?;
            }
            std::fs::write(osd_dir.join("type"), "bluestore\n")?;
            let make = Tool::new("ceph-osd").args([OsString::from("-c"), path(&config)]);
            make.args(["-i", &number, "--mkfs", "--osd-uuid", &id, "--no-mon-config"]).run()?;
            self.spawn(&format!("osd{osd}"), "ceph-osd", &number)?;
        }

        self.ceph(&["osd", "pool", "create", "rbd", "16", "16"])?;
        self.ceph(&["osd", "pool", "application", "enable", "rbd", "rbd"])?;

        // Waits until the OSDs serve the pool.
        let mut command = Command::new("timeout");
        command.arg(START_LIMIT.as_secs().to_string()).args(["rbd", "-c"]).arg(&config).arg("ls");
        tool::run(&mut command).map(drop)
    }

    /// Adds a CephFS with one metadata server, and waits until that is active.
    ///
    /// # Errors
    /// If it does not start.
    pub fn add_file_system(&mut self) -> anyhow::Result<()> {
        for pool in ["metadata", "data"] {
            self.ceph(&["osd", "pool", "create", pool, "16", "16"])?;
        }
        self.ceph(&["fs", "new", "files", "metadata", "data"])?;
        self.spawn("mds", "ceph-mds", "a")?;

        crate::wait_calmly("CephFS", START_LIMIT, || {
            Ok(self.ceph(&["mds", "stat"])?.contains("up:active").then_some(()))
        })
        .with_context(|| self.log_tails())
    }

    fn spawn(&mut self, name: &str, binary: &str, id: &str) -> anyhow::Result<()> {
        let arguments =
            [OsString::from("-f"), "-c".into(), self.config().into(), "-i".into(), id.into()];
        let mut process = Process::new(name, binary.into(), arguments.into(), self.dir.path());
        process.start()?;
        self.processes.push(process);
        Ok(())
    }

    /// Its configuration file.
    pub fn config(&self) -> PathBuf {
        self.dir.path().join("ceph.conf")
    }

    /// The keys of all users.
    pub fn keyring(&self) -> PathBuf {
        self.dir.path().join("keyring")
    }

    /// Runs the tool `ceph` as administrator.
    ///
    /// # Errors
    /// If it fails.
    pub fn ceph(&self, arguments: &[&str]) -> anyhow::Result<String> {
        Tool::new("ceph")
            .args([OsString::from("-c"), self.config().into()])
            .args(["--connect-timeout", "30"])
            .args(arguments)
            .run()
    }

    /// The tool `rbd` as administrator.
    #[must_use]
    pub fn rbd(&self, arguments: &[&str]) -> Tool {
        Tool::new("rbd").args([OsString::from("-c"), self.config().into()]).args(arguments)
    }

    /// The process ids of all servers.
    pub fn pids(&self) -> Vec<u32> {
        self.processes.iter().filter_map(Process::id).collect()
    }

    /// A server: the monitor is the first, the OSDs follow.
    pub fn server(&mut self, number: usize) -> &mut Process {
        &mut self.processes[number]
    }

    /// The section of a gateway's config with which it serves images of this cluster.
    pub fn section(&self) -> String {
        format!(
            "[[ceph]]\nuser = \"spline\"\nconfig_file = {:?}\nkeyring = {:?}\n",
            self.config(),
            self.keyring()
        )
    }

    fn log_tails(&self) -> String {
        let tails = self
            .processes
            .iter()
            .map(|process| format!("---- {}\n{}", process.name(), process.log_tail()));
        tails.collect::<Vec<_>>().join("\n")
    }
}

fn uuid() -> anyhow::Result<String> {
    Ok(std::fs::read_to_string("/proc/sys/kernel/random/uuid")?.trim().to_owned())
}

/// Installs missing packages, which only root can do.
///
/// # Errors
/// Why they can not be installed.
pub fn install(packages: &[&str]) -> anyhow::Result<()> {
    // A second apt-get would fail, not wait.
    let turn = std::fs::File::open("/var/lib/dpkg").context("this system has no dpkg")?;
    turn.lock()?;
    let is_missing = |package: &&str| {
        let status = Command::new("dpkg-query").args(["-W", "-f", "${Status}", package]).output();
        !status.is_ok_and(|output| output.stdout.ends_with(b"ok installed"))
    };
    let missing: Vec<&str> = packages.iter().copied().filter(is_missing).collect();
    if missing.is_empty() {
        return Ok(());
    }
    ensure!(
        rustix::process::geteuid().is_root(),
        "only root can install packages: missing={missing:?}"
    );
    let mut command = Command::new("apt-get");
    command
        .env("DEBIAN_FRONTEND", "noninteractive")
        .args(["install", "-y", "--no-install-recommends"])
        .args(missing);
    tool::run(&mut command).map(drop)
}
