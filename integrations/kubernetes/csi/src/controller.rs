//! CSI's Controller and GroupController services. The watchers call them too.
//!
//! They keep no state: each call looks at the cluster, and does what is still missing.

mod parameters;
mod snapshots;
mod volumes;

pub(crate) use parameters::{CLAIM, FS_TYPE, NAMESPACE};

use crate::busy::Busy;
use crate::identity::capabilities;
use crate::metrics::Metrics;
use crate::names::Prefix;
use crate::status::Answer;
use snapshots::Snapshots;
use spline_admin::MdsClient;
use spline_rpc::csi::{self as pb, Empty, group_controller as groups};
use spline_rpc::router::Router;
use spline_rpc::server::Service;
use tonic::Request;
use volumes::Volumes;

const CREATE_DELETE_VOLUME: i32 = 1;
const LIST_VOLUMES: i32 = 3;
const GET_CAPACITY: i32 = 4;
const CREATE_DELETE_SNAPSHOT: i32 = 5;
const LIST_SNAPSHOTS: i32 = 6;
const CLONE_VOLUME: i32 = 7;
const EXPAND_VOLUME: i32 = 9;
const SINGLE_NODE_MULTI_WRITER: i32 = 13;
const GROUP_SNAPSHOTS: i32 = 1;

/// Both services.
#[derive(Clone, Debug)]
pub struct Controller {
    pub(crate) volumes: Volumes,
    pub(crate) snapshots: Snapshots,
    pub(crate) metrics: Metrics,
}

impl Controller {
    /// Manages the volumes in `prefix`.
    pub fn new(mds: MdsClient, prefix: Prefix, metrics: Metrics) -> Self {
        let volumes = Volumes { mds, prefix, busy: Busy::default() };
        Self { snapshots: Snapshots(volumes.clone()), volumes, metrics }
    }

    /// The services, for a socket.
    pub fn routes(&self) -> Service {
        Router::<Self>::new(self.clone())
            .route(pb::controller::ControllerGetCapabilities, Self::controller_get_capabilities)
            .route(pb::controller::CreateVolume, Self::create_volume)
            .route(pb::controller::DeleteVolume, Self::delete_volume)
            .route(pb::controller::ValidateVolumeCapabilities, Self::validate_volume_capabilities)
            .route(pb::controller::ListVolumes, Self::list_volumes)
            .route(pb::controller::GetCapacity, Self::get_capacity)
            .route(pb::controller::ControllerExpandVolume, Self::controller_expand_volume)
            .route(pb::controller::CreateSnapshot, Self::create_snapshot)
            .route(pb::controller::DeleteSnapshot, Self::delete_snapshot)
            .route(pb::controller::ListSnapshots, Self::list_snapshots)
            .route(groups::GroupControllerGetCapabilities, Self::group_controller_get_capabilities)
            .route(groups::CreateVolumeGroupSnapshot, Self::create_volume_group_snapshot)
            .route(groups::DeleteVolumeGroupSnapshot, Self::delete_volume_group_snapshot)
            .route(groups::GetVolumeGroupSnapshot, Self::get_volume_group_snapshot)
            .merge(crate::identity::Identity::router())
            .into_service()
    }
}

#[allow(clippy::unused_async, reason = "a router takes async handlers")]
impl Controller {
    async fn controller_get_capabilities(&self, _: Request<Empty>) -> Answer<pb::Capabilities> {
        Ok(capabilities(&[
            CREATE_DELETE_VOLUME,
            LIST_VOLUMES,
            GET_CAPACITY,
            CREATE_DELETE_SNAPSHOT,
            LIST_SNAPSHOTS,
            CLONE_VOLUME,
            EXPAND_VOLUME,
            SINGLE_NODE_MULTI_WRITER,
        ]))
    }

    async fn create_volume(
        &self,
        request: Request<pb::CreateVolumeRequest>,
    ) -> Answer<pb::VolumeEntry> {
        let created = self.metrics.call("CreateVolume", self.volumes.create(request.get_ref()));
        Ok(created.await?.map(|volume| pb::VolumeEntry { volume: Some(volume) }))
    }

    async fn delete_volume(&self, request: Request<pb::IdRequest>) -> Answer<Empty> {
        let deleted = self.metrics.call("DeleteVolume", self.volumes.delete(&request.get_ref().id));
        Ok(deleted.await?.map(|()| Empty {}))
    }

    async fn validate_volume_capabilities(
        &self,
        request: Request<pb::ValidateRequest>,
    ) -> Answer<pb::ValidateResponse> {
        let work = self.volumes.validate(request.into_inner());
        self.metrics.call("ValidateVolumeCapabilities", work).await
    }

    async fn list_volumes(&self, request: Request<pb::ListRequest>) -> Answer<pb::VolumeList> {
        self.metrics.call("ListVolumes", self.volumes.list(request.get_ref())).await
    }

    async fn get_capacity(&self, request: Request<pb::CapacityRequest>) -> Answer<pb::Capacity> {
        self.metrics.call("GetCapacity", self.volumes.capacity(request.get_ref())).await
    }

    async fn controller_expand_volume(
        &self,
        request: Request<pb::ExpandRequest>,
    ) -> Answer<pb::ExpandResponse> {
        self.metrics.call("ControllerExpandVolume", self.volumes.expand(request.get_ref())).await
    }

    async fn create_snapshot(
        &self,
        request: Request<pb::CreateSnapshotRequest>,
    ) -> Answer<pb::SnapshotEntry> {
        let pb::CreateSnapshotRequest { source_volume_id, name } = request.get_ref();
        let work = self.snapshots.create(name, source_volume_id);
        let created = self.metrics.call("CreateSnapshot", work).await?;
        Ok(created.map(|snapshot| pb::SnapshotEntry { snapshot: Some(snapshot) }))
    }

    async fn delete_snapshot(&self, request: Request<pb::IdRequest>) -> Answer<Empty> {
        let work = self.snapshots.delete(&request.get_ref().id);
        Ok(self.metrics.call("DeleteSnapshot", work).await?.map(|()| Empty {}))
    }

    async fn list_snapshots(&self, request: Request<pb::ListRequest>) -> Answer<pb::SnapshotList> {
        self.metrics.call("ListSnapshots", self.snapshots.list(request.get_ref())).await
    }

    async fn group_controller_get_capabilities(
        &self,
        _: Request<Empty>,
    ) -> Answer<pb::Capabilities> {
        Ok(capabilities(&[GROUP_SNAPSHOTS]))
    }

    async fn create_volume_group_snapshot(
        &self,
        request: Request<pb::CreateGroupRequest>,
    ) -> Answer<pb::GroupEntry> {
        let pb::CreateGroupRequest { name, source_volume_ids } = request.get_ref();
        let work = self.snapshots.create_group(name, source_volume_ids);
        let created = self.metrics.call("CreateVolumeGroupSnapshot", work).await?;
        Ok(created.map(|group| pb::GroupEntry { group_snapshot: Some(group) }))
    }

    async fn delete_volume_group_snapshot(
        &self,
        request: Request<pb::GroupRequest>,
    ) -> Answer<Empty> {
        let work = self.snapshots.delete_group(request.get_ref());
        Ok(self.metrics.call("DeleteVolumeGroupSnapshot", work).await?.map(|()| Empty {}))
    }

    async fn get_volume_group_snapshot(
        &self,
        request: Request<pb::GroupRequest>,
    ) -> Answer<pb::GroupEntry> {
        let work = self.snapshots.get_group(request.get_ref());
        let found = self.metrics.call("GetVolumeGroupSnapshot", work).await?;
        Ok(found.map(|group| pb::GroupEntry { group_snapshot: Some(group) }))
    }
}
