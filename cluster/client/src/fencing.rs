//! Fences older sessions of a volume, and checks whether this one was fenced. Once every
//! copyset of the volume has logged an epoch, a gateway with an older session is refused
//! everywhere, even if it can not reach the metadata server (`one_writer`).
//!
//! Called by the gateway's cluster engine, through `volume_client`, before a session is served or
//! in the background. There is no special command for this: a copyset that is asked for the status
//! of a chunk logs the epoch of the call before it answers (`fence_before_serve`). Must never know:
//! which sessions need it.

use crate::layer::is_layered;
use crate::mds_types::OpenedSession;
use crate::span::Span;
use crate::transport::Network;
use crate::volume::{ChunkView, Session};
use futures_util::stream::{FuturesUnordered, StreamExt};
use spline_types::limits::SEGMENT_CHUNKS;
use spline_types::lock::Mutex;
use spline_types::{
    ChunkId, ChunkIndex, ChunkOp, ChunkRange, CopysetId, Epoch, Fault, Invalid, SegmentIndex,
    Unavailable, VolumeId,
};
use std::collections::{HashMap, HashSet, VecDeque};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// Copysets that log a session's epoch at the same time before it is served. Each writes a log
/// entry, and those of one disk share its syncs.
pub(crate) const PARALLEL: usize = 64;
/// After this time without an answer a copyset is put back and asked again later, so that the next
/// can be asked. Long enough to give up on a hanging leader.
pub(crate) const COPYSET_LIMIT: Duration = Duration::from_secs(2);
/// Most volumes whose unfinished openings are remembered. If there are more, all are forgotten and
/// start again.
const UNFINISHED_MAX: usize = 1024;
/// As [`PARALLEL`], while the session is served. Fewer, because guests' requests wait for those log
/// entries.
const PARALLEL_BESIDE: usize = 8;
/// Sessions that fence older ones in the background at the same time. After an upgrade all
/// sessions of a host need to.
const BACKGROUND_SESSIONS_MAX: usize = 4;
/// Pause before such a session asks copysets again that did not answer.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Most copysets that a line of the log names.
const NAMED_MAX: usize = 8;
/// Time without an answer before a proof asks one more copyset.
const PROOF_PATIENCE: Duration = Duration::from_millis(500);
/// Length of the range whose status is requested: as short as possible.
const ASKED_BYTES: u32 = 512;

/// A copyset, and one of its chunks that belongs to the volume.
pub(crate) type FenceTarget = (CopysetId, ChunkId);

/// All copysets with chunks of one volume, as far as its session knows them.
#[derive(Debug)]
pub(crate) struct FenceTargets {
    volume: VolumeId,
    chunks: Mutex<HashMap<CopysetId, ChunkIndex>>,
}

impl FenceTargets {
    pub(crate) fn new(opened: &OpenedSession) -> Self {
        let targets = Self { volume: opened.volume, chunks: Mutex::default() };
        opened.segments.iter().for_each(|(segment, copysets)| targets.add(*segment, copysets));
        targets
    }

    /// Adds the copysets of an allocated segment.
    pub(crate) fn add(&self, segment: SegmentIndex, copysets: &[CopysetId]) {
        let mut chunks = self.chunks.lock();
        for (copyset, index) in
            repeating_prefix(copysets).iter().zip(segment.get() * SEGMENT_CHUNKS..)
        {
            chunks.entry(*copyset).or_insert(ChunkIndex::new(index));
        }
    }

    pub(crate) fn has(&self, copyset: CopysetId) -> bool {
        self.chunks.lock().contains_key(&copyset)
    }

    /// Returns at most `limit` copysets.
    pub(crate) fn known(&self, limit: usize) -> Vec<FenceTarget> {
        let target = |(copyset, index): (&CopysetId, &ChunkIndex)| {
            (*copyset, ChunkId { volume: self.volume, index: *index })
        };
        self.chunks.lock().iter().take(limit).map(target).collect()
    }
}

/// The start of a segment's copysets that the rest only repeats. It spares a large volume millions
/// of look-ups.
pub(crate) fn repeating_prefix(copysets: &[CopysetId]) -> &[CopysetId] {
    let period = (1..copysets.len()).find(|period| copysets.starts_with(&copysets[*period..]));
    &copysets[..period.unwrap_or(copysets.len())]
}

/// The progress of openings that were given up, so that the next attempt continues there.
#[derive(Debug, Default)]
pub(crate) struct UnfinishedFencing(Mutex<HashMap<VolumeId, (Epoch, HashSet<CopysetId>)>>);

impl UnfinishedFencing {
    /// Returns the copysets that need not log a session's epoch, because they have logged that of
    /// the previous one. This holds only if the previous session was this client's and was never
    /// served: then they refuse every older session, and there is none in between.
    pub(crate) fn take(&self, volume: VolumeId, epoch: Epoch) -> HashSet<CopysetId> {
        let before = self.0.lock().remove(&volume);
        before
            .filter(|(known, _)| known.get() + 1 == epoch.get())
            .map(|(_, told)| told)
            .unwrap_or_default()
    }

    pub(crate) fn put(&self, volume: VolumeId, epoch: Epoch, told: HashSet<CopysetId>) {
        let mut all = self.0.lock();
        if all.len() >= UNFINISHED_MAX {
            all.clear();
        }
        all.insert(volume, (epoch, told));
    }
}

/// Limits how many sessions fence older ones in the background.
#[derive(Debug)]
pub(crate) struct FencingPermits(Semaphore);

impl Default for FencingPermits {
    fn default() -> Self {
        Self(Semaphore::new(BACKGROUND_SESSIONS_MAX))
    }
}

/// Why older sessions may still write to a volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NotFenced {
    /// This session is an older one itself: another gateway has opened the volume meanwhile.
    Lost,
    /// These copysets have not answered in time. Sorted.
    Silent(Vec<CopysetId>),
}

impl<N: Network> Session<N> {
    /// Makes copysets log the epoch, `parallel` at a time. Those that have are removed from
    /// `waiting`. Returns when all have, or when the time is over. If some refuse instead of not
    /// answering, returns the last fault.
    ///
    /// # Errors
    /// `Fenced` if there is a newer session.
    pub(crate) async fn fence_off(
        &self,
        waiting: &mut VecDeque<FenceTarget>,
        parallel: usize,
        until: Instant,
    ) -> Result<Option<Fault>, Fault> {
        let mut asked = FuturesUnordered::new();
        let mut refusing = Vec::new();
        let mut last = None;
        loop {
            while asked.len() < parallel
                && Instant::now() < until
                && let Some(target) = waiting.pop_front()
            {
                let give_up_at = until.min(Instant::now() + COPYSET_LIMIT);
                asked.push(async move { (target, self.ask(target, Some(give_up_at)).await) });
            }
            let Some((target, answer)) = asked.next().await else { break };
            match answer {
                Ok(()) => {}
                Err(Fault::Fenced) => return Err(Fault::Fenced),
                Err(Fault::Unavailable(_)) => waiting.push_back(target),
                Err(fault) => {
                    refusing.push(target);
                    last = Some(fault);
                }
            }
        }
        waiting.extend(refusing);
        Ok(last)
    }

    /// As [`Session::fence_off`], until all copysets have logged the epoch. Those that do not
    /// answer delay neither the others nor other sessions for long.
    ///
    /// # Errors
    /// `Fenced` if there is a newer session, or if this one has ended.
    pub(crate) async fn fence_off_all(
        &self,
        targets: Vec<FenceTarget>,
        fencing_permits: &FencingPermits,
    ) -> Result<(), Fault> {
        let mut waiting = VecDeque::from(targets);
        let mut said = false;
        loop {
            let before = waiting.len();
            let fault = {
                // The semaphore is never closed.
                let _permit = fencing_permits.0.acquire().await.map_err(|_| Fault::Internal)?;
                self.fence_off(&mut waiting, PARALLEL_BESIDE, Instant::now() + COPYSET_LIMIT)
                    .await?
            };
            self.metrics.fenced_copysets.inc_by((before - waiting.len()) as u64);
            let Some((_, chunk)) = waiting.front() else { return Ok(()) };
            if !std::mem::replace(&mut said, true) {
                let named: Vec<_> = waiting
                    .iter()
                    .take(NAMED_MAX)
                    .map(|(copyset, _)| copyset.to_string())
                    .collect();
                let fault = fault.map(tracing::field::display);
                tracing::warn!(
                    volume = %chunk.volume,
                    silent = waiting.len(),
                    copysets = named.join(","),
                    fault,
                    "copysets have not logged the new session yet, and a gateway that is cut off \
                     may still write to them; start their chunkservers"
                );
            }
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }

    /// Asks one copyset after the other whether there is a newer session. The first answer counts.
    pub(crate) async fn prove(&self, targets: Vec<FenceTarget>) -> Result<(), Fault> {
        let mut targets = targets.into_iter();
        let mut asked = FuturesUnordered::new();
        let mut last = Fault::Unavailable(Unavailable::Unreachable);
        loop {
            let next = targets.next();
            let more = next.is_some();
            asked.extend(next.map(|target| self.ask(target, self.give_up_at(Instant::now()))));
            tokio::select! {
                answer = asked.next() => match answer {
                    Some(answer @ (Ok(()) | Err(Fault::Fenced))) => return answer,
                    Some(Err(fault)) => last = fault,
                    None => return Err(last),
                },
                () = tokio::time::sleep(PROOF_PATIENCE), if more => {}
            }
        }
    }

    /// Makes one copyset log the epoch, unless it has.
    async fn ask(
        &self,
        (copyset, chunk): FenceTarget,
        give_up_at: Option<Instant>,
    ) -> Result<(), Fault> {
        let range = ChunkRange::new(0, ASKED_BYTES).ok_or(Fault::Internal)?;
        let span = Span { copyset, chunk, op: ChunkOp::Status, range };
        let aim = ChunkView::Session { layered: is_layered(&self.layers, chunk.index) };
        match self.call(span, aim, Vec::new(), give_up_at).await {
            // Damage is only found after the epoch was logged.
            Ok(_) | Err(Fault::Corrupt | Fault::Invalid(Invalid::Uncovered)) => Ok(()),
            Err(fault) => Err(fault),
        }
    }
}

#[cfg(test)]
mod tests;
