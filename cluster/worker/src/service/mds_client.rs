//! The worker's calls of the metadata server. A worker stays with the first cluster that accepts
//! it, because ids mean something else in every other one.

use super::conversions;
use crate::backup_layers::BackupLocation;
use spline_rpc::Method;
use spline_rpc::cluster_id::ClusterId;
use spline_rpc::mds as pb;
use spline_rpc::metadata_leader::{Call, Failure, Leader, Repeat};
use spline_types::{Level, VolumeId};
use std::net::SocketAddr;
use std::sync::OnceLock;
use std::time::Duration;
use tonic::Code;

/// Pause after a call has failed: less than an election takes.
pub(super) const PAUSE: Duration = Duration::from_millis(250);
/// Longest call: half of the silence after which a task goes to another worker.
const CALL_LIMIT: Duration = Duration::from_secs(5);

pub(crate) struct Mds {
    leader: Leader,
    me: pb::Worker,
    cluster: OnceLock<ClusterId>,
}

impl Mds {
    pub(crate) fn new(leader: &Leader, address: SocketAddr) -> Self {
        let me = pb::Worker {
            id: rand::random_range(1..=u64::MAX),
            address: address.to_string(),
            version: spline_process::VERSION.into(),
            newest_level: Level::newest().get(),
        };
        Self { leader: leader.for_large_messages(CALL_LIMIT), me, cluster: OnceLock::new() }
    }

    /// Random, and new at each start.
    pub(crate) fn worker_id(&self) -> u64 {
        self.me.id
    }

    pub(crate) fn cluster(&self) -> Option<&ClusterId> {
        self.cluster.get()
    }

    /// The backup that a layer stands for; `None` if nothing needs the layer any more.
    pub(crate) async fn layer(&self, id: VolumeId) -> anyhow::Result<Option<BackupLocation>> {
        let request = pb::FindLayerRequest { volume_id: id.get() };
        let found = match self.ask(pb::workers::FindLayer, request).await {
            Err(Failure::Refused { status, .. }) if status.code() == Code::NotFound => {
                return Ok(None);
            }
            found => found?,
        };
        Ok(Some(BackupLocation {
            store: conversions::store_spec(found.store),
            backup: conversions::backup(found.backup)?,
        }))
    }

    pub(super) async fn cold_objects(
        &self,
        request: pb::ListColdObjectsRequest,
    ) -> Result<pb::ListColdObjectsReply, Failure> {
        self.ask(pb::workers::ListColdObjects, request).await
    }

    pub(super) async fn begin_restore(
        &self,
        request: pb::BeginRestoreRequest,
    ) -> Result<(), Failure> {
        self.until_heard(pb::workers::BeginRestore, request).await
    }

    pub(super) async fn poll(
        &self,
        report: pb::PollWorkRequest,
    ) -> Result<pb::PollWorkReply, Failure> {
        let request = pb::PollWorkRequest { worker: Some(self.me.clone()), ..report };
        self.ask(pb::workers::Poll, request).await
    }

    pub(super) async fn finish(&self, end: pb::FinishTaskRequest) -> Result<(), Failure> {
        self.until_heard(pb::workers::Finish, end).await
    }

    /// Tries until a leader has heard it, so that finished work is not done again.
    async fn until_heard<M>(&self, method: M, request: M::Request) -> Result<(), Failure>
    where
        M: Method<Request: Clone>,
    {
        loop {
            match self.ask(method, request.clone()).await {
                Err(Failure::Unreachable { .. }) => tokio::time::sleep(PAUSE).await,
                heard => return heard.map(drop),
            }
        }
    }

    pub(super) async fn answer(&self, answer: pb::StoreAnswer) -> Result<(), Failure> {
        self.ask(pb::workers::Answer, answer).await.map(drop)
    }

    async fn ask<M: Method>(&self, method: M, request: M::Request) -> Result<M::Reply, Failure> {
        let call = Call { cluster: self.cluster(), repeat: Repeat::Harmless };
        let answered = self.leader.ask(call, method, request).await?;
        if let Some(cluster) = answered.cluster {
            self.cluster.get_or_init(|| cluster);
        }
        Ok(answered.message)
    }
}

/// A failure, for the log.
pub(super) fn explain(failure: &Failure) -> String {
    match failure {
        Failure::OtherCluster { .. } => {
            format!("{failure}; to work for that cluster, restart the worker")
        }
        _ => failure.to_string(),
    }
}
