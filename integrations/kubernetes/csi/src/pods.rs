//! The first processes of the pods that keep other programs running. Those with servers first join
//! the cluster.

mod data;
mod mount_supervisor;
mod storage;
mod supervisor;

pub use data::DataPod;
pub use mount_supervisor::MountSupervisor;
pub(crate) use mount_supervisor::pair_dir;
pub use storage::StoragePod;

use std::process::Command;

/// The pods' readiness probes look for this file. It lies in the container, and so ends with it.
const READY_FILE: &str = "/tmp/ready";

/// Makes this pod ready for the rest of its life. A DaemonSet replaces pods that are not ready all
/// at once, so trouble in the cluster must not end that.
pub fn mark_ready() {
    if let Err(error) = std::fs::write(READY_FILE, "") {
        tracing::warn!(%error, path = READY_FILE, "can not report that the pod is ready");
    }
}

/// A server with the config that the chart has made for it.
fn server(name: &str) -> Command {
    let mut command = Command::new(format!("spline-{name}"));
    command.arg(format!("--config=/etc/spline/{name}.toml"));
    command
}
