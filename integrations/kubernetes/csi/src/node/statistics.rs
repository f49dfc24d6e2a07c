//! The usage and the condition of a volume, as the kubelet shows them in events and metrics.

use super::NodeSettings;
use spline_admin::states::{Verdict, VolumeHealth};
use spline_rpc::csi as pb;
use spline_rpc::devices::devices_client::DevicesClient;
use spline_rpc::devices::{DeviceRequest, ReplicaHealth};
use spline_types::VolumeName;
use std::time::Duration;
use tonic::Response;

/// How long the statistics wait for the cluster.
const HEALTH_LIMIT: Duration = Duration::from_secs(2);

pub(super) fn usage(unit: pb::Unit, total: u64, free: u64, available: u64) -> pb::VolumeUsage {
    pb::VolumeUsage {
        available: available as i64,
        total: total as i64,
        used: total.saturating_sub(free) as i64,
        unit: unit.into(),
    }
}

/// Empty if the cluster does not tell in time, which must not hide the usage.
pub(super) async fn replicas(node: &NodeSettings, name: &VolumeName) -> ReplicaHealth {
    let mut devices = DevicesClient::new(node.devices.clone());
    let request = DeviceRequest { volume: name.to_string(), migrate: false };
    let told = tokio::time::timeout(HEALTH_LIMIT, devices.replicas(request)).await;
    told.ok().and_then(Result::ok).map(Response::into_inner).unwrap_or_default()
}

/// Combines the problem of the node, which may be empty, with what the cluster says.
pub(super) fn condition(on_node: String, replicas: ReplicaHealth) -> pb::VolumeCondition {
    let health = VolumeHealth::from(replicas.health);
    let in_cluster = match (Verdict::from(replicas.loss), &health) {
        (Verdict::Lost | Verdict::Unknown, _) => {
            "a salvage has cost it data or may have, so it is read-only: see spline volume losses"
        }
        (_, VolumeHealth::Unavailable) => {
            "its data has no quorum, and requests wait: see spline status"
        }
        (_, VolumeHealth::Damaged) => "some of its blocks cannot be read: see spline status",
        (_, VolumeHealth::LastReplica) => {
            "some of its data has one replica left: see spline status"
        }
        (_, VolumeHealth::Degraded) => "some of its data lacks a replica: see spline status",
        _ => "",
    };

    let mut problems = vec![in_cluster, &on_node];
    problems.retain(|problem| !problem.is_empty());
    let message = match health {
        _ if !problems.is_empty() => problems.join("; "),
        VolumeHealth::Healthy => "the volume is healthy".to_owned(),
        _ => "the device is served; the cluster has not told the health of its replicas".to_owned(),
    };
    pb::VolumeCondition { abnormal: !problems.is_empty(), message }
}
