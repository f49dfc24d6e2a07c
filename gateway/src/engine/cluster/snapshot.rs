//! Serves a snapshot of the cluster, `VOLUME@SNAPSHOT`, as a read-only volume. It has no session,
//! so any number of gateways may serve it.
//!
//! Called by the cluster engine. Its identity is its era and the id of its volume. Whoever knows
//! that gets this snapshot or none, whatever has become of the name. The lease is never given back
//! but runs out, so that a deleted snapshot outlives a restart of the gateway.

use super::refused;
use crate::engine::cluster::fanout::{STATUS_BYTES_MAX, shortened};
use crate::engine::{Engine, EngineAnswer, EngineStatus, EngineTraits, HandoverState, OpenError};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use spline_client::{ClusterClient, MetaError, SnapshotReader};
use spline_link::Identity;
use spline_types::{
    BlockOp, BlockRequest, Epoch, Era, Fault, Geometry, VolumeId, VolumeKind, VolumeName,
};
use std::future::ready;
use std::sync::Arc;
use tokio::sync::watch;

struct SnapshotEngine {
    /// The name under which it was opened.
    name: VolumeName,
    identity: Identity,
    cluster: ClusterClient,
    reader: SnapshotReader,
    status: watch::Sender<EngineStatus>,
}

/// Opens the `known` snapshot, or else the one with this name.
pub(super) async fn open(
    cluster: &ClusterClient,
    name: &VolumeName,
    known: Option<Identity>,
) -> Result<Arc<dyn Engine>, OpenError> {
    let opened = match known.map(Identity::parts) {
        Some((era, volume)) => cluster.open_snapshot_at(VolumeId::new(volume), Era::new(era)).await,
        None => cluster.open_snapshot(name).await,
    };
    let reader = opened.map_err(|error| match error {
        // It never comes back, so nebd's requests must not wait for it.
        MetaError::NotFound { .. } if known.is_some() => {
            OpenError::Replaced(format!("the snapshot was deleted, end its export: volume={name}"))
        }
        error => refused(error),
    })?;
    if reader.kind() == VolumeKind::FileSystem {
        reader.close().await;
        return Err(OpenError::NotFound(format!(
            "the snapshot is of a file system, and can not be exported as a block volume; run \
             spline clone {name} NEW, then spline fs mount NEW DIR: volume={name}"
        )));
    }

    let identity = identity_of(&reader)
        .ok_or_else(|| OpenError::Internal(format!("snapshot without an era: volume={name}")))?;
    let status = watch::Sender::new(EngineStatus { size: reader.geometry().size, lost: false });
    Ok(Arc::new(SnapshotEngine {
        name: name.clone(),
        identity,
        cluster: cluster.clone(),
        reader,
        status,
    }))
}

/// Opens a snapshot that another process of this gateway serves. One that is gone does not hinder
/// the upgrade.
pub(super) async fn adopt(
    cluster: &ClusterClient,
    name: &VolumeName,
    known: Identity,
) -> Result<Arc<dyn Engine>, OpenError> {
    open(cluster, name, Some(known)).await.map_err(|error| match error {
        OpenError::Replaced(why) => OpenError::Held(why),
        error => error,
    })
}

fn identity_of(reader: &SnapshotReader) -> Option<Identity> {
    Identity::new(reader.era().get(), reader.volume().get())
}

impl Engine for SnapshotEngine {
    fn name(&self) -> &'static str {
        "cluster"
    }

    fn geometry(&self) -> Geometry {
        self.reader.geometry()
    }

    fn traits(&self) -> EngineTraits {
        EngineTraits {
            volatile_cache: false,
            read_only: true,
            fast_zero: false,
            rotational: false,
            discard_bytes: 0,
            identity: self.identity,
            epoch: Epoch::new(0),
            run_since: Epoch::new(0),
            on_unavailable: self.reader.on_unavailable(),
        }
    }

    fn verify_ownership(&self, by_name: bool) -> BoxFuture<'_, Result<(), OpenError>> {
        Box::pin(async move {
            if !by_name {
                return Ok(());
            }
            let named = self.cluster.open_snapshot(&self.name).await.map_err(refused)?;
            named.close().await;
            if identity_of(&named) == Some(self.identity) {
                Ok(())
            } else {
                Err(OpenError::Held(format!(
                    "this host still exports an earlier snapshot of this name; end that export, \
                     or rename the snapshot: volume={}",
                    self.name
                )))
            }
        })
    }

    fn status(&self) -> watch::Receiver<EngineStatus> {
        self.status.subscribe()
    }

    fn execute(
        &self,
        request: BlockRequest,
        _: Bytes,
    ) -> BoxFuture<'static, Result<EngineAnswer, Fault>> {
        let reader = self.reader.clone();
        let range = request.range;
        Box::pin(async move {
            match request.op {
                BlockOp::Read => {
                    reader.read(range).await.map(|data| EngineAnswer::Data(vec![data]))
                }
                BlockOp::Status => reader
                    .status(shortened(range, STATUS_BYTES_MAX))
                    .await
                    .map(EngineAnswer::Extents),
                BlockOp::Flush | BlockOp::Cache => Ok(EngineAnswer::Done),
                BlockOp::Write | BlockOp::WriteZeroes { .. } | BlockOp::Discard => {
                    Err(Fault::ReadOnly)
                }
            }
        })
    }

    fn prepare_handover(&self) -> BoxFuture<'_, Result<HandoverState, OpenError>> {
        Box::pin(ready(Ok(HandoverState::default())))
    }

    fn commit_handover(&self) {
        self.reader.leave();
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        self.reader.leave();
        Box::pin(ready(()))
    }
}
