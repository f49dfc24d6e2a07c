//! Reads and writes the volume of a file system under an epoch that its server has lent.
//!
//! Called by mounts. Nothing here waits for the cluster, because the caller can always go through
//! the file server. Must never know what the bytes mean.
//!
//! `no_late_duplicate`: a lent command has no place in the session's order. So a write whose
//! attempt gets no definite answer fails, and the caller must never use its range.

use crate::client::{ClusterClient, all_copysets};
use crate::layer::is_layered;
use crate::mds_types::OpenedSession;
use crate::span::Span;
use crate::transport::Transport;
use crate::volume::fast_reads::{EndedRead, FastRead, FastReads};
use crate::volume::{Session, Writers};
use bytes::Bytes;
use futures_util::future::try_join_all;
use spline_rpc::cluster_id::ClusterId;
use spline_types::geometry::{chunk_ranges, segment_of};
use spline_types::lock;
use spline_types::{
    ByteRange, ChunkId, ChunkIndex, ChunkOp, ChunkRange, Epoch, Era, Fault, Invalid, OnUnavailable,
    Replication, Unavailable, VolumeId,
};
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Longest call: one attempt at a server that hangs, and a little more for its successor.
const CALL_LIMIT: Duration = Duration::from_secs(3);
/// Most tables of the fast path that are kept for later reads.
const IDLE_TABLES_MAX: usize = 64;

/// A table of the fast path, and what its session was made of.
struct Table {
    epoch: Epoch,
    description: Arc<OpenedSession>,
    reads: FastReads,
}

/// The volume of a file system, as its mounts reach it.
pub struct LentVolume {
    cluster: ClusterClient,
    volume: VolumeId,
    /// Asked for at the first call, and again for a segment that it lacks.
    description: Mutex<Option<Arc<OpenedSession>>>,
    idle_tables: lock::Mutex<Vec<Table>>,
}

impl std::fmt::Debug for LentVolume {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LentVolume").field("volume", &self.volume).finish_non_exhaustive()
    }
}

impl LentVolume {
    /// Makes no call. `cluster` is new, and from now on accepts only the cluster with this id.
    pub fn new(cluster: ClusterClient, id: &ClusterId, volume: VolumeId) -> Self {
        cluster.network().mds.settle(id);
        Self { cluster, volume, description: Mutex::default(), idle_tables: lock::Mutex::default() }
    }

    /// Stops using chunkservers that a salvage has banned. A mount renews no lease, and so learns
    /// of them only from its server.
    pub fn ban(&self, chunkservers: &[u32]) {
        self.cluster.network().mds.bans.add(chunkservers);
    }

    /// Makes later reads see all that anybody has written before this call. The next read of each
    /// copyset waits until its leader has confirmed its leadership.
    pub fn distrust_leaders(&self) {
        self.cluster.distrust_leaders();
    }

    /// Reads 32 MiB at most, from allocated segments.
    ///
    /// # Errors
    /// `Fenced` if the epoch is over; `Unavailable` after some seconds, or without its key.
    pub async fn read(&self, epoch: Epoch, range: ByteRange) -> Result<Bytes, Fault> {
        let mut ranges = chunk_ranges(range);
        if let (Some((index, range)), None) = (ranges.next(), ranges.next()) {
            return in_time(self.read_span(epoch, index, range)).await;
        }

        let reads = chunk_ranges(range).map(|(index, range)| self.read_span(epoch, index, range));
        Ok(in_time(try_join_all(reads)).await?.concat().into())
    }

    async fn read_span(
        &self,
        epoch: Epoch,
        index: ChunkIndex,
        range: ChunkRange,
    ) -> Result<Bytes, Fault> {
        let (description, span) = self.locate(ChunkOp::Read, index, range).await?;
        let ended = self.try_read(&description, epoch, span).await;
        if let Some(EndedRead { data: Some(data), .. }) = ended {
            return Ok(data);
        }

        // Boxed: its state is large, and would be moved with every read.
        Box::pin(async {
            let session = self.session(&description, epoch, description.era);
            match ended {
                Some(ended) => session.repeat(ended).await,
                None => session.execute(span, Vec::new()).await?.into_data(),
            }
        })
        .await
    }

    /// Offers a read to the fast path. Each read has a table to itself, because the mount has no
    /// task that could poll a common one.
    async fn try_read(
        &self,
        description: &Arc<OpenedSession>,
        epoch: Epoch,
        span: Span,
    ) -> Option<EndedRead> {
        // A chunk with a layer needs a cached clone bitmap, which other mounts would make stale.
        if is_layered(&description.layers, span.chunk.index) {
            return None;
        }

        let idle = self.idle_tables.lock().pop();
        let fits = |it: &Table| it.epoch == epoch && Arc::ptr_eq(&it.description, description);
        let mut table = idle.filter(fits).unwrap_or_else(|| Table {
            epoch,
            description: Arc::clone(description),
            reads: FastReads::new(Arc::new(self.session(description, epoch, description.era))),
        });

        let mut ended = None;
        if table.reads.try_read(FastRead { ticket: 0, span, started: Instant::now() }) {
            ended = Some(poll_fn(|cx| table.reads.poll_next(cx)).await);
        }

        let mut idle = self.idle_tables.lock();
        if idle.len() < IDLE_TABLES_MAX {
            idle.push(table);
        }
        ended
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

    /// In the general path each span has a data path of its own, which ends with it. So a new epoch
    /// needs no change.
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
