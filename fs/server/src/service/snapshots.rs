//! The snapshots that mounts read through this server. A snapshot never changes, so it needs no
//! assignment: it is opened for its first connection, and closed after its last. Those for
//! `.snapshots` are opened here too, and have limits of their own.

use super::cluster_tier::ClusterTier;
use crate::file_system::{
    End, FileSystem, OpenTrees, Opening, SnapshotDirectories, SnapshotLink, State,
};
use crate::metrics::Metrics;
use crate::rights::{Admission, Rights};
use crate::storage::ScratchVolume;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use spline_backup::Stores;
use spline_client::{ClusterClient, MetaError, SnapshotReader};
use spline_files::{Errno, Origin};
use spline_rpc::mds::{self as pb};
use spline_rpc::metadata_leader::{Call, Repeat};
use spline_types::{Era, Fault, VolumeId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, watch};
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
    trees: Arc<OpenTrees>,
}

impl Snapshots {
    pub(super) fn new(client: ClusterClient, stores: Arc<Stores>, metrics: Arc<Metrics>) -> Self {
        Self { client, stores, metrics, open: Arc::default(), trees: Arc::default() }
    }

    /// For the file system of an order.
    pub(super) fn directories(
        &self,
        order: watch::Receiver<pb::FileSystemOrder>,
    ) -> Arc<SnapshotDirectories> {
        let volume = VolumeId::new(order.borrow().volume_id);
        let link = Arc::new(VolumeSnapshots { all: self.clone(), volume, order });
        SnapshotDirectories::new(volume, link, Arc::clone(&self.trees))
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
        self.trees.close();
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
        let file_system = self.start(name, reader.map_err(|error| error.to_string())?)?;

        open.insert(id, file_system.clone());
        let (all, running) = (self.clone(), file_system.clone());
        let forget = async move {
            running.ended().await;
            all.open.lock().await.remove(&id);
        };
        tokio::spawn(forget.boxed());
        Ok(file_system)
    }

    /// The reader is closed when the file system has ended.
    fn start(&self, name: String, reader: SnapshotReader) -> Result<FileSystem, String> {
        let origin = Origin { volume: reader.volume().get(), generation: GENERATION };
        let (client, stores) = (self.client.clone(), Arc::clone(&self.stores));
        let opening = Opening {
            name,
            cluster: self.client.cluster_id().map(|id| id.to_string()).unwrap_or_default(),
            origin,
            tier: ClusterTier::new(client, stores, origin, reader.key(), None),
            is_snapshot: true,
            snapshots: None,
            fence_every: Duration::ZERO,
            metrics: Arc::clone(&self.metrics),
        };
        let volume = Arc::new(ScratchVolume::new(Arc::new(reader.clone())));
        let file_system = FileSystem::start(volume, opening)
            .map_err(|error| format!("can not start the snapshot's thread: {error}"))?;

        self.metrics.snapshots.inc();
        let (metrics, running) = (Arc::clone(&self.metrics), file_system.clone());
        let close = async move {
            running.ended().await;
            metrics.snapshots.dec();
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

/// The snapshots of one file system.
struct VolumeSnapshots {
    all: Snapshots,
    volume: VolumeId,
    order: watch::Receiver<pb::FileSystemOrder>,
}

impl SnapshotLink for VolumeSnapshots {
    fn list(&self) -> BoxFuture<'_, Option<BTreeMap<Era, String>>> {
        // Deleted volumes may have had the same name. One page has all snapshots of a volume.
        let (volume, volume_id) = (self.order.borrow().name.clone(), self.volume.get());
        let after = Some(pb::SnapshotRef { volume_id, era: 0 });
        let request = pb::ListSnapshotsRequest { volume, after, ..Default::default() };

        Box::pin(async move {
            let (client, cluster) = (&self.all.client, self.all.client.cluster_id());
            let call = Call { cluster: cluster.as_ref(), repeat: Repeat::Harmless };
            let answer = client.metadata_leader().ask(call, pb::snapshots::List, request).await;
            let answer =
                answer.inspect_err(|error| tracing::debug!(%error, "no list of snapshots"));
            let own = answer.ok()?.message.snapshots.into_iter();
            let own = own.filter(|it| it.volume_id == volume_id);
            Some(own.map(|it| (Era::new(it.era), it.name)).collect())
        })
    }

    fn open(&self, era: Era) -> BoxFuture<'_, Result<FileSystem, Errno>> {
        let name = format!("{} as of era {era}", self.order.borrow().name);
        Box::pin(async move {
            let started = match self.all.client.open_snapshot_at(self.volume, era).await {
                Ok(reader) => self.all.start(name.clone(), reader),
                Err(MetaError::NotFound { .. }) => return Err(Errno::Stale),
                Err(error @ MetaError::Key(_)) => Err(error.to_string()),
                Err(error) if matches!(error.fault(), Fault::Unavailable(_)) => {
                    return Err(Errno::Again);
                }
                Err(error) => Err(error.to_string()),
            };
            started.map_err(|error| {
                tracing::warn!(name, error, "a snapshot can not be opened");
                Errno::Io
            })
        })
    }
}

/// Tells a confined host nothing about the snapshots of others.
fn not_served(SnapshotId { volume, era }: SnapshotId) -> String {
    format!("the snapshot is not open on this server, try again: id={volume} era={era}")
}
