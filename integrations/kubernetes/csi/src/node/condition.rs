//! The condition of a volume, as the kubelet shows it in events and metrics.

use spline_rpc::csi as pb;
use spline_rpc::devices::ReplicaHealth;

/// Combines the problem of the node, which may be empty, with what the cluster says.
pub(super) fn condition(on_node: String, replicas: ReplicaHealth) -> pb::VolumeCondition {
    let in_cluster = match (&*replicas.loss, &*replicas.health) {
        ("lost" | "unknown", _) => {
            "a salvage has cost it data or may have, so it is read-only: see spline volume losses"
        }
        (_, "unavailable") => "its data has no quorum, and requests wait: see spline status",
        (_, "last_replica") => "some of its data has one replica left: see spline status",
        (_, "degraded") => "some of its data lacks a replica: see spline status",
        _ => "",
    };

    let mut problems = vec![in_cluster, &on_node];
    problems.retain(|problem| !problem.is_empty());
    let message = match &*replicas.health {
        _ if !problems.is_empty() => problems.join("; "),
        "healthy" => "the volume is healthy".to_owned(),
        _ => "the device is served; the cluster has not told the health of its replicas".to_owned(),
    };
    pb::VolumeCondition { abnormal: !problems.is_empty(), message }
}
