//! The metadata server and the cluster's stores as a [`TierLink`]. Must never know what a file
//! system does with its tier.

use super::renewable_volume::RenewableVolume;
use crate::tier_link::{
    SnapshotEras, TierEvent, TierLink, TierMode, TierOrder, TierOrders, TierStatus,
};
use crate::volume::Lender;
use futures_util::future::BoxFuture;
use spline_backup::{Error, Marker, Store, StoreSpec, Stores, TierFolder, TierOwner, TierSecret};
use spline_client::ClusterClient;
use spline_files::{Origin, TierUsage};
use spline_keys::VolumeKey;
use spline_rpc::mds::tier_event::Event;
use spline_rpc::mds::{self as pb};
use spline_rpc::metadata_leader::{Call, Failure, Repeat};
use spline_tree::{History, TierPlace, TierSettings};
use spline_types::VolumeId;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// Longest time for the few small requests that read a store's marker.
const MARKER_LIMIT: Duration = Duration::from_secs(20);
/// Part of the format of objects.
const SECRET_PURPOSE: &str = "spline tier 1";

/// What a file system has, and a snapshot has not.
pub(super) struct Writer {
    pub(super) volume: Arc<RenewableVolume>,
    pub(super) order: watch::Receiver<pb::FileSystemOrder>,
}

pub(super) struct ClusterTier {
    client: ClusterClient,
    stores: Arc<Stores>,
    origin: Origin,
    secret: Option<TierSecret>,
    writer: Option<Writer>,
}

impl ClusterTier {
    pub(super) fn new(
        client: ClusterClient,
        stores: Arc<Stores>,
        origin: Origin,
        key: Option<&VolumeKey>,
        writer: Option<Writer>,
    ) -> Arc<Self> {
        let secret = key.map(|key| TierSecret(key.derive(SECRET_PURPOSE)));
        Arc::new(Self { client, stores, origin, secret, writer })
    }

    async fn describe(&self, place: &TierPlace) -> Result<pb::DescribeTierReply, Error> {
        let TierPlace { store, folder } = place.clone();
        let request = pb::DescribeTierRequest { volume_id: self.origin.volume, store, folder };
        let cluster = self.client.cluster_id();
        let call = Call { cluster: cluster.as_ref(), repeat: Repeat::Harmless };
        let answer =
            self.client.metadata_leader().ask(call, pb::file_systems::DescribeTier, request).await;
        answer.map(|answer| answer.message).map_err(failed)
    }
}

impl fmt::Debug for ClusterTier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterTier").field("origin", &self.origin).finish_non_exhaustive()
    }
}

impl TierLink for ClusterTier {
    fn orders(&self) -> TierOrders {
        let Some(order) = self.writer.as_ref().map(|it| it.order.borrow()) else {
            return TierOrders::default();
        };
        TierOrders { tier: order.tier.clone().map(tier_order), must_close_soon: order.close_soon }
    }

    fn is_former_folder(&self, folder: &str) -> bool {
        let Some(order) = self.writer.as_ref().map(|it| it.order.borrow()) else { return false };
        order.tier.as_ref().is_some_and(|tier| tier.former_folders.iter().any(|it| it == folder))
    }

    fn history(&self) -> History {
        let cluster = self.client.cluster_id().map(|id| id.to_string()).unwrap_or_default();
        let TierOwner(owner) = TierOwner::of(&cluster, VolumeId::new(self.origin.volume));
        History { owner, generation: self.origin.generation }
    }

    fn era(&self) -> u64 {
        self.writer.as_ref().map_or(0, |writer| writer.volume.current().era().get())
    }

    fn open(&self, mut place: TierPlace) -> BoxFuture<'_, Result<TierFolder, Error>> {
        Box::pin(async move {
            let told = self.describe(&place).await?;
            if !told.folder.is_empty() {
                place.folder = told.folder;
            }
            if told.backup_layer != 0 {
                let (client, layer) = (self.client.clone(), VolumeId::new(told.backup_layer));
                let backup = Store::of_backup(move |range| client.read_backup(layer, range));
                return TierFolder::new(backup, &place.folder, self.secret.clone());
            }

            let pb::WatchedStore { store, marker, former_markers } = told.store.unwrap_or_default();
            let pb::BackupStore { name, url, endpoint, region, read_only } =
                store.unwrap_or_default();
            let spec = StoreSpec { name, url, endpoint, region, read_only };
            let store = self.stores.open(&spec)?;

            let hangs =
                || Error::Unavailable("it does not answer, check it and the way to it".into());
            let is_seen =
                match timeout(MARKER_LIMIT, store.marker()).await.map_err(|_| hangs())?? {
                    _ if marker.is_empty() => true,
                    // The tier must not spread over several disks.
                    Marker::Id(id) if spec.endpoint.is_empty() => id == marker,
                    Marker::Id(id) => id == marker || former_markers.contains(&id),
                    // Nobody swaps a bucket like a disk.
                    Marker::Unreadable => !spec.endpoint.is_empty(),
                    Marker::Missing => false,
                };
            if !is_seen {
                return Err(Error::Unavailable(format!(
                    "the file server sees another disk at the store's place, or none; mount the \
                     same one on the hosts of all file servers: url={}",
                    spec.url
                )));
            }
            TierFolder::new(store, &place.folder, self.secret.clone())
        })
    }

    fn snapshots(&self, place: TierPlace) -> BoxFuture<'_, Result<SnapshotEras, Error>> {
        Box::pin(async move {
            let told = self.describe(&place).await?;
            Ok(SnapshotEras {
                snapshots: told.snapshots,
                next: told.era,
                generation: told.generation,
                earliest_seconds: told.earliest_unix_ms / 1000,
                latest_seconds: told.latest_unix_ms.div_ceil(1000),
            })
        })
    }

    fn tell(&self, event: TierEvent) -> BoxFuture<'_, Result<(), Error>> {
        let event = match event {
            TierEvent::Found { settings, is_foreign } => {
                let TierSettings { place, after_seconds, keep_seconds, is_on } = settings;
                let TierPlace { store, folder } = place;
                let settings =
                    Some(pb::TierSettings { store, folder, after_seconds, keep_seconds });
                Event::Found(pb::FoundTier { settings, on: is_on, foreign: is_foreign })
            }
            TierEvent::Fetched(revision) => Event::Fetched(revision),
            TierEvent::Emptied(revision) => Event::Emptied(revision),
        };
        let epoch = self.writer.as_ref().map_or(0, |writer| writer.volume.epoch().get());
        let request = pb::TierEvent { volume_id: self.origin.volume, epoch, event: Some(event) };

        Box::pin(async move {
            let cluster = self.client.cluster_id();
            let call = Call { cluster: cluster.as_ref(), repeat: Repeat::Harmless };
            let leader = self.client.metadata_leader();
            leader.ask(call, pb::file_systems::NoteTier, request).await.map(drop).map_err(failed)
        })
    }
}

fn failed(failure: Failure) -> Error {
    match failure {
        Failure::Refused { status, .. } => Error::Refused(format!(
            "the metadata server refuses the file server: {}",
            status.message()
        )),
        failure => Error::Unavailable(failure.to_string()),
    }
}

fn tier_order(told: pb::FileSystemTier) -> TierOrder {
    let pb::TierSettings { store, folder, after_seconds, keep_seconds } =
        told.settings.unwrap_or_default();
    let mode = match told.mode.as_str() {
        "on" => TierMode::On,
        "off" => TierMode::Off,
        "in_backup" => TierMode::InBackup,
        _ => TierMode::Leaving,
    };
    let (place, is_on) = (TierPlace { store, folder }, mode == TierMode::On);
    let settings = TierSettings { place, after_seconds, keep_seconds, is_on };
    TierOrder { settings, mode, is_foreign: told.foreign, revision: told.revision }
}

pub(super) fn report(status: &TierStatus) -> pb::TierReport {
    let usage =
        |TierUsage { hot_bytes, cold_bytes, stored_bytes, dead_bytes, objects, needed_bytes }| {
            pb::TierUsage { hot_bytes, cold_bytes, stored_bytes, dead_bytes, objects, needed_bytes }
        };
    pb::TierReport {
        usage: status.usage.map(usage),
        obstacle: status.obstacle.clone().unwrap_or_default(),
        next_work_seconds: status.next_work.as_secs_f64().ceil() as u32,
        revision: status.revision,
    }
}
