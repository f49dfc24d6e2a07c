//! Provisions a volume for each claim of the driver's classes, and grows it with the claim.

use super::volumes::{self, PROVISIONED_BY};
use super::{Context, has_finalizer, patch, quantity, set_finalizer, snapshot_api};
use crate::DRIVER;
use crate::controller::{CLAIM, FS_TYPE, NAMESPACE};
use anyhow::{Context as _, bail, ensure};
use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec,
};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams, PostParams};
use kube::runtime::controller::Action;
use kube::{Api, ResourceExt};
use serde_json::{Value, json};
use spline_rpc::csi::{self as pb, Mode};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// Kubernetes sets this once a claim is to be provisioned.
const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
/// Keeps a claim until a PersistentVolume answers for its volume.
const FINALIZER: &str = "csi.spline.io/provisioning";
/// Deprecated, but Kubernetes still prefers it to `storageClassName`.
const CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";
/// The condition of a claim whose volume has grown. The kubelet removes it.
const RESIZE_PENDING: &str = "FileSystemResizePending";
const BLOCK: &str = "Block";

pub(super) async fn reconcile(
    context: Arc<Context>,
    object: Arc<PersistentVolumeClaim>,
) -> anyhow::Result<Action> {
    let Some(spec) = &object.spec else { return Ok(Action::await_change()) };
    let namespace = object.namespace().unwrap_or_default();
    let claim = Claim {
        claims: Api::namespaced(context.client.clone(), &namespace),
        volumes: Api::all(context.client.clone()),
        volume_name: format!("pvc-{}", object.uid().unwrap_or_default()),
        context: &context,
        object: &object,
        spec,
        namespace,
    };

    let is_deleted = object.metadata.deletion_timestamp.is_some();
    let phase = object.status.as_ref().and_then(|status| status.phase.as_deref());
    let is_pending = matches!(phase, None | Some("Pending")) && !is_deleted;
    let is_ours = object.annotations().get(PROVISIONER).is_some_and(|name| name == DRIVER);
    if is_pending && is_ours && claim.bound_to().is_none() {
        claim.provision().await?;
    }
    // Not before it is bound: a change would make Kubernetes begin the binding anew.
    if !is_pending && has_finalizer(&*object, FINALIZER) {
        claim.end_provisioning().await?;
    }
    if phase == Some("Bound") && !is_deleted {
        claim.grow().await?;
    }
    Ok(Action::await_change())
}

struct Claim<'a> {
    context: &'a Context,
    object: &'a PersistentVolumeClaim,
    spec: &'a PersistentVolumeClaimSpec,
    namespace: String,
    /// That of the PersistentVolume which is made for it.
    volume_name: String,
    claims: Api<PersistentVolumeClaim>,
    volumes: Api<PersistentVolume>,
}

impl Claim<'_> {
    fn bound_to(&self) -> Option<&str> {
        self.spec.volume_name.as_deref().filter(|name| !name.is_empty())
    }

    async fn provision(&self) -> anyhow::Result<()> {
        if self.is_for_populator() {
            return Ok(());
        }
        // The change brings the claim here again.
        if !has_finalizer(self.object, FINALIZER) {
            return Ok(set_finalizer(&self.claims, self.object, FINALIZER, true).await?);
        }
        if self.volumes.get_opt(&self.volume_name).await?.is_some() {
            return Ok(());
        }

        let classes = Api::<StorageClass>::all(self.context.client.clone());
        let class = class_name(self.object).context("the claim names no class")?;
        let class = classes.get(class).await?;
        ensure!(class.provisioner == DRIVER, "the class is for {}", class.provisioner);
        let request = self.request(&class).await?;
        self.context.controller.volumes.ensure_source_fits(&request).await?;
        let volume = self.context.controller.volumes.create(&request).await?;

        let file_system = request.volume_capabilities.iter().find_map(|it| it.mount.as_ref());
        let file_system = file_system.map(|it| &it.fs_type).filter(|name| !name.is_empty());
        let described = json!({
            "metadata": {
                "name": self.volume_name,
                "annotations": { PROVISIONED_BY: DRIVER },
                "finalizers": [volumes::FINALIZER],
            },
            "spec": {
                "accessModes": self.spec.access_modes,
                "capacity": { "storage": quantity::text(volume.capacity_bytes) },
                "claimRef": {
                    "apiVersion": "v1",
                    "kind": "PersistentVolumeClaim",
                    "namespace": self.namespace,
                    "name": self.object.name_any(),
                    "uid": self.object.uid(),
                },
                "csi": {
                    "driver": DRIVER,
                    "volumeHandle": volume.volume_id,
                    "volumeAttributes": volume.volume_context,
                    "fsType": file_system,
                },
                "mountOptions": class.mount_options,
                "persistentVolumeReclaimPolicy": class.reclaim_policy,
                "storageClassName": class.metadata.name,
                "volumeMode": self.spec.volume_mode,
            },
        });
        self.volumes.create(&PostParams::default(), &serde_json::from_value(described)?).await?;
        tracing::info!(volume = volume.volume_id, claim = self.object.name_any(), "provisioned");
        Ok(())
    }

    /// Another controller, such as KubeVirt's importer, fills such a claim by way of a second one.
    fn is_for_populator(&self) -> bool {
        self.spec.data_source_ref.as_ref().is_some_and(|source| {
            !matches!(
                (source.api_group.as_deref().unwrap_or_default(), source.kind.as_str()),
                ("", "PersistentVolumeClaim") | (snapshot_api::GROUP, "VolumeSnapshot")
            )
        })
    }

    async fn request(&self, class: &StorageClass) -> anyhow::Result<pb::CreateVolumeRequest> {
        ensure!(self.spec.selector.is_none(), "a claim with a selector is not provisioned");
        let attributes = self.spec.volume_attributes_class_name.as_ref();
        ensure!(
            attributes.is_none_or(String::is_empty),
            "a VolumeAttributesClass is not supported: put the limits into the StorageClass"
        );

        let mut parameters = HashMap::from_iter(class.parameters.clone().unwrap_or_default());
        parameters.insert(CLAIM.into(), self.object.name_any());
        parameters.insert(NAMESPACE.into(), self.namespace.clone());
        let fs_type = parameters.get(FS_TYPE).cloned().unwrap_or_default();

        let is_block = self.spec.volume_mode.as_deref() == Some(BLOCK);
        let capability = |mode: &String| pb::VolumeCapability {
            block: is_block.then_some(pb::Empty {}),
            mount: (!is_block).then(|| pb::MountVolume {
                fs_type: fs_type.clone(),
                mount_flags: class.mount_options.clone().unwrap_or_default(),
                ..Default::default()
            }),
            access_mode: Some(pb::AccessMode { mode: access_mode(mode).into() }),
        };
        Ok(pb::CreateVolumeRequest {
            name: self.volume_name.clone(),
            capacity_range: Some(self.range()?),
            volume_capabilities: self.spec.access_modes.iter().flatten().map(capability).collect(),
            volume_content_source: self.source().await?,
            parameters,
            mutable_parameters: HashMap::new(),
        })
    }

    fn range(&self) -> anyhow::Result<pb::CapacityRange> {
        let requests = self.spec.resources.as_ref().and_then(|it| it.requests.as_ref());
        Ok(pb::CapacityRange { required_bytes: storage(requests)?, limit_bytes: 0 })
    }

    /// Only of the claim's own namespace, whose users may read the source anyway.
    async fn source(&self) -> anyhow::Result<Option<pb::ContentSource>> {
        let Some(source) = &self.spec.data_source_ref else { return Ok(None) };
        let namespace = source.namespace.as_ref().unwrap_or(&self.namespace);
        ensure!(*namespace == self.namespace, "the source must be in the claim's own namespace");

        let mode = &self.spec.volume_mode;
        if source.kind == "VolumeSnapshot" {
            let id = snapshot_api::handle(&self.context.client, namespace, &source.name, mode);
            let snapshot = Some(pb::IdRequest { id: id.await? });
            return Ok(Some(pb::ContentSource { snapshot, volume: None }));
        }

        let other = self.claims.get(&source.name).await?;
        let (volume, id) = self.volume_of(&other).await?.with_context(|| {
            format!("the source is not bound to a volume of this driver: claim={}", source.name)
        })?;
        if volume.spec.is_some_and(|spec| spec.volume_mode != *mode) {
            bail!("the source has another volumeMode: claim={}", source.name);
        }
        Ok(Some(pb::ContentSource { snapshot: None, volume: Some(pb::IdRequest { id }) }))
    }

    /// The volume of a claim and its id, if it is one of this driver. Anybody may write a volume's
    /// name into a claim, so the volume must name the claim too.
    async fn volume_of(
        &self,
        claim: &PersistentVolumeClaim,
    ) -> anyhow::Result<Option<(PersistentVolume, String)>> {
        let name = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_ref());
        let Some(name) = name.filter(|name| !name.is_empty()) else { return Ok(None) };
        let volume = self.volumes.get(name).await?;

        let owner = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.uid.clone());
        let id = volumes::handle(&volume).filter(|_| owner == claim.uid()).map(str::to_owned);
        Ok(id.map(|id| (volume, id)))
    }

    /// Deletes a volume for which no PersistentVolume was made.
    async fn end_provisioning(&self) -> anyhow::Result<()> {
        if self.bound_to() != Some(&self.volume_name)
            && self.volumes.get_opt(&self.volume_name).await?.is_none()
        {
            let volumes = &self.context.controller.volumes;
            volumes.delete(&volumes.prefix.volume_id(&self.volume_name)).await?;
        }
        Ok(set_finalizer(&self.claims, self.object, FINALIZER, false).await?)
    }

    /// The kubelet sees the PersistentVolume's size, grows the file system, and tells the claim.
    async fn grow(&self) -> anyhow::Result<()> {
        let range = self.range()?;
        let status = self.object.status.as_ref();
        if range.required_bytes <= storage(status.and_then(|it| it.capacity.as_ref()))? {
            return Ok(());
        }
        let Some((volume, volume_id)) = self.volume_of(self.object).await? else { return Ok(()) };
        if range.required_bytes
            <= storage(volume.spec.as_ref().and_then(|it| it.capacity.as_ref()))?
        {
            return self.report_resize_pending().await;
        }

        let request = pb::ExpandRequest { volume_id, capacity_range: Some(range) };
        let size = self.context.controller.volumes.expand(&request).await?.capacity_bytes;
        let capacity = json!({ "storage": quantity::text(size) });
        patch(&self.volumes, &volume, json!({ "spec": { "capacity": capacity } })).await?;
        tracing::info!(volume = request.volume_id, size, "grown");
        self.report_resize_pending().await
    }

    /// Fails if the claim has changed, because the kubelet may have finished meanwhile.
    async fn report_resize_pending(&self) -> anyhow::Result<()> {
        let Some(conditions) = with_resize_pending(self.object) else { return Ok(()) };

        let change = Patch::Merge(json!({
            "metadata": { "resourceVersion": self.object.resource_version() },
            "status": { "conditions": conditions },
        }));
        self.claims.patch_status(&self.object.name_any(), &PatchParams::default(), &change).await?;
        Ok(())
    }
}

fn class_name(claim: &PersistentVolumeClaim) -> Option<&str> {
    let in_spec = claim.spec.as_ref().and_then(|spec| spec.storage_class_name.as_ref());
    claim.annotations().get(CLASS_ANNOTATION).or(in_spec).map(String::as_str)
}

/// The claim's conditions and [`RESIZE_PENDING`]; `None` if it has that already.
fn with_resize_pending(claim: &PersistentVolumeClaim) -> Option<Vec<Value>> {
    let found = claim.status.as_ref().and_then(|status| status.conditions.as_deref());
    let found = found.unwrap_or_default();
    if found.iter().any(|condition| condition.type_ == RESIZE_PENDING) {
        return None;
    }

    let pending = json!({
        "type": RESIZE_PENDING,
        "status": "True",
        "lastTransitionTime": Timestamp::now().to_string(),
        "message": "the volume has grown; the claim shows its new size once a pod uses it",
    });
    Some(found.iter().map(|condition| json!(condition)).chain([pending]).collect())
}

fn access_mode(name: &str) -> Mode {
    match name {
        "ReadWriteOnce" => Mode::SingleNodeMultiWriter,
        "ReadWriteOncePod" => Mode::SingleNodeSingleWriter,
        "ReadOnlyMany" => Mode::MultiNodeReaderOnly,
        "ReadWriteMany" => Mode::MultiNodeMultiWriter,
        _ => Mode::Unknown,
    }
}

/// The bytes of `storage` among some resources; 0 if it is missing.
fn storage(resources: Option<&BTreeMap<String, Quantity>>) -> anyhow::Result<i64> {
    let Some(Quantity(text)) = resources.and_then(|all| all.get("storage")) else { return Ok(0) };
    quantity::bytes(text)
        .with_context(|| format!("not a size that a volume can have: value={text:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(described: Value) -> PersistentVolumeClaim {
        serde_json::from_value(described).expect("a claim")
    }

    #[test]
    fn the_annotation_names_the_class_before_the_spec() {
        let mut described = json!({ "metadata": {}, "spec": { "storageClassName": "new" } });
        assert_eq!(class_name(&claim(described.clone())), Some("new"));

        described["metadata"]["annotations"] = json!({ CLASS_ANNOTATION: "old" });
        assert_eq!(class_name(&claim(described)), Some("old"));
    }

    #[test]
    fn a_pending_resize_is_reported_once_and_keeps_other_conditions() {
        let with = |conditions: Value| {
            claim(json!({ "metadata": {}, "status": { "conditions": conditions } }))
        };

        let other = json!({ "type": "Other", "status": "True" });
        let conditions = with_resize_pending(&with(json!([other]))).expect("a change");
        assert_eq!(conditions[0], other);
        assert_eq!(conditions[1]["type"], RESIZE_PENDING);
        assert!(with_resize_pending(&with(json!(conditions))).is_none());
    }
}
