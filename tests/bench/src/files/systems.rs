//! The file systems that are compared: how each is started and mounted.

use crate::builds::Build;
use crate::cpu;
use anyhow::Context;
use spline_harness::cluster::START_LIMIT;
use spline_harness::network::Namespace;
use spline_harness::{Ceph, Mount, MountPoint, Process, Tool, wait_until};
use std::any::Any;
use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tempfile::TempDir;

const REPLICAS: usize = 3;
/// The default ports of MooseFS.
const MASTER_PORT: u16 = 9421;
const CHUNKSERVER_PORT: usize = 9422;

/// A file system that can be started.
pub(super) struct Kind {
    pub(super) name: &'static str,
    pub(super) start: fn(&Build) -> anyhow::Result<System>,
}

/// Ours, and then the peers.
pub(super) const KINDS: [Kind; 3] = [
    Kind { name: "Spline", start: System::spline },
    Kind { name: "ceph-fuse", start: |_| System::ceph() },
    Kind { name: "MooseFS", start: |_| System::moosefs() },
];

/// A running file system with two mounts.
pub(super) struct System {
    pub(super) mounts: Vec<PathBuf>,
    pids: Vec<u32>,
    /// Its processes and mounts, which end in this order.
    parts: Vec<Box<dyn Any>>,
    dir: TempDir,
}

impl System {
    fn spline(build: &Build) -> anyhow::Result<Self> {
        let (mut system, cluster) = (Self::new()?, build.start()?);
        let server = cluster.start_file_server()?.process;
        cluster.spline(&["fs", "create", "bench", "20G"])?;
        let mount = |host| Mount::new(&cluster, "bench", host, &[]);
        let mounts = [mount("a")?, mount("b")?];

        system.mounts.extend(mounts.iter().map(|mount| mount.path().to_owned()));
        system.pids.extend(cluster.chunkservers.iter().chain([&server]).filter_map(Process::id));
        system.keep((mounts, server, cluster));
        Ok(system)
    }

    fn ceph() -> anyhow::Result<Self> {
        let (mut system, mut ceph) = (Self::new()?, Ceph::start(REPLICAS)?);
        ceph.add_file_system()?;
        let config = ceph.config().display().to_string();
        system.pids = ceph.pids();
        system.keep(ceph);

        system.mount_twice("ceph-fuse", &["-c", &config])?;
        Ok(system)
    }

    /// It refuses addresses of the loopback, so it gets a network namespace.
    fn moosefs() -> anyhow::Result<Self> {
        let (mut system, network) = (Self::new()?, Namespace::with_switch()?);
        network.within(|| system.start_moosefs(&network.address().to_string()))?;
        Ok(system)
    }

    /// Lets work in the background end, such as a deletion, which would slow the next workload.
    pub(super) fn wait_until_idle(&self) {
        const SAMPLE: Duration = Duration::from_millis(500);
        const LIMIT: Duration = Duration::from_secs(20);
        /// Of one processor.
        const IDLE_SHARE: f64 = 0.15;

        let waited = wait_until("idle servers", LIMIT, || {
            let before = cpu::seconds(&self.pids)?;
            std::thread::sleep(SAMPLE);
            Ok((cpu::seconds(&self.pids)? - before < IDLE_SHARE * SAMPLE.as_secs_f64())
                .then_some(()))
        });
        if let Err(error) = waited {
            eprintln!("the next figure may be too low: {error:#}");
        }
    }

    /// Drops the large files of its servers from the page cache. Only MooseFS has some there.
    pub(super) fn drop_server_cache(&self) -> anyhow::Result<()> {
        let find = Tool::new("find").args([self.dir.path()]).args(["-ignore_readdir_race"]);
        find.args("-size +1M -exec dd if={} iflag=nocache count=0 ;".split(' ')).run().map(drop)
    }

    fn new() -> anyhow::Result<Self> {
        let dir = tempfile::tempdir()?;
        Ok(Self { mounts: Vec::new(), pids: Vec::new(), parts: Vec::new(), dir })
    }

    fn start_moosefs(&mut self, address: &str) -> anyhow::Result<()> {
        let master = self.dir.path().join("master");
        fs::create_dir(&master)?;
        fs::write(master.join("metadata.mfs"), "MFSM NEW")?;
        fs::write(master.join("exports"), "* / rw,alldirs,admin,maproot=0:0\n")?;
        self.start_moosefs_server("mfsmaster", &master, "EXPORTS_FILENAME = {dir}/exports")?;
        wait_until("MooseFS", START_LIMIT, || {
            Ok(Some(TcpStream::connect((address, MASTER_PORT))?))
        })?;

        for number in 0..REPLICAS {
            let dir = self.dir.path().join(format!("chunkserver{number}"));
            fs::create_dir_all(dir.join("disk"))?;
            fs::write(dir.join("disks"), format!("{}/disk\n", dir.display()))?;
            let settings = format!(
                "MASTER_HOST = {address}\nCSSERV_LISTEN_PORT = {}\n\
                 HDD_CONF_FILENAME = {{dir}}/disks\nHDD_FSYNC_BEFORE_CLOSE = 1",
                CHUNKSERVER_PORT + number
            );
            self.start_moosefs_server("mfschunkserver", &dir, &settings)?;
        }

        self.mount_twice("mfsmount", &["-H", address])?;
        Tool::new("mfssetgoal").args([REPLICAS.to_string()]).args([&self.mounts[0]]).run()?;

        let probe = self.mounts[0].join("probe");
        wait_until("MooseFS to write all replicas", START_LIMIT, || {
            fs::write(&probe, "data")?;
            let info = Tool::new("mfsfileinfo").args([&probe]).run()?;
            Ok((info.matches("status:VALID").count() == REPLICAS).then_some(()))
        })
    }

    fn start_moosefs_server(
        &mut self,
        program: &str,
        dir: &Path,
        more: &str,
    ) -> anyhow::Result<()> {
        let dir = dir.display().to_string();
        let (config, more) = (format!("{dir}/config"), more.replace("{dir}", &dir));
        let user = "WORKING_USER = root\nWORKING_GROUP = root";
        fs::write(&config, format!("{user}\nDATA_PATH = {dir}\n{more}\n"))?;
        self.spawn(program, &["-c", &config])
    }

    fn mount_twice(&mut self, program: &str, arguments: &[&str]) -> anyhow::Result<()> {
        let log = self.dir.path().join(format!("{program}.log"));
        for point in [MountPoint::new()?, MountPoint::new()?] {
            self.spawn(program, &[arguments, &[&point.path().to_string_lossy()]].concat())?;
            point
                .wait_until_mounted()
                .with_context(|| fs::read_to_string(&log).unwrap_or_default())?;
            self.mounts.push(point.path().to_owned());
            self.keep(point);
        }
        Ok(())
    }

    /// Starts a program in the foreground.
    fn spawn(&mut self, program: &str, arguments: &[&str]) -> anyhow::Result<()> {
        let mut process = Process::new(program, program.into(), vec!["-f".into()], self.dir.path());
        process.add_arguments(arguments);
        process.start()?;
        self.pids.extend(process.id());
        self.keep(process);
        Ok(())
    }

    fn keep(&mut self, part: impl Any) {
        self.parts.insert(0, Box::new(part));
    }
}
