//! The service `Backups`: stores, and the backups of volumes in them. For the command line and
//! orchestrators.

use super::routes::Routes;
use super::schedule_rights::ensure_own_backup;
use super::tasks::{shown, shown_if_any};
use super::{legible, name, optional_name};
use crate::ops::leadership::Leadership;
use crate::ops::soft_state::store_query::{ColdData, StoredBackup};
use crate::ops::tasks::backups::{BackupOrder, BackupRequest};
use crate::ops::tasks::overwrites::{InPlaceAnswer, InPlaceRequest};
use crate::ops::tasks::restores::Restored;
use crate::ops::tasks::stores::AddedStore;
use spline_metadata::record::tasks::{Address, Location, Maker};
use spline_metadata::record::tiers::TierSettings;
use spline_metadata::refusal::{Refusal, RefusalKind};
use spline_rpc::{mds as pb, token};
use spline_types::{Era, VolumeId};

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .route(pb::backups::AddStore, add_store)
        .route(pb::backups::ListStores, list_stores)
        .route(pb::backups::RemoveStore, remove_store)
        .route(pb::backups::Create, create)
        .route(pb::backups::List, list)
        .route(pb::backups::Delete, delete)
        .route(pb::backups::Restore, restore)
        .route(pb::backups::RestoreInPlace, restore_in_place)
        .route(pb::backups::Verify, verify)
        .route(pb::backups::Sweep, sweep)
}

async fn add_store(
    leadership: &Leadership,
    asked: pb::BackupStore,
) -> Result<pb::AddStoreReply, Refusal> {
    let AddedStore { existed, read_only, warnings, former_url, .. } =
        leadership.tasks.add_store(location(asked)).await?;
    Ok(pb::AddStoreReply { existed, read_only, warnings, former_url })
}

async fn list_stores(
    leadership: &Leadership,
    _: pb::ListStoresRequest,
) -> Result<pb::ListStoresReply, Refusal> {
    let stores = leadership
        .context
        .meta_log
        .read(|state| state.task_table().stores().map(|row| store(&row.location)).collect());
    Ok(pb::ListStoresReply { stores: stores.await? })
}

async fn remove_store(
    leadership: &Leadership,
    asked: pb::RemoveStoreRequest,
) -> Result<pb::ExistedReply, Refusal> {
    Ok(pb::ExistedReply { existed: leadership.tasks.remove_store(&asked.name).await? })
}

async fn create(
    leadership: &Leadership,
    asked: pb::CreateBackupRequest,
) -> Result<pb::CreateBackupReply, Refusal> {
    let source = name(&asked.source)?;
    let name = (!asked.name.is_empty()).then(|| asked.name.parse()).transpose();
    let name =
        name.map_err(|why| Refusal::invalid(format!("backups are named like snapshots: {why}")))?;
    let wanted = BackupRequest { source, store: asked.store, name, full: asked.full };
    let BackupOrder { address, task, existed } = leadership.tasks.back_up(&wanted).await?;
    let task = shown_if_any(leadership, task).await?;
    Ok(pb::CreateBackupReply { id: address.id, task, existed, store: address.store })
}

async fn list(
    leadership: &Leadership,
    asked: pb::ListBackupsRequest,
) -> Result<pb::BackupList, Refusal> {
    if token::is_scoped() {
        optional_name(&asked.volume)?;
    }
    let (mut backups, failures) =
        leadership.tasks.backups(&asked.store, &asked.volume, asked.partial).await?;
    backups.retain(|backup| is_covered(leadership, backup));
    let failures = failures.into_iter().map(|refusal| refusal.message).collect();
    Ok(pb::BackupList { backups: backups.into_iter().map(message).collect(), failures })
}

async fn delete(
    leadership: &Leadership,
    asked: pb::DeleteBackupRequest,
) -> Result<pb::ExistedReply, Refusal> {
    let existed = match asked.pin.as_str() {
        _ if !is_covered_id(leadership, &asked.store, &asked.id).await? => false,
        pin if !pin.is_empty() && token::is_scoped() => {
            return Err(Refusal::denied("a token with a prefix may not remove a pin"));
        }
        "" => match leadership.tasks.only_copy(&asked.store, &asked.id).await? {
            Some(backup) => {
                ensure_own_backup(leadership, &backup).await?;
                leadership.tasks.delete_backup(&backup).await?;
                true
            }
            None => false,
        },
        pin => leadership.tasks.remove_pin(&asked.store, &asked.id, pin).await?,
    };
    Ok(pb::ExistedReply { existed })
}

async fn restore(
    leadership: &Leadership,
    asked: pb::RestoreBackupRequest,
) -> Result<pb::RestoreBackupReply, Refusal> {
    let (name, size) = (name(&asked.volume)?, Some(asked.size_bytes).filter(|size| *size > 0));
    ensure_restorable(leadership, &asked.store, &asked.id).await?;
    if asked.unused {
        leadership.tasks.require_unused(&asked.id, &name).await?;
    }
    let attributes = super::attributes(&asked.pool, &asked.labels, asked.encrypt)?;
    let Restored { existed, unpinned, archived, task } = leadership
        .tasks
        .restore(&asked.store, &asked.id, &name, size, asked.lazy, &attributes)
        .await?;
    let restored = crate::ops::encryption::begin(leadership, &name, !existed).await?;
    let volume = Some(super::volumes::volume(&restored));
    Ok(pb::RestoreBackupReply {
        volume,
        task: shown_if_any(leadership, task).await?,
        existed,
        unpinned,
        archived,
    })
}

async fn restore_in_place(
    leadership: &Leadership,
    asked: pb::RestoreInPlaceRequest,
) -> Result<pb::RestoreInPlaceReply, Refusal> {
    let pb::RestoreInPlaceRequest { id, store, volume, confirmed, force } = asked;
    let volume = name(&volume)?;
    ensure_restorable(leadership, &store, &id).await?;

    let asked = InPlaceRequest { store, id, volume, confirmed, force };
    Ok(match leadership.tasks.restore_in_place(&leadership.volumes, &asked).await? {
        InPlaceAnswer::Question(question) => {
            pb::RestoreInPlaceReply { question, ..Default::default() }
        }
        InPlaceAnswer::Ordered { task, unpinned } => {
            let task = Some(shown(leadership, task).await?);
            pb::RestoreInPlaceReply { task, unpinned, ..Default::default() }
        }
    })
}

/// Refuses a backup that the caller's token does not cover, as if it did not exist.
async fn ensure_restorable(leadership: &Leadership, store: &str, id: &str) -> Result<(), Refusal> {
    if is_covered_id(leadership, store, id).await? {
        return Ok(());
    }
    Err(Refusal::not_found(format!("no such backup, see spline backup ls: id={id:.64}")))
}

async fn verify(
    leadership: &Leadership,
    asked: pb::VerifyBackupsRequest,
) -> Result<pb::Task, Refusal> {
    let percent = if asked.percent == 0 { 100 } else { asked.percent };
    shown(leadership, leadership.tasks.verify(&asked.store, &asked.id, percent).await?).await
}

async fn sweep(leadership: &Leadership, asked: pb::SweepStoreRequest) -> Result<pb::Task, Refusal> {
    shown(leadership, leadership.tasks.sweep(&asked.store, asked.all_clusters).await?).await
}

/// Whether the caller's token covers a backup: by the name that its volume has now, if this cluster
/// still has that, else by the one in the backup.
fn is_covered(leadership: &Leadership, backup: &StoredBackup) -> bool {
    let Address { cluster, volume, .. } = &backup.address;
    let name = leadership.context.meta_log.peek(|state| {
        Some(state.owner(*volume).filter(|_| state.cluster() == cluster)?.name.to_string())
    });
    // Another cluster, or a tenant that was removed, may have had the same names.
    let is_of = |tenant| {
        volume.tenant() == tenant && leadership.context.meta_log.peek(|it| it.cluster() == cluster)
    };
    token::covers(name.as_ref().unwrap_or(&backup.volume)) && token::tenant().is_none_or(is_of)
}

/// For a token with a prefix, the backup must exist, and all its copies be covered.
async fn is_covered_id(leadership: &Leadership, store: &str, id: &str) -> Result<bool, Refusal> {
    if !token::is_scoped() {
        return Ok(true);
    }
    let copies = match leadership.tasks.find(store, id, |_| false).await {
        // It is still being made, and the refusal names the task.
        Err(refusal) if refusal.kind == RefusalKind::InUse => Vec::new(),
        copies => copies?,
    };
    Ok(!copies.is_empty() && copies.iter().all(|backup| is_covered(leadership, backup)))
}

pub(super) fn store(location: &Location) -> pb::BackupStore {
    let Location { name, url, endpoint, region, read_only, .. } = location.clone();
    pb::BackupStore { name, url, endpoint, region, read_only }
}

pub(super) fn location(store: pb::BackupStore) -> Location {
    let pb::BackupStore { name, url, endpoint, region, read_only } = store;
    Location { name, url, endpoint, region, read_only, ..Location::default() }
}

pub(super) fn listed(backup: pb::VolumeBackup) -> StoredBackup {
    let volume = VolumeId::new(backup.volume_id);
    // One whose key or kind is not understood must not be restored as a plain block volume.
    let (key, kind, backup) = match (super::optional(&backup.wrapped_key), backup.kind.parse()) {
        (Ok(key), Ok(kind)) => (key, kind, backup),
        _ => (
            None,
            Default::default(),
            pb::VolumeBackup { block_size: 0, unreadable: true, ..backup },
        ),
    };
    let tier = backup.tier.map(told_tier_settings);
    let cold_data = backup
        .cold_data
        .map(|it| ColdData { folder: legible(it.folder), needed_bytes: it.needed_bytes });
    let (created_ms, now_ms) = (backup.created_unix_ms, crate::clock::unix_ms());
    StoredBackup {
        key,
        kind,
        expired: cold_data.is_none()
            && tier.as_ref().is_some_and(|it| it.has_expired(created_ms, now_ms)),
        tier,
        cold_data,
        address: Address { store: backup.store, cluster: backup.cluster, volume, id: backup.id },
        era: Era::new(backup.era),
        size: backup.size_bytes,
        created_ms,
        volume: backup.volume,
        name: backup.name,
        block_size: backup.block_size,
        scheduled: backup.scheduled,
        maker: Maker::named(&backup.maker),
        labels: backup.labels.into_iter().collect(),
        stored_bytes: backup.stored_bytes,
        own_bytes: backup.own_bytes,
        deleted: backup.deleted,
        pins: backup.pins,
        damaged_objects: backup.damaged_objects,
        unreadable: backup.unreadable,
        archived: backup.archived,
    }
}

pub(super) fn tier_settings(settings: &TierSettings) -> pb::TierSettings {
    let TierSettings { store, folder, after_seconds, keep_seconds } = settings.clone();
    pb::TierSettings { store, folder, after_seconds, keep_seconds }
}

/// From a store or a volume, which may hold anything.
pub(super) fn told_tier_settings(told: pb::TierSettings) -> TierSettings {
    let pb::TierSettings { store, folder, after_seconds, keep_seconds } = told;
    TierSettings { store: legible(store), folder: legible(folder), after_seconds, keep_seconds }
}

fn message(backup: StoredBackup) -> pb::VolumeBackup {
    let Address { store, cluster, volume, id } = backup.address;
    let (created_ms, has_cold_data) = (backup.created_ms, backup.cold_data.is_some());
    let needed_tier = backup.tier.as_ref().filter(|_| !has_cold_data);
    pb::VolumeBackup {
        kind: backup.kind.to_string(),
        tier: backup.tier.as_ref().map(tier_settings),
        expired: backup.expired,
        cold_data: None,
        has_cold_data,
        expires_unix_ms: needed_tier.map_or(0, |tier| tier.expiry_ms(created_ms)),
        wrapped_key: String::new(),
        labels: Default::default(),
        maker: String::new(),
        key: backup.key.map(|key| key.name.to_string()).unwrap_or_default(),
        id,
        store,
        cluster,
        volume_id: volume.get(),
        era: backup.era.get(),
        size_bytes: backup.size,
        created_unix_ms: created_ms,
        volume: backup.volume,
        name: backup.name,
        block_size: backup.block_size,
        scheduled: backup.scheduled,
        stored_bytes: backup.stored_bytes,
        own_bytes: backup.own_bytes,
        deleted: backup.deleted,
        // They name other volumes.
        pins: if token::is_scoped() { Vec::new() } else { backup.pins },
        damaged_objects: backup.damaged_objects,
        unreadable: backup.unreadable,
        archived: backup.archived,
    }
}
