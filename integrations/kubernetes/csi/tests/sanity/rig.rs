//! A cluster, the program `spline-csi controller` with an operator's token, and a node.

use crate::machine::Machine;
use anyhow::Context;
use prometheus_client::registry::Registry;
use spline_csi::metrics::Metrics;
use spline_csi::node::{Node, NodeSettings};
use spline_csi::socket;
use spline_harness::Dev;
use spline_harness::{tool, wait_until};
use spline_rpc::csi::controller_client::ControllerClient;
use spline_rpc::csi::node_client::NodeClient;
use spline_rpc::csi::{self as pb, Mode};
use std::fmt::Debug;
use std::process::{Child, Command};
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;
use tonic::transport::Channel;
use tonic::{Code, Status};

pub(crate) const GIB: i64 = 1 << 30;

pub(crate) struct Rig {
    pub(crate) cluster: Dev,
    pub(crate) to_controller: Channel,
    pub(crate) to_node: Channel,
    pub(crate) machine: Arc<Machine>,
    controller: Child,
    pub(crate) dir: TempDir,
}

impl Rig {
    pub(crate) fn start() -> anyhow::Result<Self> {
        let dir = tempfile::tempdir()?;
        let at = |name| dir.path().join(name);
        let cluster = Dev::start(&at("dev"))?;
        let mds = cluster.fact("mds")?;

        let add = ["token", "add", "csi", "--role", "operator", "--prefix", "k8s/"];
        std::fs::write(at("token"), tool::run(cluster.command()?.args(add))?)?;
        let mut controller = Command::new(env!("CARGO_BIN_EXE_spline-csi"));
        controller.args(["controller", "--mds", &mds]);
        controller.arg("--token-file").arg(at("token")).arg("--endpoint").arg(at("controller"));

        let machine = Arc::new(Machine::default());
        let devices = machine.devices();
        tokio::spawn(socket::serve(&at("devices"), devices)?);
        let settings = NodeSettings {
            name: "node1".into(),
            volumes_max: 7,
            gateway: cluster.fact("gateway")?.into(),
            devices: socket::connect(&at("devices"))?,
            mds: spline_admin::MdsClient::new(vec![mds]),
            mounter: Arc::clone(&machine) as _,
            runtime_dir: at("run"),
        };
        let node = Node::new(settings, Metrics::new(&mut Registry::default())).routes();
        tokio::spawn(socket::serve(&at("node"), node)?);

        let socket = at("controller");
        let (to_controller, to_node) = (socket::connect(&socket)?, socket::connect(&at("node"))?);
        let controller = controller.spawn()?;
        let rig = Self { cluster, to_controller, to_node, machine, controller, dir };
        wait_until("the controller", Duration::from_secs(60), || {
            Ok(socket.exists().then_some(()))
        })?;
        Ok(rig)
    }

    pub(crate) fn controller(&self) -> ControllerClient {
        ControllerClient::new(self.to_controller.clone())
    }

    pub(crate) fn node(&self) -> NodeClient {
        NodeClient::new(self.to_node.clone())
    }

    pub(crate) async fn create(
        &self,
        request: pb::CreateVolumeRequest,
    ) -> Result<pb::Volume, Status> {
        Ok(self.controller().create_volume(request).await?.into_inner().volume.unwrap_or_default())
    }

    /// Creates a volume of 1 GiB, and returns its id.
    pub(crate) async fn volume(&self, name: &str) -> Result<String, Status> {
        Ok(self.create(create(name, GIB)).await?.volume_id)
    }

    pub(crate) async fn snapshot(&self, volume: &str, name: &str) -> Result<pb::Snapshot, Status> {
        let request =
            pb::CreateSnapshotRequest { source_volume_id: volume.into(), name: name.into() };
        let created = self.controller().create_snapshot(request).await?;
        Ok(created.into_inner().snapshot.unwrap_or_default())
    }

    /// Writes one block, behind the driver's back.
    pub(crate) fn write(&self, volume: &str) -> anyhow::Result<()> {
        self.qemu_io(volume, "write 8M 4k")
    }

    pub(crate) fn qemu_io(&self, volume: &str, command: &str) -> anyhow::Result<()> {
        let exported = self.cluster.spline(&["nbd", "export", volume])?;
        let uri = exported["uri"].as_str().context("a URI")?;
        tool::run(Command::new("qemu-io").args(["-f", "raw", "-c", command, uri]))?;
        self.cluster.spline(&["nbd", "rm", volume]).map(drop)
    }

    pub(crate) fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        let _ = self.controller.kill();
        let _ = self.controller.wait();
    }
}

pub(crate) fn files(fs_type: &str, mode: Mode) -> pb::VolumeCapability {
    let mount = Some(pb::MountVolume { fs_type: fs_type.into(), ..Default::default() });
    pb::VolumeCapability { mount, block: None, ..block(mode) }
}

pub(crate) fn block(mode: Mode) -> pb::VolumeCapability {
    let access_mode = Some(pb::AccessMode { mode: mode.into() });
    pb::VolumeCapability { block: Some(pb::Empty {}), mount: None, access_mode }
}

pub(crate) fn range(required_bytes: i64, limit_bytes: i64) -> Option<pb::CapacityRange> {
    Some(pb::CapacityRange { required_bytes, limit_bytes })
}

pub(crate) fn create(name: &str, bytes: i64) -> pb::CreateVolumeRequest {
    pb::CreateVolumeRequest {
        name: name.into(),
        capacity_range: range(bytes, 0),
        volume_capabilities: vec![files("", Mode::SingleNodeWriter)],
        ..Default::default()
    }
}

pub(crate) fn id(id: &str) -> pb::IdRequest {
    pb::IdRequest { id: id.into() }
}

/// Checks that a call has failed with this code, and that its message has this text.
#[track_caller]
pub(crate) fn refused(result: Result<impl Debug, Status>, code: Code, text: &str) {
    let status = result.expect_err("a refusal");
    assert!(status.code() == code && status.message().contains(text), "{status:?}");
}
