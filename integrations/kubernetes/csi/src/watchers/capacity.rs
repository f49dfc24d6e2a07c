//! Tells the scheduler how much space each class has, as a CSIStorageCapacity for all nodes.

use super::{Context, quantity};
use crate::{DRIVER, names};
use k8s_openapi::api::storage::v1::{CSIStorageCapacity, StorageClass};
use kube::api::{Patch, PatchParams};
use kube::runtime::controller::Action;
use kube::{Api, Resource, ResourceExt};
use serde_json::json;
use spline_rpc::csi::CapacityRequest;
use std::sync::Arc;
use std::time::Duration;

const REPORT_EVERY: Duration = Duration::from_secs(15);

pub(super) async fn reconcile(
    context: Arc<Context>,
    class: Arc<StorageClass>,
) -> anyhow::Result<Action> {
    if class.provisioner != DRIVER {
        return Ok(Action::await_change());
    }
    let parameters = class.parameters.clone().into_iter().flatten().collect();
    let request = CapacityRequest { parameters, volume_capabilities: Vec::new() };
    let capacity = context.controller.volumes.capacity(&request).await?;

    // It is deleted with its class.
    let name = format!("spline-{}", names::plain(&class.name_any()));
    let described = json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "CSIStorageCapacity",
        "metadata": { "name": name, "ownerReferences": [class.owner_ref(&())] },
        "storageClassName": class.name_any(),
        "nodeTopology": {},
        "capacity": quantity::text(capacity.available_capacity),
        "maximumVolumeSize": capacity.maximum_volume_size.map(|size| quantity::text(size.value)),
    });
    Api::<CSIStorageCapacity>::default_namespaced(context.client.clone())
        .patch(&name, &PatchParams::apply(DRIVER).force(), &Patch::Apply(described))
        .await?;
    Ok(Action::requeue(REPORT_EVERY))
}
