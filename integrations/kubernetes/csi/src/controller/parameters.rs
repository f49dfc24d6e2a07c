//! The parameters of a StorageClass. Pure.

use crate::capability::{MIGRATABLE, SHARED, Sharing};
use spline_admin::volumes::Attributes;
use spline_types::{BlockSize, LabelChange, LimitChanges, OnUnavailable, VolumeKind};
use std::collections::HashMap;
use tonic::Status;

/// What Kubernetes' provisioners add to the parameters.
pub(crate) const CLAIM: &str = "csi.storage.k8s.io/pvc/name";
pub(crate) const NAMESPACE: &str = "csi.storage.k8s.io/pvc/namespace";
const VOLUME: &str = "csi.storage.k8s.io/pv/name";
/// The parameter that they turn into the capability's file system.
pub(crate) const FS_TYPE: &str = "csi.storage.k8s.io/fstype";
/// The label that keeps the parameter `trash`, because a deletion gets no parameters.
pub(super) const TRASH_LABEL: &str = "csi-trash";
/// They concern a volume's session or device, which a shared volume does not have on a node.
const OF_BLOCK_VOLUMES: [&str; 7] =
    ["iops", "bandwidth", "burst", "blockSize", "onUnavailable", MIGRATABLE, FS_TYPE];

/// Checked parameters.
#[derive(Debug, Default)]
pub(super) struct Parameters {
    pub(super) attributes: Attributes,
    pub(super) limits: LimitChanges,
    pub(super) block_size: Option<BlockSize>,
    pub(super) on_unavailable: OnUnavailable,
    pub(super) snapshot_schedule: Option<String>,
    pub(super) backup_schedule: Option<String>,
    /// Empty for the cluster's only store.
    pub(super) backup_store: String,
    pub(super) sharing: Sharing,
}

impl Parameters {
    pub(super) fn parse(given: &HashMap<String, String>) -> Result<Self, Status> {
        let mut parameters = Self::default();
        for (key, value) in given {
            parameters.set(key, value).map_err(|why| {
                Status::invalid_argument(format!("correct the parameter {key:?}: {why}"))
            })?;
        }

        let misplaced = OF_BLOCK_VOLUMES.iter().find(|key| given.contains_key(**key));
        if let Some(key) = misplaced.filter(|_| parameters.sharing == Sharing::Shared) {
            return Err(Status::invalid_argument(format!(
                "remove the parameter {key:?}: it is only for volumes that are not shared"
            )));
        }
        Ok(parameters)
    }

    pub(super) fn kind(&self) -> VolumeKind {
        if self.sharing == Sharing::Shared { VolumeKind::FileSystem } else { VolumeKind::Block }
    }

    fn set(&mut self, key: &str, value: &str) -> Result<(), String> {
        let label = |key| LabelChange::setting(&format!("{key}={value}"));
        let flag =
            || value.parse().map_err(|_| format!("write \"true\" or \"false\": value={value:?}"));
        match key {
            "pool" => self.attributes.pool = Some(value.parse()?),
            "iops" | "bandwidth" | "burst" => {
                self.limits =
                    format!("{} {key}={}", self.limits, value.replace(' ', "")).parse()?;
            }
            "blockSize" => {
                let size = value.parse().ok().and_then(BlockSize::from_bytes);
                self.block_size = Some(size.ok_or(format!("write 512 or 4096: value={value:?}"))?);
            }
            "onUnavailable" => self.on_unavailable = value.parse()?,
            "snapshotSchedule" => self.snapshot_schedule = Some(value.to_owned()),
            "backupSchedule" => self.backup_schedule = Some(value.to_owned()),
            "backupStore" => self.backup_store = value.to_owned(),
            MIGRATABLE | SHARED if !flag()? => {}
            MIGRATABLE => self.sharing = self.sharing.max(Sharing::Migratable),
            SHARED => self.sharing = Sharing::Shared,
            "encrypted" => self.attributes.encrypt = flag()?,
            "trash" => {
                let uses_trash: bool = flag()?;
                if !uses_trash {
                    self.attributes.labels.push(label(TRASH_LABEL)?);
                }
            }
            CLAIM => self.attributes.labels.push(label("claim")?),
            NAMESPACE => self.attributes.labels.push(label("namespace")?),
            FS_TYPE | VOLUME => {}
            _ if names_secret(key) => {}
            _ => {
                return Err(format!(
                    "the driver knows pool, iops, bandwidth, burst, blockSize, onUnavailable, \
                     snapshotSchedule, backupSchedule, backupStore, migratable, shared, encrypted, \
                     trash and {FS_TYPE}"
                ));
            }
        }
        Ok(())
    }
}

/// Kubernetes defines such parameters for all drivers. This one needs no secrets.
fn names_secret(key: &str) -> bool {
    key.starts_with("csi.storage.k8s.io/")
        && (key.ends_with("secret-name") || key.ends_with("secret-namespace"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_misspelt_parameter_of_kubernetes_is_refused() {
        let parse = |name: &str| {
            let given = [(format!("csi.storage.k8s.io/{name}"), "xfs".to_owned())];
            Parameters::parse(&HashMap::from(given))
        };

        for name in ["fstype", "pv/name", "provisioner-secret-name", "secret-namespace"] {
            assert!(parse(name).is_ok(), "{name}");
        }
        assert!(parse("fsType").is_err_and(|status| status.message().contains("fsType")));
    }
}
