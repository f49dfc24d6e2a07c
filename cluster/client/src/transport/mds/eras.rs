//! The calls about eras and snapshots, and the translation of layers. Part of the metadata client.

use super::{Mds, block_size, policy};
use crate::eras::{Hold, SessionEra};
use crate::layer::{Layer, Segments};
use crate::mds_types::{MetaError, OpenedSnapshot, WhichSnapshot};
use spline_rpc::mds as pb;
use spline_types::limits::{SEGMENT_BYTES, SEGMENT_CHUNKS, VOLUME_BYTES_MAX};
use spline_types::{CopysetId, Epoch, Era, Geometry, SegmentIndex, VolumeId};
use std::sync::Arc;
use std::time::Duration;

const HOLDS: [(Hold, pb::Hold); 4] = [
    (Hold::None, pb::Hold::None),
    (Hold::Holding, pb::Hold::Holding),
    (Hold::Released, pb::Hold::Released),
    (Hold::Broken, pb::Hold::Broken),
];

impl Mds {
    pub(crate) async fn follow(
        &self,
        sessions: &[SessionEra],
    ) -> Result<Vec<SessionEra>, MetaError> {
        let report =
            |&SessionEra { session: (volume, epoch), era, hold, quiet_since }| pb::SessionEra {
                quiet_since: quiet_since.get(),
                volume_id: volume.get(),
                epoch: epoch.get(),
                era: era.get(),
                hold: HOLDS.iter().find(|pair| pair.0 == hold).map_or(0, |pair| pair.1.into()),
            };
        let request = pb::FollowErasRequest { sessions: sessions.iter().map(report).collect() };
        let (_, reply) = self.ask("follow", pb::eras::Follow, request).await?;
        let order = |order: pb::SessionEra| SessionEra {
            session: (VolumeId::new(order.volume_id), Epoch::new(order.epoch)),
            era: Era::new(order.era),
            quiet_since: Era::default(),
            hold: HOLDS
                .iter()
                .find(|pair| pair.1 == order.hold())
                .map_or(Hold::None, |pair| pair.0),
        };
        Ok(reply.orders.into_iter().chain(reply.releases).map(order).collect())
    }

    pub(crate) async fn open_snapshot(
        &self,
        which: WhichSnapshot<'_>,
        reader: u64,
    ) -> Result<OpenedSnapshot, MetaError> {
        let (name, known) = match which {
            WhichSnapshot::Named(name) => (name.to_string(), None),
            WhichSnapshot::Known(volume, era) => (String::new(), Some(snapshot_ref((volume, era)))),
        };
        let (from, reply) = self
            .ask(
                "open_snapshot",
                pb::eras::OpenSnapshot,
                pb::OpenSnapshotRequest { name, known, reader, knows_keys: true },
            )
            .await?;
        let opened = opened(reply)
            .map_err(|what| MetaError::BadReply { address: from.address.clone(), what })?;
        self.pin
            .settle(from.cluster.as_ref())
            .map_err(|other| self.pin.refusal(&from.address, other))?;
        Ok(opened)
    }

    /// Renews a reader's lease, or ends it if the reader is `done`. Returns whether the snapshot
    /// still lives.
    pub(crate) async fn keep_snapshot(
        &self,
        snapshot: (VolumeId, Era),
        reader: u64,
        done: bool,
    ) -> Result<bool, MetaError> {
        let request =
            pb::KeepSnapshotRequest { snapshot: Some(snapshot_ref(snapshot)), reader, done };
        self.ask("keep_snapshot", pb::eras::KeepSnapshot, request)
            .await
            .map(|(_, reply)| !reply.gone)
    }
}

const fn snapshot_ref((volume, era): (VolumeId, Era)) -> pb::SnapshotRef {
    pb::SnapshotRef { volume_id: volume.get(), era: era.get() }
}

fn opened(reply: pb::OpenSnapshotReply) -> Result<OpenedSnapshot, String> {
    let layers = layers_of(reply.layers)?;
    let first = layers.first().ok_or("snapshot without a layer")?;
    Ok(OpenedSnapshot {
        snapshot: (first.volume, first.era),
        geometry: Geometry { size: first.size, block_size: block_size(reply.block_size)? },
        on_unavailable: policy(&reply.on_unavailable)?,
        lease: Duration::from_millis(reply.lease_ms),
        layers,
        key: super::wrapped_key(&reply.wrapped_key)?,
        has_diffs: reply.has_diffs,
        tier_store: Some(reply.tier_store).filter(|store| !store.is_empty()),
        oldest_base: Era::new(reply.oldest_base),
        kind: reply.kind.parse()?,
    })
}

pub(crate) fn layers_of(layers: Vec<pb::Layer>) -> Result<Arc<[Layer]>, String> {
    let layer = |pb::Layer { volume_id, era, size_bytes: size, segments, zero_gaps }| {
        if era == 0 || size > VOLUME_BYTES_MAX {
            return Err(format!("invalid layer: volume={volume_id} era={era} size={size}"));
        }
        Ok(Layer {
            volume: VolumeId::new(volume_id),
            era: Era::new(era),
            size,
            segments: segments_of(segments)?,
            zero_gaps,
        })
    };
    layers.into_iter().map(layer).collect()
}

pub(crate) fn segments_of(segments: Vec<pb::Segment>) -> Result<Segments, String> {
    let segment = |pb::Segment { index, copysets, .. }| {
        if !(1..=SEGMENT_CHUNKS as usize).contains(&copysets.len())
            || u64::from(index) >= VOLUME_BYTES_MAX / SEGMENT_BYTES
        {
            return Err(format!("invalid segment: segment={index} copysets={}", copysets.len()));
        }
        Ok((SegmentIndex::new(index), copysets.into_iter().map(CopysetId::new).collect()))
    };
    segments.into_iter().map(segment).collect::<Result<_, _>>().map(Segments)
}
