//! The primary's end of a round or a verification: reads a snapshot of each volume, and sends the
//! blocks that the standby lacks, in ascending order.

use super::connection::{Connection, out_of_turn};
use super::plan::{self, Batch, Treatment};
use super::site::Site;
use super::{BEAT, Services, blocks};
use crate::{metrics, spawn};
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use spline_client::SnapshotReader;
use spline_rpc::mds as pb;
use spline_rpc::mds::site_message::Kind;
use spline_types::limits::{CHUNK_BYTES, DIFF_CHUNKS, VOLUME_BYTES_MAX};
use spline_types::{ByteRange, ChunkChanges, ChunkIndex, Era, VolumeId};
use std::collections::VecDeque;
use std::convert::Infallible;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

/// Batches that are read, and whose hashes are asked for, before the first of them is sent.
const BATCHES_AHEAD: usize = 16;
/// The answers to all of them must have room, or both ends would wait for the other to read.
pub(super) const UNREAD_MAX: usize = BATCHES_AHEAD + 1;
/// Reads of one batch at a time.
const READS_AT_ONCE: usize = 4;
/// After an attempt has run for this long, the problem of the previous one counts as solved.
const SOLVED_AFTER: Duration = Duration::from_secs(15);
/// Time between the reports that the line takes data. On a slow line a batch takes minutes, and a
/// primary that is nearly full gives up a round after 30 s without a report.
const LINE_REPORT_EVERY: Duration = Duration::from_secs(5);
const WAITS: &str = "it waits for its turn behind other mirrors to this site";
/// The most chunks of a volume.
const CHUNKS_MAX: usize = (VOLUME_BYTES_MAX / CHUNK_BYTES as u64) as usize;

/// How the ranges of a volume are found that may differ at the standby.
enum Base {
    /// By a diff from this snapshot.
    Snapshot(Era),
    /// In these eighths.
    Eighths(Vec<ChunkChanges>),
}

/// Why blocks are compared.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// To send the round with this id.
    Round(u64),
    /// To count those that differ from the point with this id.
    Verification(u64),
}

pub(super) struct Sender<'a> {
    services: &'a Services,
    site: &'a Site,
    mirror: &'a pb::MirrorRef,
    connection: &'a mut Connection,
    volumes: Vec<pb::MirrorVolume>,
    purpose: Purpose,
    /// All before it has been sent.
    position: pb::MirrorPosition,
    /// Of what has been listed so far.
    unsent_bytes: Arc<AtomicU64>,
    differing_bytes: u64,
    reported: Instant,
    begun: Instant,
}

impl<'a> Sender<'a> {
    pub(super) fn new(
        services: &'a Services,
        site: &'a Site,
        mirror: &'a pb::MirrorRef,
        connection: &'a mut Connection,
        reply: pb::MeetReply,
    ) -> Self {
        Self {
            services,
            site,
            mirror,
            connection,
            purpose: Purpose::Verification(reply.own.map_or(0, |own| own.point)),
            volumes: reply.volumes,
            position: pb::MirrorPosition::default(),
            unsent_bytes: Arc::default(),
            differing_bytes: 0,
            reported: Instant::now(),
            begun: Instant::now(),
        }
    }

    /// Returns when the round is the standby's point.
    pub(super) async fn send_round(mut self, round: pb::MirrorRound) -> Result<()> {
        self.purpose = Purpose::Round(round.id);
        let (services, mirror) = (self.services, self.mirror);
        let (progress, unsent) = (self.connection.progress(), Arc::clone(&self.unsent_bytes));
        let report = || {
            let (mirror, unsent_bytes) =
                (Some(mirror.clone()), Some(unsent.load(Ordering::Relaxed)));
            services.mds.meet(pb::MeetRequest { mirror, unsent_bytes, ..Default::default() })
        };

        let outcome = tokio::select! {
            outcome = self.try_round(round) => outcome,
            never = keep_reporting(&progress, report) => match never {},
        };
        self.count("send", outcome)
    }

    async fn try_round(&mut self, mut round: pb::MirrorRound) -> Result<()> {
        let (has_base, asked) = (round.has_base, Instant::now());
        let Site { sending, copying, .. } = self.site;
        let _permit = self.await_permit(if has_base { sending } else { copying }).await?;
        round.age_ms = round.age_ms.saturating_add(asked.elapsed().as_millis() as u64);
        let Kind::Resume(position) = self.connection.ask(Kind::Begin(round)).await? else {
            return Err(out_of_turn());
        };
        self.position = position;
        self.walk(has_base).await?;

        // A salvage meanwhile may have let it read wrong data.
        self.report().await?;
        let answer = self.connection.ask(Kind::Commit(pb::MirrorDone {})).await?;
        matches!(answer, Kind::Commit(_)).then_some(()).ok_or_else(out_of_turn)
    }

    /// Compares all of the point with the standby's, and tells the metadata server the result.
    pub(super) async fn verify(mut self) -> Result<()> {
        let outcome = self.try_verification().await;
        if outcome.is_err() {
            // Another attempt would begin anew, and the rounds would wait for ever.
            let failed =
                pb::VerifiedRequest { mirror: Some(self.mirror.clone()), ..Default::default() };
            _ = self.services.mds.ensure(pb::mirror_work::Verified, failed).await;
        }
        self.count("verify", outcome)
    }

    async fn try_verification(&mut self) -> Result<()> {
        let _permit = self.await_permit(&self.site.copying).await?;
        self.walk(false).await?;

        let (Purpose::Verification(point) | Purpose::Round(point)) = self.purpose;
        let (mirror, differing_bytes) = (Some(self.mirror.clone()), self.differing_bytes);
        let verified = pb::VerifiedRequest { mirror, point, differing_bytes };
        self.services.mds.ensure(pb::mirror_work::Verified, verified).await.map(drop)
    }

    /// Waits for its turn, for as long as the work is wanted.
    async fn await_permit(&self, permits: &'a Semaphore) -> Result<SemaphorePermit<'a>> {
        let mut permit = pin!(permits.acquire());
        loop {
            if let Ok(permit) = timeout(BEAT, &mut permit).await {
                return Ok(permit?);
            }
            let problem = (self.begun.elapsed() >= SOLVED_AFTER).then(|| WAITS.to_owned());
            self.ensure_wanted(problem).await?;
        }
    }

    fn count(&self, kind: &'static str, outcome: Result<()>) -> Result<()> {
        let word = if outcome.is_ok() { "done" } else { "failed" };
        metrics::count(&self.services.shared.metrics.mirror_rounds, kind, word);
        outcome
    }

    /// Goes through the volumes from the position on. Gives up when the connection ends, also while
    /// this cluster does not answer.
    async fn walk(&mut self, has_base: bool) -> Result<()> {
        let (mut readers, mut end) = (Vec::new(), self.connection.end());
        let outcome = tokio::select! {
            outcome = self.walk_with(has_base, &mut readers) => outcome,
            error = end.wait() => Err(error),
        };
        for reader in readers {
            reader.close().await;
        }
        outcome
    }

    async fn walk_with(&mut self, has_base: bool, readers: &mut Vec<SnapshotReader>) -> Result<()> {
        let first = self.position;
        let mut bases = Vec::new();
        for volume in self.volumes.iter().skip(first.volume as usize) {
            let is_round = matches!(self.purpose, Purpose::Round(_));
            let era = Era::new(if is_round { volume.pending_era } else { volume.point_era });
            let client = &self.services.shared.client;
            let (reader, _) = client.open_stored_snapshot(VolumeId::new(volume.id), era).await?;
            readers.push(reader.clone());

            let since = has_base.then(|| Era::new(volume.point_era));
            bases.push(match since.filter(|_| volume.point_is_kept) {
                Some(era) => Base::Snapshot(era),
                None => Base::Eighths(reader.changes(since).await?),
            });
        }

        let start_of = |at: usize| if at == 0 { first.offset } else { 0 };
        for (at, (reader, base)) in readers.iter().zip(&bases).enumerate() {
            if let Base::Eighths(ours) = base {
                let steps = plan::of_eighths(ours, &[], reader.geometry().size);
                let all = plan::batches(steps, start_of(at)..u64::MAX);
                self.unsent_bytes.fetch_add(all.map(|it| it.work()).sum(), Ordering::Relaxed);
            }
        }

        for (at, (reader, base)) in readers.iter().zip(bases).enumerate() {
            self.position =
                pb::MirrorPosition { volume: first.volume + at as u32, offset: start_of(at) };
            match base {
                Base::Snapshot(era) => self.send_diff(reader, era).await?,
                Base::Eighths(ours) => self.send_eighths(reader, &ours).await?,
            }
        }
        Ok(())
    }

    async fn send_diff(&mut self, reader: &SnapshotReader, base: Era) -> Result<()> {
        let (part, chunk_bytes) =
            (self.position.offset..reader.geometry().size, CHUNK_BYTES.into());
        let chunks = part.start / chunk_bytes..part.end.div_ceil(chunk_bytes);

        for first in chunks.step_by(DIFF_CHUNKS as usize) {
            let diff = reader.diff(base, ChunkIndex::new(first as u32)).await?;
            let diff = diff.context("the cluster's level has no diffs")?;

            // A chunk that was discarded whole is known only by its eighths.
            let mut emptied = Vec::new();
            for chunk in diff.iter().filter(|chunk| chunk.is_coarse) {
                let start = u64::from(chunk.index.get()) * chunk_bytes;
                let Ok(range) = byte_range(&(start..part.end.min(start + chunk_bytes))) else {
                    continue;
                };
                if reader.status(range).await?.iter().all(|extent| extent.zero) {
                    emptied.push(chunk.index);
                }
            }

            let steps = || {
                let (diff, emptied) = (&diff, &emptied);
                let all = diff.iter().flat_map(move |chunk| {
                    let is_empty = emptied.binary_search(&chunk.index).is_ok();
                    plan::of_diff(chunk).map(move |(treatment, range)| {
                        (if is_empty { Treatment::Discard } else { treatment }, range)
                    })
                });
                Box::new(plan::batches(all, part.clone())) as Batches
            };
            self.unsent_bytes.fetch_add(steps().map(|it| it.work()).sum(), Ordering::Relaxed);
            self.send_batches(reader, steps()).await?;
        }
        Ok(())
    }

    async fn send_eighths(&mut self, reader: &SnapshotReader, ours: &[ChunkChanges]) -> Result<()> {
        let mut theirs = Vec::new();
        self.connection.send(Kind::ListFilled(self.position.volume)).await?;
        loop {
            let Kind::Filled(part) = self.connection.receive().await? else {
                return Err(out_of_turn());
            };
            if part.is_empty() {
                break;
            }
            theirs.extend(part);
            ensure!(theirs.len() <= CHUNKS_MAX, "the other site lists too many chunks");
        }

        let size = reader.geometry().size;
        let steps = plan::of_eighths(ours, &theirs, size);
        let batches: Batches = match self.purpose {
            Purpose::Round(_) => Box::new(plan::batches(steps, self.position.offset..u64::MAX)),
            // Zeros that were written are equal to holes.
            Purpose::Verification(_) => Box::new(plan::batches(
                steps.map(|(_, range)| (Treatment::Compare, range)),
                0..size,
            )),
        };
        self.send_batches(reader, batches).await
    }

    async fn send_batches(&mut self, reader: &SnapshotReader, batches: Batches<'_>) -> Result<()> {
        let mut ahead = VecDeque::new();
        for batch in batches {
            if batch.treatment == Treatment::Compare {
                let (volume, length) = (self.position.volume, batch.bytes() as u32);
                let offset = batch.end() - batch.bytes();
                self.connection
                    .send(Kind::Hash(pb::HashRequest { volume, offset, length }))
                    .await?;
            }
            ahead.push_back((spawn(read(reader.clone(), batch.clone())), batch));

            if ahead.len() == BATCHES_AHEAD
                && let Some((data, batch)) = ahead.pop_front()
            {
                self.send_batch(&batch, data).await?;
            }
        }

        for (data, batch) in ahead {
            self.send_batch(&batch, data).await?;
        }
        Ok(())
    }

    async fn send_batch(
        &mut self,
        batch: &Batch,
        data: AbortOnDropHandle<Result<Vec<Bytes>>>,
    ) -> Result<()> {
        let theirs = match batch.treatment {
            Treatment::Compare => match self.connection.receive().await? {
                Kind::Hashes(hashes) => hashes,
                _ => return Err(out_of_turn()),
            },
            _ => Vec::new(),
        };
        let message = blocks::select(batch, &data.await??, &theirs);

        let changed_bytes = blocks::changed_bytes(&message);
        self.differing_bytes += changed_bytes;
        if changed_bytes > 0 && matches!(self.purpose, Purpose::Round(_)) {
            let message = pb::MirrorBlocks { volume: self.position.volume, ..message };
            self.connection.send(Kind::Blocks(blocks::compress(message))).await?;
        }

        self.position.offset = batch.end();
        let unsent = self.unsent_bytes.load(Ordering::Relaxed).saturating_sub(batch.work());
        self.unsent_bytes.store(unsent, Ordering::Relaxed);
        if self.reported.elapsed() >= BEAT { self.report().await } else { Ok(()) }
    }

    /// Tells both metadata servers how far it is. Fails if the work is not wanted any more.
    async fn report(&mut self) -> Result<()> {
        let solved = (self.begun.elapsed() >= SOLVED_AFTER).then(String::new);
        let side = self.ensure_wanted(solved).await?;

        let position = matches!(self.purpose, Purpose::Round(_)).then_some(self.position);
        self.connection.send(Kind::Mark(pb::MirrorMark { side, position })).await?;
        self.reported = Instant::now();
        Ok(())
    }

    /// Reports to this cluster's metadata server, and returns this side.
    async fn ensure_wanted(&self, problem: Option<String>) -> Result<Option<pb::MirrorSide>> {
        let reply = self.services.mds.meet(pb::MeetRequest {
            mirror: Some(self.mirror.clone()),
            unsent_bytes: Some(self.unsent_bytes.load(Ordering::Relaxed)),
            problem,
            peer: None,
        });
        let pb::MeetReply { own, pending, verifying, .. } = reply.await?;

        let is_wanted = match self.purpose {
            Purpose::Round(id) => pending == id,
            Purpose::Verification(id) => {
                own.as_ref().is_some_and(|own| own.point == id) && verifying
            }
        };
        ensure!(is_wanted, "the round was stopped, because the mirror has changed");
        Ok(own)
    }
}

type Batches<'a> = Box<dyn Iterator<Item = Batch> + Send + 'a>;

/// Reports while the line makes progress. A line or a standby that takes nothing gets no report.
async fn keep_reporting<F: Future>(progress: &Notify, report: impl Fn() -> F) -> Infallible {
    loop {
        sleep(LINE_REPORT_EVERY).await;
        progress.notified().await;
        _ = report().await;
    }
}

fn byte_range(range: &Range<u64>) -> Result<ByteRange> {
    let length = range.end.checked_sub(range.start).filter(|length| *length > 0);
    length.and_then(|length| ByteRange::new(range.start, length)).context("an empty range")
}

async fn read(reader: SnapshotReader, batch: Batch) -> Result<Vec<Bytes>> {
    if batch.treatment == Treatment::Discard {
        return Ok(Vec::new());
    }
    let read = |range| {
        let reader = reader.clone();
        async move { reader.read(byte_range(&range)?).await.context("can not read the snapshot") }
    };
    stream::iter(batch.ranges).map(read).buffered(READS_AT_ONCE).try_collect().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_line_is_reported_only_while_it_takes_data() {
        let (progress, reports) = (Notify::new(), AtomicU64::new(0));
        let report = || std::future::ready(reports.fetch_add(1, Ordering::Relaxed));
        let line = async {
            for _ in 0..6 {
                progress.notify_one();
                sleep(2 * LINE_REPORT_EVERY).await;
            }
            sleep(10 * LINE_REPORT_EVERY).await;
        };

        tokio::select! {
            () = line => {}
            never = keep_reporting(&progress, report) => match never {},
        }
        assert_eq!(reports.load(Ordering::Relaxed), 6);
    }
}
