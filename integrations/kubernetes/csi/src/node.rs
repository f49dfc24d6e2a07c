//! CSI's Node service.
//!
//! Staging makes a volume a device and mounts its file system; publishing binds that, or the device
//! itself, into a pod's directory. The [devices](crate::devices) belong to another pod, so this one
//! can be replaced at any time. So do the processes of a shared volume's mount. What is staged and
//! published is read from the kernel's mounts.

mod allocation;
mod format_record;
mod group;
mod mount_table;
mod mounter;
mod shared;
mod statistics;
mod volume;

pub use crate::capability::FileSystem;
pub use mounter::{Linux, Mount, Mounter};

use crate::busy::Busy;
use crate::capability::{Access, Capability, Sharing};
use crate::identity::{Identity, capabilities};
use crate::metrics::Metrics;
use crate::names;
use crate::status::{Answer, internal, required};
use shared::SharedVolume;
use spline_admin::MdsClient;
use spline_rpc::csi::{self as pb, Empty};
use spline_rpc::router::Router;
use spline_rpc::server::Service;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};
use volume::NodeVolume;

const STAGE_UNSTAGE_VOLUME: i32 = 1;
const GET_VOLUME_STATS: i32 = 2;
const EXPAND_VOLUME: i32 = 3;
const VOLUME_CONDITION: i32 = 4;
const SINGLE_NODE_MULTI_WRITER: i32 = 5;
const VOLUME_MOUNT_GROUP: i32 = 6;

/// Time between two searches for failed mounts. The kubelet repeats a mount at least every 2 min.
const SEARCH_EVERY: Duration = Duration::from_secs(20);

/// What the service works with.
pub struct NodeSettings {
    /// The node's name.
    pub name: String,
    /// Most volumes that the scheduler may put here.
    pub volumes_max: u16,
    /// The link socket of the node's gateway.
    pub gateway: PathBuf,
    /// Leads to the data pod.
    pub devices: Channel,
    /// Finds shared volumes, through the gateway.
    pub mds: MdsClient,
    /// Mounts and formats.
    pub mounter: Arc<dyn Mounter>,
    /// Outlives this process, but not the node's boot.
    pub runtime_dir: PathBuf,
}

/// The service.
pub struct Node {
    settings: Arc<NodeSettings>,
    busy: Busy,
    questions: Busy,
    metrics: Metrics,
}

impl Node {
    /// Does nothing yet.
    pub fn new(settings: NodeSettings, metrics: Metrics) -> Arc<Self> {
        let (busy, questions) = Default::default();
        Arc::new(Self { settings: Arc::new(settings), busy, questions, metrics })
    }

    /// The services of a node, for a socket.
    pub fn routes(self: &Arc<Self>) -> Service {
        Router::<Self>::new(Arc::clone(self))
            .route(pb::node::NodeGetCapabilities, Self::node_get_capabilities)
            .route(pb::node::NodeGetInfo, Self::node_get_info)
            .route(pb::node::NodeStageVolume, Self::node_stage_volume)
            .route(pb::node::NodeUnstageVolume, Self::node_unstage_volume)
            .route(pb::node::NodePublishVolume, Self::node_publish_volume)
            .route(pb::node::NodeUnpublishVolume, Self::node_unpublish_volume)
            .route(pb::node::NodeGetVolumeStats, Self::node_get_volume_stats)
            .route(pb::node::NodeExpandVolume, Self::node_expand_volume)
            .merge(Identity::router())
            .into_service()
    }

    /// Detaches the staged mounts of shared volumes that have failed, and never returns. A kubelet
    /// that has restarted tries to create the mount point before it calls the driver, and fails at
    /// such a mount.
    pub async fn detach_failed_mounts(self: Arc<Self>) {
        // A call of the kubelet would take a mount for silent while this has a question there.
        let questions = Busy::default();
        loop {
            let staged = SharedVolume::staged().unwrap_or_else(|status| {
                tracing::warn!(error = status.message(), "can not read the table of mounts");
                Vec::new()
            });

            for mount in staged {
                let Some(name) = names::volume(&mount.source) else { continue };
                let shared = SharedVolume::new(Arc::clone(&self.settings), name, questions.clone());
                // Only then are the kubelet's calls kept away, and the mount is asked again.
                if shared.has_failed(&mount.path).await {
                    let at = mount.path;
                    let detach = |_| async move { shared.detach_if_failed(&at).await };
                    let _ = self.change("DetachFailedMount", &mount.source, detach).await;
                }
            }
            tokio::time::sleep(SEARCH_EVERY).await;
        }
    }

    fn volume(&self, id: &str) -> Result<NodeVolume, Status> {
        let name = names::volume(id).ok_or_else(|| {
            Status::not_found(format!("not the name of a volume of the cluster: name={id:?}"))
        })?;
        let shared =
            SharedVolume::new(Arc::clone(&self.settings), name.clone(), self.questions.clone());
        Ok(NodeVolume::new(Arc::clone(&self.settings), name, shared))
    }

    /// Changes a volume. The work goes on if the caller gives up, and keeps the next call away.
    async fn change<T: Send + 'static, F>(
        &self,
        operation: &'static str,
        id: &str,
        work: impl FnOnce(NodeVolume) -> F,
    ) -> Answer<T>
    where
        F: Future<Output = Result<T, Status>> + Send + 'static,
    {
        let (work, busy) = (work(self.volume(id)?), self.busy.enter(id)?);
        let (metrics, id) = (self.metrics.clone(), id.to_owned());
        let task = tokio::spawn(async move {
            let _busy = busy;
            let done = metrics.call(operation, work).await;
            done.inspect(|_| tracing::info!(operation, volume = id, "done"))
        });
        task.await.map_err(internal)?
    }
}

#[allow(clippy::unused_async, reason = "a router takes async handlers")]
impl Node {
    async fn node_get_capabilities(&self, _: Request<Empty>) -> Answer<pb::Capabilities> {
        Ok(capabilities(&[
            STAGE_UNSTAGE_VOLUME,
            GET_VOLUME_STATS,
            EXPAND_VOLUME,
            VOLUME_CONDITION,
            SINGLE_NODE_MULTI_WRITER,
            VOLUME_MOUNT_GROUP,
        ]))
    }

    async fn node_get_info(&self, _: Request<Empty>) -> Answer<pb::NodeInfo> {
        Ok(Response::new(pb::NodeInfo {
            node_id: self.settings.name.clone(),
            max_volumes_per_node: self.settings.volumes_max.into(),
        }))
    }

    async fn node_stage_volume(&self, request: Request<pb::StageRequest>) -> Answer<Empty> {
        let asked = request.into_inner();
        let id = required("volume_id", &asked.volume_id)?;
        let staging = path("staging_target_path", &asked.staging_target_path)?;
        let sharing = Sharing::of_context(&asked.volume_context);
        let capability = Capability::check(asked.volume_capability.as_ref(), sharing)?;

        self.change("NodeStageVolume", id, |volume| async move {
            match &capability.access {
                Access::Shared { flags } => volume.shared.stage(&staging, flags).await?,
                _ => volume.stage(&staging, &capability).await?,
            }
            Ok(Empty {})
        })
        .await
    }

    async fn node_unstage_volume(&self, request: Request<pb::PathRequest>) -> Answer<Empty> {
        let asked = request.into_inner();
        let id = required("volume_id", &asked.volume_id)?;
        let staging = path("staging_target_path", &asked.path)?;

        self.change("NodeUnstageVolume", id, |volume| async move {
            if SharedVolume::is_at(&staging)? {
                return volume.shared.unstage(&staging).await.map(|()| Empty {});
            }
            volume.unstage(&staging).await.map(|()| Empty {})
        })
        .await
    }

    async fn node_publish_volume(&self, request: Request<pb::PublishRequest>) -> Answer<Empty> {
        let asked = request.into_inner();
        let id = required("volume_id", &asked.volume_id)?;
        let target = path("target_path", &asked.target_path)?;
        // Staging has refused what must not migrate.
        let sharing = Sharing::of_context(&asked.volume_context).max(Sharing::Migratable);
        let capability = Capability::check(asked.volume_capability.as_ref(), sharing)?;
        let staging = path("staging_target_path", &asked.staging_target_path)
            .map_err(|status| Status::failed_precondition(status.message()))?;

        self.change("NodePublishVolume", id, |volume| async move {
            let read_only = asked.readonly || capability.is_read_only();
            match &capability.access {
                Access::Shared { flags } => {
                    let group = capability.group;
                    volume.shared.publish(&staging, flags, group, &target, read_only).await?;
                }
                _ => volume.publish(&staging, &target, &capability, read_only).await?,
            }
            Ok(Empty {})
        })
        .await
    }

    async fn node_unpublish_volume(&self, request: Request<pb::PathRequest>) -> Answer<Empty> {
        let asked = request.into_inner();
        let id = required("volume_id", &asked.volume_id)?;
        let target = path("target_path", &asked.path)?;

        self.change("NodeUnpublishVolume", id, |volume| async move {
            if SharedVolume::is_at(&target)? {
                volume.shared.unmount(&target).await?;
            }
            volume.unpublish(&target).await.map(|()| Empty {})
        })
        .await
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<pb::PathRequest>,
    ) -> Answer<pb::VolumeStats> {
        let asked = request.into_inner();
        let id = required("volume_id", &asked.volume_id)?;
        let at = resolved(Path::new(required("volume_path", &asked.path)?));
        let volume = self.volume(id)?;

        let stats = async {
            if SharedVolume::is_at(&at)? {
                return volume.shared.stats(&at).await;
            }
            volume.stats(&at).await
        };
        self.metrics.call("NodeGetVolumeStats", stats).await
    }

    async fn node_expand_volume(
        &self,
        request: Request<pb::NodeExpandRequest>,
    ) -> Answer<pb::NodeExpandResponse> {
        let asked = request.into_inner();
        let id = required("volume_id", &asked.volume_id)?;
        let at = resolved(Path::new(required("volume_path", &asked.volume_path)?));
        let least = asked.capacity_range.map_or(0, |range| range.required_bytes.max(0) as u64);

        self.change("NodeExpandVolume", id, |volume| async move {
            // The file server takes the new size by itself.
            if SharedVolume::is_at(&at)? {
                return Ok(pb::NodeExpandResponse { capacity_bytes: least as i64 });
            }
            let size = volume.expand(&at, spline_types::ByteSize(least)).await?;
            Ok(pb::NodeExpandResponse { capacity_bytes: size.0 as i64 })
        })
        .await
    }
}

fn path(field: &str, text: &str) -> Result<PathBuf, Status> {
    let path = Path::new(required(field, text)?);
    if !path.is_absolute() {
        return Err(Status::invalid_argument(format!("{field} must be absolute: path={text:?}")));
    }
    Ok(resolved(path))
}

/// The path as the kernel lists it among the mounts. Its last part is not looked at, because a file
/// system that is mounted there may hang.
fn resolved(path: &Path) -> PathBuf {
    let parent = path.parent().and_then(|parent| parent.canonicalize().ok());
    parent.zip(path.file_name()).map_or_else(|| path.into(), |(parent, name)| parent.join(name))
}
