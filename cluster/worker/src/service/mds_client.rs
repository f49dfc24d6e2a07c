//! The worker's calls of the metadata server. A worker stays with the first cluster that accepts
//! it, because ids mean something else in every other one.

use super::conversions;
use crate::backup_layers::BackupLocation;
use spline_rpc::cluster_id::ClusterId;
use spline_rpc::mds as pb;
use spline_rpc::mds::workers_client::WorkersClient;
use spline_rpc::metadata_leader::{Call, Failure, Leader, Repeat};
use spline_types::{Level, VolumeId};
use std::net::SocketAddr;
use std::sync::OnceLock;
use std::time::Duration;
use tonic::{Code, Request, Response, Status};

/// Pause after a call has failed: less than an election takes.
pub(super) const PAUSE: Duration = Duration::from_millis(250);
/// Longest call: half of the silence after which a task goes to another worker.
const CALL_LIMIT: Duration = Duration::from_secs(5);
/// Largest answer: orders with the segments of all layers of the largest volumes.
const ANSWER_BYTES_MAX: usize = 64 << 20;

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
        let found = match self
            .ask(request, |mut to, request| async move { to.find_layer(request).await })
            .await
        {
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

    pub(super) async fn poll(
        &self,
        report: pb::PollWorkRequest,
    ) -> Result<pb::PollWorkReply, Failure> {
        let request = pb::PollWorkRequest { worker: Some(self.me.clone()), ..report };
        self.ask(request, |mut to, request| async move { to.poll(request).await }).await
    }

    /// Tries until a leader has heard it, so that finished work is not done again.
    pub(super) async fn finish(&self, end: pb::FinishTaskRequest) -> Result<(), Failure> {
        loop {
            match self
                .ask(end.clone(), |mut to, request| async move { to.finish(request).await })
                .await
            {
                Err(Failure::Unreachable { .. }) => tokio::time::sleep(PAUSE).await,
                heard => return heard.map(drop),
            }
        }
    }

    pub(super) async fn answer(&self, answer: pb::StoreAnswer) -> Result<(), Failure> {
        self.ask(answer, |mut to, request| async move { to.answer(request).await }).await.map(drop)
    }

    async fn ask<M: Clone, T, F>(
        &self,
        message: M,
        send: impl Fn(WorkersClient, Request<M>) -> F,
    ) -> Result<T, Failure>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let send = |to, request| {
            send(WorkersClient::new(to).max_decoding_message_size(ANSWER_BYTES_MAX), request)
        };
        let answered = self
            .leader
            .ask(Call { cluster: self.cluster(), repeat: Repeat::Harmless }, message, send)
            .await?;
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
