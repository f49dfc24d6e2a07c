//! Translates between the messages of the metadata server and the words of the backup library.

use spline_backup::{
    BackupId, BackupRef, ColdLabel, Error, Family, Info, ListedBackup, Store, StoreSpec, TierLabel,
};
use spline_client::MetaError;
use spline_rpc::mds as pb;
use spline_types::VolumeKind::{Block, FileSystem};
use spline_types::{Fault, VolumeId};

pub(super) fn store_spec(store: Option<pb::BackupStore>) -> StoreSpec {
    let pb::BackupStore { name, url, endpoint, region, read_only } = store.unwrap_or_default();
    StoreSpec { name, url, endpoint, region, read_only }
}

pub(super) fn tier_label(told: pb::TierSettings) -> TierLabel {
    let pb::TierSettings { store, folder, after_seconds, keep_seconds } = told;
    TierLabel { store, folder, after_seconds, keep_seconds }
}

fn tier_settings(
    TierLabel { store, folder, after_seconds, keep_seconds }: TierLabel,
) -> pb::TierSettings {
    pb::TierSettings { store, folder, after_seconds, keep_seconds }
}

pub(super) fn backup(address: Option<pb::BackupAddress>) -> Result<BackupRef, Error> {
    let pb::BackupAddress { cluster, volume_id, id } = address.unwrap_or_default();
    Ok(BackupRef { family: Family { cluster, volume: VolumeId::new(volume_id) }, id: id.parse()? })
}

/// The families in which a filter may match, and the one backup that it names, if it does.
pub(super) async fn matches(
    store: &Store,
    filter: Option<pb::BackupAddress>,
) -> Result<(Vec<Family>, Option<BackupId>), Error> {
    let pb::BackupAddress { cluster, volume_id, id } = filter.unwrap_or_default();
    let id = (!id.is_empty()).then(|| id.parse()).transpose()?;
    if !cluster.is_empty() && volume_id != 0 {
        return Ok((vec![Family { cluster, volume: VolumeId::new(volume_id) }], id));
    }
    let mut families = match id {
        Some(id) => vec![store.find(id).await?.family],
        None => store.families().await?,
    };
    families.retain(|family| {
        (cluster.is_empty() || family.cluster == cluster)
            && (volume_id == 0 || family.volume.get() == volume_id)
    });
    Ok((families, id))
}

pub(super) fn listed(store: &str, listed: ListedBackup) -> pb::VolumeBackup {
    let described = match listed.info {
        None => pb::VolumeBackup { unreadable: true, ..Default::default() },
        Some(Info { geometry, era, label, stored_bytes, .. }) => pb::VolumeBackup {
            volume: label.volume_name,
            name: label.snapshot_name,
            era: era.get(),
            size_bytes: geometry.size,
            block_size: geometry.block_size.bytes(),
            created_unix_ms: label.created.saturating_mul(1000),
            scheduled: label.scheduled,
            maker: label.maker,
            labels: label.labels.into_iter().collect(),
            stored_bytes,
            own_bytes: label.own_bytes,
            kind: if label.file_system { FileSystem } else { Block }.to_string(),
            tier: label.tier.map(tier_settings),
            cold_data: (label.cold_data)
                .map(|ColdLabel { folder, needed_bytes }| pb::ColdData { folder, needed_bytes }),
            wrapped_key: label.wrapped_key.unwrap_or_default(),
            ..Default::default()
        },
    };
    pb::VolumeBackup {
        id: listed.backup.id.to_string(),
        store: store.into(),
        cluster: listed.backup.family.cluster,
        volume_id: listed.backup.family.volume.get(),
        deleted: listed.deleted,
        pins: listed.pins,
        damaged_objects: listed.damaged_objects,
        archived: listed.archived,
        ..described
    }
}

/// Why a task or a question has failed.
pub(super) struct Failure(pub(super) pb::WorkFailure);

impl Failure {
    pub(super) fn new(message: String, transient: bool) -> Self {
        Self(pb::WorkFailure { message, transient, ..Default::default() })
    }

    /// Says which store has failed. The library knows only its location.
    pub(super) fn at(store: &str, error: Error) -> Self {
        let whose = match error {
            Error::Full(_) => format!("backup store {store} is full: "),
            Error::Invalid(_) | Error::NotFound(_) | Error::Source(_) | Error::Tier { .. } => {
                String::new()
            }
            _ => format!("backup store {store}: "),
        };
        Self(pb::WorkFailure {
            message: format!("{whose}{error}"),
            transient: error.is_transient(),
            not_found: matches!(error, Error::NotFound(_)),
            invalid: matches!(error, Error::Invalid(_)),
            no_space: false,
        })
    }

    /// Another worker may have a newer build.
    pub(super) fn unknown() -> Self {
        let why = "the worker does not know this kind of work, upgrade it";
        Self::new(format!("{why}: version={}", spline_process::VERSION), true)
    }
}

impl From<MetaError> for Failure {
    fn from(error: MetaError) -> Self {
        Self::new(error.to_string(), matches!(error.fault(), Fault::Unavailable(_)))
    }
}

impl From<Fault> for Failure {
    fn from(fault: Fault) -> Self {
        let message = match fault {
            Fault::Corrupt => "data below the volume is damaged: check a backup with `spline \
                               backup verify`, a snapshot with `spline cluster scrub`"
                .into(),
            _ => format!("{fault}: {}", fault.remedy()),
        };
        Self(pb::WorkFailure {
            message,
            transient: matches!(fault, Fault::Unavailable(_) | Fault::NoSpace | Fault::Internal),
            no_space: matches!(fault, Fault::NoSpace),
            ..Default::default()
        })
    }
}
