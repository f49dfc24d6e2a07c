//! Reads and writes the volume of a file system under an epoch that its server has lent.
//!
//! Called by mounts. Nothing here waits for the cluster, because the caller can always go through
//! the file server. Must never know what the bytes mean.
//!
//! `no_late_duplicate`: a lent command has no place in the session's order. So a write whose
//! attempt gets no definite answer fails, and the caller must never use its range.

use crate::client::{ClusterClient, all_copysets};
use crate::mds_types::OpenedSession;
use crate::span::Span;
use crate::transport::Transport;
use crate::volume::{Session, Writers};
use bytes::Bytes;
use futures_util::future::try_join_all;
use spline_rpc::cluster_id::ClusterId;
use spline_types::geometry::{chunk_ranges, segment_of};
use spline_types::{
    ByteRange, ChunkId, ChunkIndex, ChunkOp, ChunkRange, Epoch, Era, Fault, Invalid, OnUnavailable,
    Replication, Unavailable, VolumeId,
};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;

/// Longest call: one attempt at a server that hangs, and a little more for its successor.
const CALL_LIMIT: Duration = Duration::from_secs(3);

/// The volume of a file system, as its mounts reach it.
#[derive(Debug)]
pub struct LentVolume {
    cluster: ClusterClient,
    volume: VolumeId,
    /// Asked for at the first call, and again for a segment that it lacks.
    description: Mutex<Option<Arc<OpenedSession>>>,
}

impl LentVolume {
    /// Makes no call. `cluster` is new, and from now on accepts only the cluster with this id.
    pub fn new(cluster: ClusterClient, id: &ClusterId, volume: VolumeId) -> Self {
        cluster.network().mds.settle(id);
        Self { cluster, volume, description: Mutex::default() }
    }

    /// Stops using chunkservers that a salvage has banned. A mount renews no lease, and so learns
    /// of them only from its server.
    pub fn ban(&self, chunkservers: &[u32]) {
        self.cluster.network().mds.bans.add(chunkservers);
    }

    /// Reads 32 MiB at most, from allocated segments.
    ///
    /// # Errors
    /// `Fenced` if the epoch is over; `Unavailable` after some seconds, or without its key.
    pub async fn read(&self, epoch: Epoch, range: ByteRange) -> Result<Bytes, Fault> {
        let read = |(index, range)| async move {
            let (description, span) = self.locate(ChunkOp::Read, index, range).await?;
            let session = self.session(&description, epoch, description.era);
            session.execute(span, Vec::new()).await?.into_data()
        };
        Ok(match &in_time(try_join_all(chunk_ranges(range).map(read))).await?[..] {
            [whole] => whole.clone(),
            parts => parts.concat().into(),
        })
    }

    /// Writes whole blocks of allocated segments, durably. Tells where each chunk's copyset has
    /// logged its part, for [`VolumeWriter::note_lent_write`](crate::VolumeWriter).
    ///
    /// # Errors
    /// As [`Self::read`]. The write may then still take effect, until the epoch is fenced.
    pub async fn write(
        &self,
        epoch: Epoch,
        era: Era,
        offset: u64,
        mut data: Bytes,
    ) -> Result<Vec<Replication>, Fault> {
        let range = ByteRange::new(offset, data.len() as u64);
        let ranges = chunk_ranges(range.ok_or(Fault::Invalid(Invalid::PastEnd))?);

        let writes = ranges.map(|(index, range)| {
            let part = data.split_to(range.length() as usize);
            async move {
                let (description, span) = self.locate(ChunkOp::Write, index, range).await?;
                let session = self.session(&description, epoch, era);
                session.execute(span, vec![part]).await?;
                let logged = session.unsynced.lock().last_change(span.copyset);
                logged.ok_or(Fault::Unsupported)
            }
        });
        in_time(try_join_all(writes)).await
    }

    /// Each span has a data path of its own, which ends with it. So a new epoch needs no change.
    fn session(&self, description: &OpenedSession, epoch: Epoch, era: Era) -> Session<Transport> {
        let session = self.cluster.data_path(OnUnavailable::Wait, description.layers.clone());
        let key = description.key.as_ref().map(|it| it.key.clone());
        let (writers, zero_gaps) = (Writers::Borrower, description.zero_gaps);
        Session { key, writers, zero_gaps, ..session.of(self.volume, epoch, era) }
    }

    async fn locate(
        &self,
        op: ChunkOp,
        index: ChunkIndex,
        range: ChunkRange,
    ) -> Result<(Arc<OpenedSession>, Span), Fault> {
        let (segment, position) = segment_of(index);
        let mut known = self.description.lock().await;
        let description = match known.clone().filter(|it| it.segments.contains_key(&segment)) {
            Some(description) => description,
            None => Arc::clone(known.insert(Box::pin(self.describe()).await?)),
        };

        // Restored metadata may not know the segment yet.
        let copyset = description.segments.get(&segment).and_then(|it| it.get(position as usize));
        let copyset = *copyset.ok_or(Fault::Unavailable(Unavailable::Unreachable))?;
        let span = Span { copyset, chunk: ChunkId { volume: self.volume, index }, op, range };
        Ok((description, span))
    }

    async fn describe(&self) -> Result<Arc<OpenedSession>, Fault> {
        let description =
            self.cluster.network().mds.describe(self.volume).await.map_err(|error| {
                tracing::warn!(%error, "can not find the chunks of the file system");
                Fault::Unavailable(Unavailable::Unreachable)
            })?;
        self.cluster.learn_routes(all_copysets(&description)).await;
        Ok(Arc::new(description))
    }
}

async fn in_time<T>(call: impl Future<Output = Result<T, Fault>>) -> Result<T, Fault> {
    let ended = tokio::time::timeout(CALL_LIMIT, call).await;
    ended.unwrap_or(Err(Fault::Unavailable(Unavailable::Unreachable)))
}
