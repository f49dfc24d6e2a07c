//! A gateway for a test: one that serves local files or images of Ceph, or one with a whole
//! cluster.

use crate::ceph::Ceph;
use crate::cluster::{Cluster, START_LIMIT, Shape, configured_gateway};
use crate::export::Export;
use crate::process::Process;
use crate::vhost::{DeviceOptions, VhostExport};
use crate::{binaries, ports, tempdir, tool};
use anyhow::Context;
use serde_json::Value;
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::JoinHandle;
use tempfile::TempDir;

/// An upgrade in progress.
#[derive(Debug)]
pub struct PendingUpgrade(JoinHandle<anyhow::Result<Value>>);

/// A gateway, with a cluster or without.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "a test has one")]
pub enum Rig {
    /// A gateway that serves files, or images of Ceph, and its directory.
    File {
        /// The gateway.
        gateway: Process,
        /// Address of its administration.
        admin: SocketAddr,
        /// Files, sockets, logs.
        dir: TempDir,
        /// If it is there, volumes are its images.
        ceph: Option<Box<Ceph>>,
    },
    /// A cluster.
    Cluster(Box<Cluster>),
}

impl Rig {
    /// Starts a gateway that serves files, without the page cache where possible.
    ///
    /// # Errors
    /// If it does not start.
    pub fn file() -> anyhow::Result<Self> {
        Self::file_with("")
    }

    /// Like [`Rig::file`], with additional lines in the gateway's config.
    ///
    /// # Errors
    /// If it does not start.
    pub fn file_with(more: &str) -> anyhow::Result<Self> {
        Self::file_below(None, more)
    }

    /// Like [`Rig::file`], but without lending files to nebd: all requests pass through the
    /// gateway, so they wait if a test suspends it.
    ///
    /// # Errors
    /// If it does not start.
    pub fn file_unlent() -> anyhow::Result<Self> {
        Self::file_with("lend_files = false\n")
    }

    /// Like [`Rig::file_with`], for files below `root` instead of the rig's own directory.
    ///
    /// # Errors
    /// If it does not start.
    pub fn file_below(root: Option<&Path>, more: &str) -> anyhow::Result<Self> {
        let dir = tempdir()?;
        let socket = dir.path().join("gateway.sock");
        let (admin, people) = (ports::free(1)?[0], dir.path().join("admin.sock"));
        let text = format!(
            "link_socket = {socket:?}\n\
             admin_listen = \"{admin}\"\n\
             admin_socket = {people:?}\n\
             mds = []\n\
             file_roots = [{:?}]\n\
             {more}",
            root.unwrap_or(dir.path()).canonicalize()?
        );
        let mut gateway = configured_gateway(dir.path(), "gateway", &text)?;
        gateway.start()?;
        gateway.wait_until_listening(START_LIMIT, || UnixStream::connect(&socket))?;
        Ok(Self::File { gateway, admin, dir, ceph: None })
    }

    /// Starts a gateway that serves images of Ceph, with additional lines in its config.
    ///
    /// # Errors
    /// If it does not start.
    pub fn rbd(ceph: Ceph, more: &str) -> anyhow::Result<Self> {
        let mut rig = Self::file_with(&format!("{more}\n{}", ceph.section()))?;
        if let Self::File { ceph: field, .. } = &mut rig {
            *field = Some(Box::new(ceph));
        }
        Ok(rig)
    }

    /// The Ceph cluster of [`Rig::rbd`].
    pub fn ceph(&mut self) -> Option<&mut Ceph> {
        match self {
            Self::File { ceph, .. } => ceph.as_deref_mut(),
            Self::Cluster(_) => None,
        }
    }

    /// Starts a cluster.
    ///
    /// # Errors
    /// If it does not start.
    pub fn cluster() -> anyhow::Result<Self> {
        Ok(Self::Cluster(Box::new(Cluster::start()?)))
    }

    /// Like [`Rig::cluster`], with additional lines in the gateway's config.
    ///
    /// # Errors
    /// If it does not start.
    pub fn cluster_with(gateway_config: &'static str) -> anyhow::Result<Self> {
        Self::cluster_as(&Shape { gateway_config, ..Shape::default() })
    }

    /// Like [`Rig::cluster`], for another shape.
    ///
    /// # Errors
    /// If it does not start.
    pub fn cluster_as(shape: &Shape) -> anyhow::Result<Self> {
        Ok(Self::Cluster(Box::new(Cluster::start_as(shape)?)))
    }

    /// Runs `test` with a gateway for files, then with a cluster. An error says which of them
    /// failed.
    ///
    /// # Errors
    /// The first failure.
    pub fn both(test: impl Fn(&Rig) -> anyhow::Result<()>) -> anyhow::Result<()> {
        test(&Self::file()?).map_err(|error| error.context("engine=file"))?;
        test(&Self::cluster()?).map_err(|error| error.context("engine=cluster"))
    }

    /// Directory for files of the test.
    pub fn dir(&self) -> &Path {
        match self {
            Self::File { dir, .. } => dir.path(),
            Self::Cluster(cluster) => cluster.dir(),
        }
    }

    /// Creates an empty volume of `bytes` and returns its name.
    ///
    /// # Errors
    /// If it is refused.
    pub fn create(&self, name: &str, bytes: u64) -> anyhow::Result<String> {
        match self {
            Self::Cluster(cluster) => {
                cluster.create_volume(name, &bytes.to_string())?;
                Ok(name.to_owned())
            }
            Self::File { ceph: Some(ceph), .. } => {
                ceph.rbd(&["create", "--size", &format!("{bytes}B"), name]).run()?;
                Ok(format!("rbd:rbd/{name}"))
            }
            Self::File { dir, .. } => {
                let path: PathBuf = dir.path().canonicalize()?.join(format!("{name}.img"));
                std::fs::File::create(&path)?.set_len(bytes)?;
                Ok(format!("file:{}", path.display()))
            }
        }
    }

    /// Exports a volume.
    ///
    /// # Errors
    /// Why it does not serve.
    pub fn export(&self, volume: &str, read_only: bool) -> anyhow::Result<Export> {
        Export::start(self.dir(), &self.gateway_socket(), volume, read_only)
    }

    /// Creates and exports a volume.
    ///
    /// # Errors
    /// Why it does not serve.
    pub fn serve(&self, name: &str, bytes: u64) -> anyhow::Result<Export> {
        self.export(&self.create(name, bytes)?, false)
    }

    /// Exports a volume to a guest.
    ///
    /// # Errors
    /// Why it does not serve.
    pub fn export_to_guest(
        &self,
        volume: &str,
        shown: DeviceOptions,
    ) -> anyhow::Result<VhostExport> {
        VhostExport::start(self.dir(), &self.gateway_socket(), volume, shown)
    }

    /// Like [`Rig::export_to_guest`], from a process that also exports another volume over NBD.
    ///
    /// # Errors
    /// Why it does not serve.
    pub fn export_to_guest_beside(
        &self,
        volume: &str,
        shown: DeviceOptions,
        neighbour: &str,
    ) -> anyhow::Result<VhostExport> {
        VhostExport::start_beside(
            self.dir(),
            &self.gateway_socket(),
            volume,
            shown,
            Some(neighbour),
        )
    }

    /// The gateway.
    pub fn gateway(&self) -> &Process {
        match self {
            Self::File { gateway, .. } => gateway,
            Self::Cluster(cluster) => &cluster.gateway,
        }
    }

    /// The gateway, to kill or start it.
    pub fn gateway_mut(&mut self) -> &mut Process {
        match self {
            Self::File { gateway, .. } => gateway,
            Self::Cluster(cluster) => &mut cluster.gateway,
        }
    }

    /// Its cluster.
    ///
    /// # Panics
    /// If it has none.
    pub fn as_cluster(&self) -> &Cluster {
        let Self::Cluster(cluster) = self else { panic!("the rig has no cluster") };
        cluster
    }

    /// The same, to change it.
    ///
    /// # Panics
    /// If it has none.
    pub fn as_cluster_mut(&mut self) -> &mut Cluster {
        let Self::Cluster(cluster) = self else { panic!("the rig has no cluster") };
        cluster
    }

    /// Address of the gateway's administration.
    pub fn gateway_admin(&self) -> SocketAddr {
        match self {
            Self::File { admin, .. } => *admin,
            Self::Cluster(cluster) => cluster.gateway_admin(),
        }
    }

    /// The output of `spline gateway status`.
    ///
    /// # Errors
    /// If the gateway does not answer.
    pub fn gateway_status(&self) -> anyhow::Result<Value> {
        tool::json(&mut gateway_command("status", self.gateway_admin())?)
    }

    /// Runs `spline gateway upgrade`, to `binary` or else to the binary that is running.
    /// Afterwards, [`Rig::gateway`] is the new process. Returns the output of the command.
    ///
    /// # Errors
    /// Why the gateway was not upgraded.
    pub fn upgrade(&mut self, binary: Option<&Path>) -> anyhow::Result<Value> {
        let upgrading = self.begin_upgrade(binary)?;
        self.end_upgrade(upgrading)
    }

    /// Starts `spline gateway upgrade` in the background. [`Rig::end_upgrade`] waits for it.
    ///
    /// # Errors
    /// If the command can not be run.
    pub fn begin_upgrade(&self, binary: Option<&Path>) -> anyhow::Result<PendingUpgrade> {
        Process::adopt_orphans()?;
        let mut command = gateway_command("upgrade", self.gateway_admin())?;
        if let Some(binary) = binary {
            command.arg("--binary").arg(binary);
        }
        Ok(PendingUpgrade(std::thread::spawn(move || tool::json(&mut command))))
    }

    /// Waits for the end of an upgrade. Afterwards, [`Rig::gateway`] is the new process. Returns
    /// the output of the command.
    ///
    /// # Errors
    /// Why the gateway was not upgraded.
    pub fn end_upgrade(&mut self, upgrading: PendingUpgrade) -> anyhow::Result<Value> {
        let told = upgrading.0.join().map_err(|_| anyhow::anyhow!("panicked"))??;
        let pid = told["pid"]
            .as_u64()
            .and_then(|pid| u32::try_from(pid).ok())
            .context("no process id")?;
        self.gateway_mut().follow(pid, START_LIMIT)?;
        Ok(told)
    }

    /// Link socket of the gateway.
    pub fn gateway_socket(&self) -> PathBuf {
        self.dir().join("gateway.sock")
    }
}

fn gateway_command(what: &str, admin: SocketAddr) -> anyhow::Result<Command> {
    let mut command = Command::new(binaries::find("spline")?);
    command.args(["gateway", what, "--json", "--admin", &admin.to_string()]);
    Ok(command)
}
