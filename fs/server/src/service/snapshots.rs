//! The snapshots that mounts read through this server. A snapshot never changes, so it needs no
//! assignment: it is opened for its first connection, and closed after its last.

use super::cluster_tier::ClusterTier;
use crate::file_system::{End, FileSystem, Opening, State};
use crate::metrics::Metrics;
use crate::rights::{Admission, Rights};
use crate::storage::ScratchVolume;
use futures_util::FutureExt;
use spline_backup::Stores;
use spline_client::ClusterClient;
use spline_files::Origin;
use spline_rpc::mds::{self as pb};
use spline_rpc::metadata_leader::{Call, Repeat};
use spline_types::{Era, VolumeId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

/// Most open snapshots. Each has a thread and a cache.
const OPEN_MAX: usize = 32;
/// Most of them of one tenant.
const TENANT_OPEN_MAX: usize = OPEN_MAX / 4;
/// How long a connection waits for its snapshot. After that its mount is told why, and asks again.
const OPENING_LIMIT: Duration = Duration::from_millis(1500);
/// The opening is given up after so long, which limits the number of those under way.
const TASK_LIMIT: Duration = Duration::from_secs(30);
/// Time between two looks at the name of a snapshot that a host with the role `mount` reads.
const NAME_CHECK_PERIOD: Duration = Duration::from_secs(10);
/// No rollback reaches it. So the mounts and locks in a snapshot's rows are of another origin.
const GENERATION: u64 = u64::MAX;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SnapshotId {
    pub(crate) volume: VolumeId,
    pub(crate) era: Era,
}

/// Clones share them.
#[derive(Clone)]
pub(crate) struct Snapshots {
    client: ClusterClient,
    stores: Arc<Stores>,
    metrics: Arc<Metrics>,
    open: Arc<Mutex<BTreeMap<SnapshotId, FileSystem>>>,
}

impl Snapshots {
    pub(super) fn new(client: ClusterClient, stores: Arc<Stores>, metrics: Arc<Metrics>) -> Self {
        Self { client, stores, metrics, open: Arc::default() }
    }

    /// The file system of a snapshot, or why this server does not serve it to such a peer.
    pub(crate) async fn admit(
        &self,
        id: SnapshotId,
        rights: Rights,
    ) -> Result<(FileSystem, Admission), String> {
        let all = self.clone();
        let open = async move {
            if rights.is_confined() && !all.name(id).await.is_ok_and(|name| rights.covers(&name)) {
                return Err(not_served(id));
            }

            let file_system = all.open(id).await?;
            let mut status = file_system.status();
            if status.wait_for(|status| status.state != State::Opening).await.is_ok() {
                return Ok(file_system);
            }
            match file_system.ended().await {
                End::Failed(why) | End::Damaged(why) => Err(why),
                _ => Err(not_served(id)),
            }
        };

        // The opening goes on after the limit, so that a later attempt finds it done.
        let opened = timeout(OPENING_LIMIT, tokio::spawn(timeout(TASK_LIMIT, open).boxed())).await;
        let Ok(Ok(Ok(opened))) = opened else { return Err(not_served(id)) };
        let file_system = opened?;
        let revoked = Box::pin(self.clone().until_renamed(id, rights));
        Ok((file_system, Admission { share: None, rights, revoked }))
    }

    /// Ends all of them.
    pub(super) async fn stop(&self) {
        self.open.lock().await.values().for_each(FileSystem::stop);
    }

    async fn open(&self, id: SnapshotId) -> Result<FileSystem, String> {
        let mut open = self.open.lock().await;
        if let Some(file_system) = open.get(&id) {
            return Ok(file_system.clone());
        }
        let tenant = id.volume.tenant();
        let of_tenant = open.keys().filter(|it| it.volume.tenant() == tenant).count();
        if open.len() >= OPEN_MAX || (!tenant.is_operator() && of_tenant >= TENANT_OPEN_MAX) {
            let why = "the file server has too many snapshots open, unmount some or start another";
            return Err(format!("{why}: limit={OPEN_MAX} tenant_limit={TENANT_OPEN_MAX}"));
        }

        // That also refuses a block volume.
        let name = self.name(id).await?;
        let reader = self.client.open_snapshot_at(id.volume, id.era).await;
        let reader = reader.map_err(|error| error.to_string())?;
        let origin = Origin { volume: id.volume.get(), generation: GENERATION };
        let (client, stores) = (self.client.clone(), Arc::clone(&self.stores));
        let opening = Opening {
            name,
            cluster: self.client.cluster_id().map(|id| id.to_string()).unwrap_or_default(),
            origin,
            tier: ClusterTier::new(client, stores, origin, reader.key(), None),
            is_snapshot: true,
            fence_every: Duration::ZERO,
            metrics: Arc::clone(&self.metrics),
        };
        let volume = Arc::new(ScratchVolume::new(Arc::new(reader.clone())));
        let file_system = FileSystem::start(volume, opening)
            .map_err(|error| format!("can not start the snapshot's thread: {error}"))?;

        open.insert(id, file_system.clone());
        self.metrics.snapshots.inc();
        let (all, running) = (self.clone(), file_system.clone());
        let close = async move {
            running.ended().await;
            all.open.lock().await.remove(&id);
            all.metrics.snapshots.dec();
            reader.close().await;
        };
        tokio::spawn(close.boxed());
        Ok(file_system)
    }

    async fn name(&self, SnapshotId { volume, era }: SnapshotId) -> Result<String, String> {
        let (volume_id, snapshot_era) = (volume.get(), era.get());
        let request = pb::LocateFileSystemRequest { volume_id, snapshot_era, ..Default::default() };
        let cluster = self.client.cluster_id();
        let call = Call { cluster: cluster.as_ref(), repeat: Repeat::Harmless };
        let answer =
            self.client.metadata_leader().ask(call, pb::file_systems::Locate, request).await;
        answer.map(|it| it.message.name).map_err(|failure| failure.to_string())
    }

    async fn until_renamed(self, id: SnapshotId, rights: Rights) {
        if !rights.is_confined() {
            return std::future::pending().await;
        }
        loop {
            sleep(NAME_CHECK_PERIOD).await;
            if self.name(id).await.is_ok_and(|name| !rights.covers(&name)) {
                return;
            }
        }
    }
}

/// Tells a confined host nothing about the snapshots of others.
fn not_served(SnapshotId { volume, era }: SnapshotId) -> String {
    format!("the snapshot is not open on this server, try again: id={volume} era={era}")
}
