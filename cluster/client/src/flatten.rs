//! Copies what a clone reads from its layers into the clone, chunk by chunk. Needs no session, so
//! the clone may be in use.
//!
//! Called by the worker. Must never know: tasks. Each `CopyUp` is true by itself, whatever the
//! clone bitmap is when it arrives: zeros are sent only for ranges in which the layers have zeros.
//! A chunk is copied up to its end, because the clone may grow.

use crate::client::ClusterClient;
use crate::layer::{Layer, Segments};
use crate::mds_types::MetaError;
use crate::span::Span;
use crate::transport::mds::eras::{layers_of, segments_of};
use crate::transport::{Network, Transport};
use crate::volume::Session;
use crate::volume::clone_layers::{LayerRead, is_zero};
use bytes::Bytes;
use spline_rpc::mds as pb;
use spline_types::limits::{CHUNK_BLOCK_BYTES, CHUNK_BYTES, CHUNK_PART_BYTES, EIGHTH_BYTES};
use spline_types::space::SpacePriority;
use spline_types::{
    ChunkId, ChunkIndex, ChunkOp, ChunkRange, CopysetId, Extent, Fault, OnUnavailable, VolumeId,
};
use std::sync::Arc;

/// Copies up the chunks of one clone. Clones share it.
#[derive(Clone)]
pub struct Flattener {
    volume: VolumeId,
    segments: Arc<Segments>,
    session: Arc<Session<Transport>>,
}

impl std::fmt::Debug for Flattener {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Flattener").field("volume", &self.volume).finish_non_exhaustive()
    }
}

impl ClusterClient {
    /// Prepares to flatten a clone, whose segments and layers the metadata server has told.
    ///
    /// # Errors
    /// `BadReply` if they are invalid.
    pub fn flattener(
        &self,
        volume: VolumeId,
        segments: Vec<pb::Segment>,
        layers: Vec<pb::Layer>,
    ) -> Result<Flattener, MetaError> {
        let bad = |what| MetaError::BadReply { address: self.config().mds.join(","), what };
        let (segments, layers) =
            (segments_of(segments).map_err(bad)?, layers_of(layers).map_err(bad)?);
        let session = Arc::new(self.data_path(OnUnavailable::Wait, layers));
        Ok(Flattener { volume, segments: Arc::new(segments), session })
    }
}

impl Flattener {
    /// The chunks that have a layer below them, in order. When all are copied up, the clone needs
    /// no layer.
    pub fn chunks(&self) -> Vec<ChunkIndex> {
        self.session.layers.iter().take(1).flat_map(Layer::chunks).collect()
    }

    /// Copies up all blocks of one of these chunks, and returns the bytes of data that were sent.
    /// Waits while the cluster can not serve that. May be dropped at any time.
    ///
    /// # Errors
    /// As the copysets return them: `Corrupt`, `Gone`, or `NoSpace` while a disk or the tenant is
    /// nearly full. What was copied up stays, so a later call goes on from there.
    pub async fn copy_up(&self, index: ChunkIndex) -> Result<u64, Fault> {
        let chunk = ChunkId { volume: self.volume, index };
        let Some(copyset) = self.segments.copyset_of(index) else {
            tracing::error!(%chunk, "clone lacks a segment that its layer has");
            return Err(Fault::Internal);
        };
        self.session.flatten(copyset, chunk).await
    }
}

impl<N: Network> Session<N> {
    /// See [`Flattener::copy_up`]. Holds one eighth in memory.
    pub(crate) async fn flatten(&self, copyset: CopysetId, chunk: ChunkId) -> Result<u64, Fault> {
        let whole = Span { copyset, chunk, op: ChunkOp::CopyUp, range: ChunkRange::whole() };
        let look = |op, range| {
            self.look_through(
                &self.layers,
                LayerRead { chunk: chunk.index, op, range, give_up_at: None },
            )
        };
        let copy_up = |range: ChunkRange, data: Option<Bytes>| {
            self.copy_up(SpacePriority::Background, Span { range, ..whole }, data, None)
        };

        let bitmap = self.bitmap(whole).await?;
        let is_open = |range| bitmap.gaps(range).next().is_some();
        if !is_open(whole.range) {
            return Ok(0);
        }
        // If the guest has overwritten all that the layer has, the layer is not asked. It may be
        // lost.
        let inside = self.layers.first().and_then(|layer| layer.locate(chunk.index));
        let end = inside.map_or(0, |(_, inside)| inside.next_multiple_of(CHUNK_BLOCK_BYTES));
        if bitmap.gaps(whole.range).all(|gap| gap.offset() >= end)
            && let Some(range) = ChunkRange::new(end, CHUNK_BYTES - end)
        {
            return copy_up(range, None).await.map(|()| 0);
        }

        let mut sent = 0;
        for (range, has_data) in steps(&look(ChunkOp::Status, whole.range).await?.into_extents()?) {
            if !is_open(range) {
                continue;
            }
            if !has_data {
                copy_up(range, None).await?;
                continue;
            }
            let mut data = look(ChunkOp::Read, range).await?.into_data()?;
            let parts: Vec<bool> =
                data.chunks(CHUNK_PART_BYTES as usize).map(|part| !is_zero(part)).collect();
            for (range, has_data) in runs(range.offset(), &parts) {
                let data = data.split_to(range.length() as usize);
                let data = has_data.then_some(data);
                if is_open(range) {
                    sent += data.as_ref().map_or(0, |data| data.len() as u64);
                    copy_up(range, data).await?;
                }
            }
        }
        Ok(sent)
    }
}

/// Splits a chunk with these extents into ranges of whole parts, and tells which may have data.
fn steps(extents: &[Extent]) -> Vec<(ChunkRange, bool)> {
    let (mut parts, mut at) = ([false; (CHUNK_BYTES / CHUNK_PART_BYTES) as usize], 0);
    for extent in extents {
        let end = at + extent.length as usize;
        if !extent.zero {
            parts[at / CHUNK_PART_BYTES as usize..end.div_ceil(CHUNK_PART_BYTES as usize)]
                .fill(true);
        }
        at = end;
    }
    runs(0, &parts)
}

/// Joins neighbouring parts, from the byte `at` on, that all have data or all have none. A run with
/// data is an eighth long at most.
fn runs(mut at: u32, parts: &[bool]) -> Vec<(ChunkRange, bool)> {
    let parts_max =
        |has_data| (if has_data { EIGHTH_BYTES } else { CHUNK_BYTES } / CHUNK_PART_BYTES) as usize;
    let runs = parts.chunk_by(|a, b| a == b).flat_map(|run| run.chunks(parts_max(run[0])));
    runs.filter_map(|run| {
        let range = ChunkRange::new(at, run.len() as u32 * CHUNK_PART_BYTES)?;
        at = range.end();
        Some((range, run[0]))
    })
    .collect()
}
