//! The data pod of a node: its gateway, the [devices](crate::devices) with their nebds, and the
//! clients of shared volumes.
//!
//! It never stops them cleanly. They end with this process, as by `kill -9`: so no device is
//! disconnected and no session is closed, and the next pod resumes both.

use super::MountSupervisor;
use super::supervisor::Supervisor;
use crate::devices::{Records, connected};
use crate::membership::Membership;
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use spline_nbd_device::{Change, Device, DeviceError, Kernel, backend};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

/// Longest wait for Kubernetes to say why this pod is stopped.
const REASON_LIMIT: Duration = Duration::from_secs(5);
/// At a node's shutdown: how long the devices are still served, and how long their requests wait
/// after that.
const SHUTDOWN_LIMIT: Duration = Duration::from_secs(20);
const UNMAP_POLL: Duration = Duration::from_millis(200);

/// What the pod needs to know.
pub struct DataPod {
    /// Its node.
    pub membership: Membership,
    /// Its own name.
    pub name: String,
    /// The id of its gateway.
    pub gateway_id: String,
    /// Outlives the pod, but not the node's boot.
    pub runtime_dir: PathBuf,
    /// Runs the devices' service.
    pub devices: Command,
}

impl DataPod {
    /// Runs until `stop` ends.
    ///
    /// # Errors
    /// If a program is missing.
    pub async fn run(self, stop: impl Future<Output = ()>) -> anyhow::Result<()> {
        let Self { membership, name, gateway_id, runtime_dir, devices } = self;
        let mut gateway = super::server("gateway");
        gateway.arg(format!("--id={gateway_id}"));
        let mounts = MountSupervisor::of_clients(&runtime_dir);
        let mut supervisor = Supervisor::new(vec![gateway, devices, mounts.command()?]);

        let serve = async {
            membership.wait().await;
            tokio::select! {
                ended = supervisor.run() => ended,
                () = membership.keep() => Ok(()),
            }
        };
        let end = async {
            stop.await;
            let pods = Api::<Pod>::default_namespaced(membership.client.clone());
            let own = tokio::time::timeout(REASON_LIMIT, pods.get_metadata_opt(&name)).await;
            let is_deleted = match own {
                Ok(Ok(own)) => own.is_none_or(|it| it.metadata.deletion_timestamp.is_some()),
                // `helm uninstall` has taken its rights too.
                Ok(Err(kube::Error::Api(refusal))) => matches!(refusal.code, 401 | 403),
                _ => false,
            };
            if is_deleted {
                mounts.wait_for_turn().await;
            } else {
                let records = Records::new(&runtime_dir);
                tokio::join!(end_with_node(&records), mounts.wait_for_unmounts(SHUTDOWN_LIMIT));
            }
        };
        tokio::select! {
            ended = serve => ended,
            () = end => Ok(()),
        }
    }
}

/// Nobody has deleted the pod, so the node is probably shutting down, and would wait for ever for
/// file systems on devices that nobody serves. If the pod does come back in time, nothing is lost:
/// each new nebd restores its device's timeout.
async fn end_with_node(records: &Records) {
    let mapped = || {
        let all = records.all().into_keys();
        Vec::from_iter(all.filter_map(|volume| Some((connected(&volume)?, volume))))
    };
    let for_each = |change: &dyn Fn(&Kernel, Device, &str) -> Result<(), DeviceError>| {
        for (device, volume) in mapped() {
            let backend = backend(volume.as_str());
            if let Err(error) = Kernel::open().and_then(|it| change(&it, device, &backend)) {
                tracing::warn!(%volume, %error, "the device may hold up the node's shutdown");
            }
        }
    };
    tracing::info!(devices = mapped().len(), "stopped by the node, serving until it has unmounted");

    // The node may have stopped the nebds too, and the next ones restore the timeout.
    let shorten = async {
        while !mapped().is_empty() {
            for_each(&|kernel, device, backend| {
                kernel.change(device, backend, Change::DeadTimeout(SHUTDOWN_LIMIT.as_secs()))
            });
            tokio::time::sleep(UNMAP_POLL).await;
        }
    };
    let mut has_synced = false;
    let sync = async {
        loop {
            has_synced |= tokio::task::spawn_blocking(rustix::fs::sync).await.is_ok();
            tokio::time::sleep(UNMAP_POLL).await;
        }
    };
    tokio::select! {
        biased;
        _ = tokio::time::timeout(SHUTDOWN_LIMIT, shorten) => {}
        () = sync => {}
    }

    // A request that was waiting before keeps the long timeout. Only this ends it.
    if !has_synced && !mapped().is_empty() {
        tracing::warn!("file systems can not be written, their devices are disconnected");
        for_each(&|kernel, device, _| kernel.disconnect(device));
    }
}
