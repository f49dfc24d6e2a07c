//! The standby's end of a round: tells what its point has, and writes the blocks that arrive.

use super::Services;
use super::blocks::{self, Change};
use super::plan::BATCH_BYTES;
use super::site::Site;
use anyhow::{Context, Error, Result, ensure};
use futures_util::FutureExt;
use spline_client::{SnapshotReader, VolumeWriter};
use spline_rpc::mds as pb;
use spline_types::space::SpacePriority;
use spline_types::{ByteRange, Era, Fault, VolumeId};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Most bytes of writes under way.
const WRITTEN_BYTES_MAX: usize = 16 << 20;
/// What the smallest change counts.
const CHANGE_BYTES_MIN: usize = 128 << 10;
/// How often the position is logged. So much of a round is repeated after a failure.
const LOG_EVERY: Duration = Duration::from_secs(5);
const NO_SUCH_VOLUME: &str = "the standby has no such volume";

/// One attempt at a round. If it is dropped, the next attempt or a rollback fences its session.
pub(super) struct Receiver<'a> {
    services: &'a Services,
    mirror: pb::MirrorRef,
    attempt: u64,
    holder: String,
    priority: SpacePriority,
    volumes: Vec<pb::MirrorVolume>,
    /// The volume that the last blocks were for, by its index.
    writer: Option<(u32, Arc<VolumeWriter>)>,
    changes: JoinSet<Result<(), Fault>>,
    room: Arc<Semaphore>,
    logged: Instant,
    _permit: SemaphorePermit<'a>,
}

impl<'a> Receiver<'a> {
    /// Also returns the position up to which earlier attempts have written the round.
    pub(super) async fn begin(
        services: &'a Services,
        site: &'a Site,
        mirror: &pb::MirrorRef,
        round: pb::MirrorRound,
    ) -> Result<(Self, pb::MirrorPosition)> {
        let _permit = site.receiving.try_acquire().context("too many rounds run at once")?;
        let (mirror, attempt) = (mirror.clone(), rand::random());
        let asked =
            pb::ReceiveRequest { mirror: Some(mirror.clone()), round: Some(round), attempt };
        let pb::ReceiveReply { position, volumes, holder, writes_as_guest } =
            services.mds.ensure(pb::mirror_work::Receive, asked).await?;

        let receiver = Self {
            services,
            mirror,
            attempt,
            holder,
            priority: if writes_as_guest {
                SpacePriority::Guest
            } else {
                SpacePriority::Background
            },
            volumes,
            writer: None,
            changes: JoinSet::new(),
            room: Arc::new(Semaphore::new(WRITTEN_BYTES_MAX)),
            logged: Instant::now(),
            _permit,
        };
        Ok((receiver, position.unwrap_or_default()))
    }

    pub(super) fn volumes(&self) -> &[pb::MirrorVolume] {
        &self.volumes
    }

    /// Returns when the changes have begun. Those of one round never overlap.
    pub(super) async fn write(&mut self, message: pb::MirrorBlocks) -> Result<()> {
        let writer = self.writer_of(message.volume).await?;
        for change in blocks::changes(message)? {
            let bytes = if let Change::Write(_, data) = &change { data.len() } else { 0 };
            let room =
                Arc::clone(&self.room).acquire_many_owned(bytes.max(CHANGE_BYTES_MIN) as u32);
            let (room, writer) = (room.await?, Arc::clone(&writer));
            let work = async move {
                let _room = room;
                apply(&writer, change).await
            };
            self.changes.spawn(work.boxed());

            while let Some(ended) = self.changes.try_join_next() {
                ended?.map_err(explain)?;
            }
        }
        Ok(())
    }

    /// Notes that all before a position has arrived.
    pub(super) async fn mark(&mut self, position: pb::MirrorPosition) -> Result<()> {
        if self.logged.elapsed() >= LOG_EVERY {
            self.finish_changes().await?;
            self.advance(Some(position)).await?;
            self.logged = Instant::now();
        }
        Ok(())
    }

    /// Makes the round the point.
    pub(super) async fn commit(&mut self) -> Result<()> {
        self.close_writer().await?;
        self.advance(None).await
    }

    async fn advance(&self, position: Option<pb::MirrorPosition>) -> Result<()> {
        let (mirror, attempt) = (Some(self.mirror.clone()), self.attempt);
        let request = pb::AdvanceRequest { mirror, attempt, position };
        self.services.mds.change(pb::mirror_work::Advance, request).await.map(drop)
    }

    async fn writer_of(&mut self, index: u32) -> Result<Arc<VolumeWriter>> {
        if let Some((_, writer)) = self.writer.as_ref().filter(|(open, _)| *open == index) {
            return Ok(Arc::clone(writer));
        }
        self.close_writer().await?;

        let volume = self.volumes.get(index as usize).context(NO_SUCH_VOLUME)?;
        let (name, identity) =
            (volume.name.parse().map_err(Error::msg)?, VolumeId::new(volume.identity));
        let writer = self.services.shared.client.open_stored(&name, identity, &self.holder).await?;
        let writer = Arc::new(writer.with_priority(self.priority));
        Ok(Arc::clone(&self.writer.insert((index, writer)).1))
    }

    async fn close_writer(&mut self) -> Result<()> {
        self.finish_changes().await?;
        if let Some((_, writer)) = self.writer.take() {
            writer.close().await?;
        }
        Ok(())
    }

    async fn finish_changes(&mut self) -> Result<()> {
        while let Some(ended) = self.changes.join_next().await {
            ended?.map_err(explain)?;
        }
        Ok(())
    }
}

async fn apply(writer: &VolumeWriter, change: Change) -> Result<(), Fault> {
    match change {
        Change::Write(offset, data) => writer.write(offset, data).await,
        // The primary knows the standby's size only in eighths.
        Change::Discard(range) => match within(range, writer.geometry().size) {
            Some(range) => writer.discard(range).await,
            None => Ok(()),
        },
    }
}

fn within(range: ByteRange, size: u64) -> Option<ByteRange> {
    let length = range.length().min(size.saturating_sub(range.offset()));
    ByteRange::new(range.offset(), length).filter(|_| length > 0)
}

fn explain(fault: Fault) -> Error {
    match fault {
        Fault::NoSpace => Error::msg(
            "the standby waits for space, because its pool or tenant is nearly full: add disks \
                 there, or raise its tenant's limit",
        ),
        fault => Error::new(fault).context("can not write the standby"),
    }
}

/// Reads the standby's point, one volume at a time.
#[derive(Default)]
pub(super) struct PointReader {
    volumes: Vec<pb::MirrorVolume>,
    open: Option<(u32, SnapshotReader)>,
}

impl PointReader {
    /// From now on, reads the point that these volumes name.
    pub(super) async fn turn_to(&mut self, volumes: Vec<pb::MirrorVolume>) {
        self.close().await;
        self.volumes = volumes;
    }

    pub(super) async fn close(&mut self) {
        if let Some((_, reader)) = self.open.take() {
            reader.close().await;
        }
    }

    /// A byte for each chunk, with a bit for each eighth that has data; in parts that fit a
    /// message.
    pub(super) async fn filled(
        &mut self,
        services: &Services,
        volume: u32,
    ) -> Result<Vec<Vec<u8>>> {
        let mut all = Vec::new();
        for chunk in self.reader(services, volume).await?.changes(None).await? {
            all.resize(chunk.index.get() as usize, 0);
            all.push(chunk.filled);
        }
        Ok(all.chunks(BATCH_BYTES as usize).map(<[u8]>::to_vec).collect())
    }

    /// Beyond the point's size there are zeros.
    pub(super) async fn hashes(
        &mut self,
        services: &Services,
        asked: pb::HashRequest,
    ) -> Result<Vec<u8>> {
        let pb::HashRequest { volume, offset, length } = asked;
        ensure!(u64::from(length) <= BATCH_BYTES, "too many hashes are asked for: length={length}");
        let reader = self.reader(services, volume).await?;

        let range = ByteRange::new(offset, length.into());
        let mut data = match range.and_then(|range| within(range, reader.geometry().size)) {
            Some(range) => Vec::from(reader.read(range).await.context("can not read the point")?),
            None => Vec::new(),
        };
        data.resize(length as usize, 0);
        Ok(blocks::hashes(&data))
    }

    async fn reader(&mut self, services: &Services, index: u32) -> Result<SnapshotReader> {
        if let Some((_, reader)) = self.open.as_ref().filter(|(open, _)| *open == index) {
            return Ok(reader.clone());
        }
        self.close().await;

        let volume = self.volumes.get(index as usize).context(NO_SUCH_VOLUME)?;
        let (id, era) = (VolumeId::new(volume.id), Era::new(volume.point_era));
        let (reader, _) = services.shared.client.open_stored_snapshot(id, era).await?;
        Ok(self.open.insert((index, reader)).1.clone())
    }
}
