//! A session for a program that writes a volume without a gateway. It fences older sessions,
//! renews its lease and follows eras by itself.
//!
//! Called by the command line. Must never know where the data comes from.

use crate::client::ClusterClient;
use crate::fencing::NotFenced;
use crate::lease_renewal::{RenewalTask, renewal_period};
use crate::mds_types::{MetaError, SessionOptions};
use crate::span::Span;
use crate::volume_client::VolumeClient;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use spline_types::geometry::{chunk_ranges, segment_of};
use spline_types::{
    BlockOp, ByteRange, ChunkId, ChunkIndex, ChunkOp, ChunkRange, CopysetId, Fault, Geometry,
    Invalid, SegmentIndex, Unavailable, VolumeId, VolumeName,
};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Mutex;

/// Longest wait for the copysets to fence a session that was not closed. Several elections take
/// less.
const FENCE_LIMIT: Duration = Duration::from_secs(30);
/// Spans of one call that run at the same time (`bounded`).
const PARALLEL: usize = 16;

/// The only writer of a volume. If it is dropped without [`VolumeWriter::close`], its lease runs
/// out.
#[derive(Debug)]
pub struct VolumeWriter {
    client: VolumeClient,
    geometry: Geometry,
    /// A larger size than at the opening, or 0.
    grown: AtomicU64,
    /// Locked during an allocation.
    segments: Mutex<HashMap<SegmentIndex, Arc<[CopysetId]>>>,
    _renewing: RenewalTask,
}

impl ClusterClient {
    /// Opens a volume for writing. `holder` stands where a gateway's id does: it is shown to
    /// operators, and may take the volume from an earlier holder of the same name.
    ///
    /// # Errors
    /// As [`ClusterClient::open_session`].
    pub async fn open_writer(
        &self,
        name: &VolumeName,
        holder: &str,
    ) -> Result<VolumeWriter, MetaError> {
        let opened = self.open_session(name, holder, SessionOptions::default()).await?;
        let client = self.session(&opened);

        let _renewing = RenewalTask::start(
            &client.session,
            renew(client.clone(), holder.to_owned(), opened.lease),
        );

        if !opened.given_back
            && let Err(why) = client.fence_off_older(FENCE_LIMIT).await
        {
            let (fault, what) = match why {
                NotFenced::Lost => (Fault::Fenced, "a gateway has opened the volume meanwhile"),
                NotFenced::Silent(_) => (
                    Fault::Unavailable(Unavailable::Unreachable),
                    "the volume's last session must be shut out, but copysets do not answer; see \
                     spline cluster status --copysets",
                ),
            };
            let address = self.config().mds.join(",");
            let message = format!("{what}: volume={name}");
            return Err(MetaError::Refused { address, fault, message });
        }

        if let Err(message) = opened.move_record.ensure_valid(name) {
            self.close_session(opened.volume, opened.epoch).await?;
            let address = self.config().mds.join(",");
            return Err(MetaError::Refused { address, fault: Fault::ReadOnly, message });
        }

        client.follow_eras();
        Ok(VolumeWriter {
            client,
            geometry: opened.geometry,
            grown: AtomicU64::new(0),
            segments: Mutex::new(opened.segments),
            _renewing,
        })
    }
}

async fn renew(client: VolumeClient, holder: String, lease: Duration) {
    loop {
        tokio::time::sleep(renewal_period(lease)).await;
        match client.cluster.renew(&holder, &[(client.volume, client.epoch)]).await {
            Ok(renewal) if renewal.sessions.iter().any(|it| it.state.is_over()) => {
                return client.fence();
            }
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(volume = %client.volume, %error, "lease can not be renewed")
            }
        }
    }
}

impl VolumeWriter {
    /// The volume.
    pub fn volume(&self) -> VolumeId {
        self.client.volume
    }

    /// Its size and block size.
    pub fn geometry(&self) -> Geometry {
        Geometry {
            size: self.geometry.size.max(self.grown.load(Ordering::Relaxed)),
            ..self.geometry
        }
    }

    /// Takes note that the caller has resized the volume.
    pub fn grown_to(&self, size: u64) {
        self.grown.fetch_max(size, Ordering::Relaxed);
    }

    /// Writes 32 MiB at most, durably.
    ///
    /// # Errors
    /// `Invalid` for a wrong range; otherwise as [`VolumeClient::execute`].
    pub async fn write(&self, offset: u64, data: Bytes) -> Result<(), Fault> {
        let range =
            ByteRange::new(offset, data.len() as u64).ok_or(Fault::Invalid(Invalid::PastEnd))?;
        self.geometry().check(BlockOp::Write, range)?;
        self.change(range, Some(data)).await
    }

    /// Frees a range. It reads as zeros afterwards.
    ///
    /// # Errors
    /// As [`VolumeWriter::write`].
    pub async fn discard(&self, range: ByteRange) -> Result<(), Fault> {
        self.geometry().check(BlockOp::Discard, range)?;
        self.change(range, None).await
    }

    /// Returns when all spans have ended, even if one fails (`no_late_duplicate`).
    async fn change(&self, range: ByteRange, mut data: Option<Bytes>) -> Result<(), Fault> {
        let spans = stream::iter(chunk_ranges(range)).map(|(index, range)| {
            self.change_chunk(
                index,
                range,
                data.as_mut().map(|data| data.split_to(range.length() as usize)),
            )
        });
        let done = spans
            .buffered(PARALLEL)
            .fold(Ok(()), |all, one| std::future::ready(all.and(one)))
            .await;
        self.client.released().await;
        done
    }

    async fn change_chunk(
        &self,
        index: ChunkIndex,
        range: ChunkRange,
        data: Option<Bytes>,
    ) -> Result<(), Fault> {
        let (segment, position) = segment_of(index);
        let mut segments = self.segments.lock().await;
        if data.is_some() && !segments.contains_key(&segment) {
            segments.insert(segment, self.client.allocate_segment(segment).await?);
        }
        let Some(copysets) = segments.get(&segment) else { return Ok(()) };
        let copyset = *copysets.get(position as usize).ok_or(Fault::Internal)?;
        drop(segments);
        let op = if data.is_some() { ChunkOp::Write } else { ChunkOp::Discard };
        let span =
            Span { copyset, chunk: ChunkId { volume: self.client.volume, index }, op, range };
        self.client.execute(span, Vec::from_iter(data)).await.map(drop)
    }

    /// Gives the volume back. Waiting and later requests fail with `Fenced`.
    ///
    /// # Errors
    /// As [`ClusterClient::close_session`]. What was written is durable all the same.
    pub async fn close(&self) -> Result<(), MetaError> {
        self.client.fence();
        self.client.cluster.close_session(self.client.volume, self.client.epoch).await
    }
}
