//! Deletes the volume of a PersistentVolume that its claim has released, if its policy says so.

use super::{Context, has_finalizer, set_finalizer};
use crate::DRIVER;
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::api::{DeleteParams, Preconditions};
use kube::runtime::controller::Action;
use kube::{Api, ResourceExt};
use std::sync::Arc;

pub(super) const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// That of Kubernetes' own provisioner, which can therefore take over.
pub(super) const FINALIZER: &str = "external-provisioner.volume.kubernetes.io/finalizer";

#[derive(PartialEq, Debug)]
enum Step {
    Nothing,
    /// Let the object go, and keep the volume.
    Retain,
    Delete,
}

pub(super) async fn reconcile(
    context: Arc<Context>,
    seen: Arc<PersistentVolume>,
) -> anyhow::Result<Action> {
    if step(&seen) == Step::Nothing {
        return Ok(Action::await_change());
    }
    // The policy may just have been changed to save the data.
    let api = Api::<PersistentVolume>::all(context.client.clone());
    let Some(volume) = api.get_opt(&seen.name_any()).await? else {
        return Ok(Action::await_change());
    };

    match (step(&volume), handle(&volume)) {
        (Step::Delete, Some(id)) => {
            context.controller.volumes.delete(id).await?;
            if volume.metadata.deletion_timestamp.is_some() {
                set_finalizer(&api, &volume, FINALIZER, false).await?;
            } else {
                let same = Preconditions { uid: volume.uid(), resource_version: None };
                api.delete(&volume.name_any(), &DeleteParams::default().preconditions(same))
                    .await?;
                tracing::info!(volume = id, "deleted");
            }
        }
        (Step::Retain, _) => set_finalizer(&api, &volume, FINALIZER, false).await?,
        _ => {}
    }
    Ok(Action::await_change())
}

fn step(volume: &PersistentVolume) -> Step {
    let is_provisioned = volume.annotations().get(PROVISIONED_BY).is_some_and(|by| by == DRIVER);
    let Some(spec) = volume.spec.as_ref().filter(|_| is_provisioned && handle(volume).is_some())
    else {
        return Step::Nothing;
    };

    let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
    // Without a claim, an operator has freed it for another use.
    let deletes = spec.persistent_volume_reclaim_policy.as_deref() == Some("Delete")
        && spec.claim_ref.as_ref().is_some_and(|claim| claim.uid.is_some());
    let is_leaving = volume.metadata.deletion_timestamp.is_some();
    if is_leaving && !has_finalizer(volume, FINALIZER) {
        Step::Nothing
    } else if deletes && phase == Some("Released") {
        Step::Delete
    } else if is_leaving && !deletes {
        Step::Retain
    } else {
        Step::Nothing
    }
}

/// The id of its volume, if that is one of this driver.
pub(super) fn handle(volume: &PersistentVolume) -> Option<&str> {
    let source = volume.spec.as_ref()?.csi.as_ref()?;
    (source.driver == DRIVER).then_some(&source.volume_handle)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_a_released_volume_with_the_policy_delete_is_deleted() {
        for (by, policy, phase, is_leaving, expected) in [
            (DRIVER, "Delete", "Released", false, Step::Delete),
            (DRIVER, "Delete", "Released", true, Step::Delete),
            (DRIVER, "Delete", "Bound", true, Step::Nothing),
            (DRIVER, "Delete", "Available", false, Step::Nothing),
            (DRIVER, "Retain", "Released", false, Step::Nothing),
            (DRIVER, "Retain", "Released", true, Step::Retain),
            ("an operator", "Delete", "Released", false, Step::Nothing),
        ] {
            let volume = serde_json::from_value(json!({
                "metadata": {
                    "annotations": { PROVISIONED_BY: by },
                    "finalizers": [FINALIZER],
                    "deletionTimestamp": is_leaving.then_some("2026-01-01T00:00:00Z"),
                },
                "spec": {
                    "csi": { "driver": DRIVER, "volumeHandle": "k8s/a" },
                    "claimRef": { "uid": "1" },
                    "persistentVolumeReclaimPolicy": policy,
                },
                "status": { "phase": phase },
            }));
            assert_eq!(step(&volume.expect("a volume")), expected, "{policy} {phase} {is_leaving}");
        }
    }
}
