//! Finds the sessions whose gateways do not report, and lets a mirror cut without them.
//!
//! Such a gateway may only be cut off from the metadata servers, so it keeps its session. Its
//! volume is cut twice instead: the copysets seal one snapshot before the other volumes are cut,
//! and one afterwards. If no copyset has logged a change in between, that is what the volume had at
//! the moment of the cut (`cut_is_a_point`). Whatever the gateway writes later counts in a newer
//! era.
//!
//! The same holds for a file server. What it has not committed is then missing from the point, as
//! after a power cut.
//!
//! Called by `cut`, and for allocations and switchovers. Must never know: rounds, the other site.

use super::cut_coordinator::CutPermit;
use super::diff::RETRY_PAUSE;
use super::{SessionEra, Snapshots};
use futures_util::future::try_join_all;
use spline_metadata::MetaState;
use spline_metadata::command::snapshots::{Part, SnapshotCommand};
use spline_metadata::record::Volume;
use spline_metadata::record::mirrors::Role;
use spline_metadata::record::snapshots::SnapshotId;
use spline_metadata::refusal::Refusal;
use spline_types::limits::{DIFF_CHUNKS, SEGMENT_CHUNKS};
use spline_types::{ChunkId, ChunkIndex, CopysetId, Epoch, Era, Fault, Level, VolumeId};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// How long a gateway gets to report. One that has lost the leader asks again within 2 s.
pub(super) const PROBE_LIMIT: Duration = Duration::from_secs(3);
/// Longest time for sealing and comparing. With [`PROBE_LIMIT`] it is less than the 15 s that
/// workers wait.
pub(super) const COMPARE_LIMIT: Duration = Duration::from_secs(10);
/// Longest wait of an allocation for the era of its session. The gateway then asks again.
const ERA_LIMIT: Duration = Duration::from_secs(2);
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// From this level on, copysets tell the position of a volume's last change.
const CHANGE_POSITIONS: Level = Level::READ_POSITIONS;

/// A snapshot that its copysets have sealed without its gateway.
pub(super) struct SealedPart {
    part: Part,
    /// The index of the volume's last change in the log of each copyset, just after the seal.
    last_changes: BTreeMap<CopysetId, u64>,
}

/// The newest session of each mirrored volume that has reported, with its era.
pub(super) type ReachedEras = BTreeMap<VolumeId, (Epoch, Era)>;

impl Snapshots {
    /// Asks sessions to report, and returns those that have not by `until`. No guest is held. One
    /// that is closed meanwhile is not waited for.
    pub(super) async fn find_silent(
        &self,
        permit: &CutPermit<'_>,
        parts: &[Part],
        until: Instant,
    ) -> Vec<Part> {
        let mut listener = self.coordinator.listen(parts.iter().map(|it| it.id.volume).collect());
        parts.iter().for_each(|part| permit.probe(part.id.volume, part.epoch));

        let mut silent = parts.to_vec();
        loop {
            self.context.meta_log.peek(|state| {
                silent.retain(|part| is_open(state, part) && !permit.has_reported(part.id.volume));
            });
            if silent.is_empty() || Instant::now() >= until {
                return silent;
            }
            listener.next(Instant::now() + LOOK_EVERY).await;
        }
    }

    /// Whether the lease of a session has run out.
    pub(super) fn has_expired(&self, part: &Part) -> bool {
        let now = Instant::now().into_std();
        self.context.leases().left(part.id.volume, part.epoch, now).is_zero()
    }

    /// Takes these sessions, unless one of them reports. Returns whether it has.
    ///
    /// # Errors
    /// `Conflict` if a volume was opened meanwhile.
    pub(crate) async fn take_if_silent(&self, volumes: &[Volume]) -> Result<bool, Refusal> {
        let parts = Vec::from_iter(volumes.iter().map(|volume| Part {
            id: SnapshotId { volume: volume.id, era: volume.lineage.era },
            epoch: volume.epoch,
            name: None,
        }));
        let ids = volumes.iter().map(|volume| volume.id).collect();
        let Some(permit) = self.coordinator.take(ids, Instant::now() + PROBE_LIMIT).await else {
            return Ok(false);
        };

        let silent = self.find_silent(&permit, &parts, Instant::now() + PROBE_LIMIT).await;
        if silent.len() < parts.len() || !parts.iter().all(|part| self.has_expired(part)) {
            return Ok(false);
        }
        self.take_sessions(&silent).await.map(|()| true)
    }

    pub(super) async fn take_sessions(&self, parts: &[Part]) -> Result<(), Refusal> {
        for Part { id, epoch, .. } in parts {
            self.log(SnapshotCommand::TakeSession(id.volume, *epoch)).await?;
            self.context.leases().forget(id.volume, *epoch);
            tracing::warn!(
                volume = %id.volume,
                %epoch,
                "session is taken from its silent gateway, for an operator's command"
            );
        }
        Ok(())
    }

    /// Seals snapshots that are being cut, in all copysets.
    pub(super) async fn seal(
        &self,
        parts: &[Part],
        until: Instant,
    ) -> Result<Vec<SealedPart>, Refusal> {
        let mut sealed = Vec::new();
        for part in parts {
            let id = part.id;
            let mut starts = self.context.meta_log.peek(|state| diff_starts(state, id.volume));
            let mut last_changes = BTreeMap::new();
            if self.context.meta_log.peek(|state| state.level() >= CHANGE_POSITIONS) {
                last_changes = self.last_changes(id, starts.into_keys().collect(), until).await?;
            } else {
                starts.values_mut().for_each(|all| all.truncate(1));
                self.is_equal(id, id.era, &starts, until).await?;
            }
            sealed.push(SealedPart { part: part.clone(), last_changes });
        }
        Ok(sealed)
    }

    /// Seals the snapshots that follow these, and checks that nothing has changed in between. The
    /// diff misses a write that was discarded again, and the positions miss a change between the
    /// first seal and its answer, so both are compared.
    pub(super) async fn ensure_unwritten(
        &self,
        sealed: &[SealedPart],
        until: Instant,
    ) -> Result<(), Refusal> {
        for SealedPart { part, last_changes: before } in sealed {
            let starts = self.context.meta_log.peek(|state| diff_starts(state, part.id.volume));
            let is_equal = self.is_equal(part.id, part.next_era(), &starts, until).await?;
            let next = SnapshotId { era: part.next_era(), ..part.id };
            let after = self.last_changes(next, before.keys().copied().collect(), until).await?;

            // Another replica may answer with an older index than the first one did.
            let has_changed =
                after.iter().any(|(copyset, index)| Some(index) > before.get(copyset));
            if !is_equal || has_changed {
                return Err(Refusal::in_use(format!(
                    "a gateway does not reach the metadata servers, but its guest still writes; \
                     repair that connection, or stop the guest: name={}",
                    self.context.meta_log.peek(|state| state.title(part.id))
                )));
            }
        }
        Ok(())
    }

    async fn last_changes(
        &self,
        id: SnapshotId,
        copysets: Vec<CopysetId>,
        until: Instant,
    ) -> Result<BTreeMap<CopysetId, u64>, Refusal> {
        let mut questions = Vec::new();
        for copyset in &copysets {
            questions.push(self.last_change_in(*copyset, id));
        }
        let indexes = self.await_answers(id, questions, until).await?;
        Ok(copysets.into_iter().zip(indexes).collect())
    }

    async fn last_change_in(&self, copyset: CopysetId, id: SnapshotId) -> Result<u64, Fault> {
        loop {
            match self.last_change(copyset, id).await {
                Err(Fault::Unavailable(_)) => sleep(RETRY_PAUSE).await,
                answer => return answer,
            }
        }
    }

    async fn is_equal(
        &self,
        older: SnapshotId,
        newer: Era,
        starts: &BTreeMap<CopysetId, Vec<ChunkIndex>>,
        until: Instant,
    ) -> Result<bool, Refusal> {
        let mut questions = Vec::new();
        for (copyset, starts) in starts {
            questions.push(self.is_equal_in(*copyset, older, newer, starts));
        }
        Ok(!self.await_answers(older, questions, until).await?.contains(&false))
    }

    async fn await_answers<T>(
        &self,
        id: SnapshotId,
        questions: Vec<impl Future<Output = Result<T, Fault>>>,
        until: Instant,
    ) -> Result<Vec<T>, Refusal> {
        let why = match timeout_at(until, try_join_all(questions)).await {
            Ok(Ok(answers)) => return Ok(answers),
            Ok(Err(fault)) => fault.to_string(),
            Err(_) => "no answer in time".to_owned(),
        };
        Err(Refusal::unavailable(format!(
            "a gateway does not answer, and the copysets do not tell whether its guest still \
             writes ({why}); see spline cluster status, and whether the metadata servers may \
             connect to chunkservers: name={}",
            self.context.meta_log.peek(|state| state.title(id))
        )))
    }

    async fn is_equal_in(
        &self,
        copyset: CopysetId,
        older: SnapshotId,
        newer: Era,
        mut starts: &[ChunkIndex],
    ) -> Result<bool, Fault> {
        while let [index, rest @ ..] = starts {
            let first = ChunkId { volume: older.volume, index: *index };
            match self.compare_chunks(copyset, first, older.era, newer).await {
                Ok(changed) if changed.is_empty() => starts = rest,
                Ok(_) => return Ok(false),
                Err(Fault::Unavailable(_)) => sleep(RETRY_PAUSE).await,
                Err(fault) => return Err(fault),
            }
        }
        Ok(true)
    }

    /// Keeps the eras that the sessions of mirrored volumes report.
    pub(super) fn note_eras(&self, sessions: &[SessionEra]) {
        self.context.meta_log.peek(|state| {
            let mut reached = self.reached.lock();
            for told in sessions {
                let is_newest = state.volume(told.volume).is_some_and(|it| it.epoch == told.epoch);
                if is_newest && state.mirrors().of_volume(told.volume).is_some() {
                    let newest = reached.entry(told.volume).or_default();
                    *newest = (told.epoch, told.era).max(*newest);
                }
            }
        });
    }

    /// Lets a session learn of a new segment only once it writes in the volume's era. The segment's
    /// copysets may not have sealed what a mirror has cut without that session.
    ///
    /// A file server commits before it changes its era, and may need the segment for that. So it
    /// may be one era behind: a cut without it takes two. If it stays further behind, it must open
    /// the volume again.
    ///
    /// # Errors
    /// `Unavailable`; `Fenced` for such a file server.
    pub(crate) async fn await_era(&self, id: VolumeId, epoch: Epoch) -> Result<(), Refusal> {
        let check = |state: &MetaState| {
            let is_cut = state.mirrors().of_volume(id).is_some_and(|it| it.role != Role::Standby);
            let is_meant = |it: &&Volume| is_cut && it.epoch == epoch && !state.is_recovering();
            let Some(volume) = state.volume(id).filter(is_meant) else { return Ok(()) };

            let reached = self.reached.lock().get(&id).copied();
            let told = reached.and_then(|(of, era)| (of == epoch).then_some(era));
            let tolerated =
                if volume.is_file_system() { told.unwrap_or(Era::FIRST).next() } else { told };
            if tolerated >= Some(volume.lineage.era) {
                Ok(())
            } else if volume.is_file_system() && told.is_some() {
                Err(Refusal::fenced(format!(
                    "the file server has missed a cut of a mirror, and must open the file system \
                     again: id={id}"
                )))
            } else {
                Err(Refusal::unavailable(format!(
                    "the session has yet to hear of the last cut of a mirror, try again: id={id}"
                )))
            }
        };

        let until = Instant::now() + ERA_LIMIT;
        loop {
            let checked = self.context.meta_log.peek(check);
            if checked.is_ok() || Instant::now() >= until {
                return checked;
            }
            sleep(LOOK_EVERY).await;
        }
    }
}

/// Whether the session of a part still exists.
pub(super) fn is_open(state: &MetaState, part: &Part) -> bool {
    state.volume(part.id.volume).is_some_and(|it| it.epoch == part.epoch && it.session.is_some())
}

/// For each copyset of a volume, where the diffs begin that cover all its chunks there.
fn diff_starts(state: &MetaState, volume: VolumeId) -> BTreeMap<CopysetId, Vec<ChunkIndex>> {
    let mut starts = BTreeMap::<_, Vec<_>>::new();
    for (index, segment) in state.segments(volume) {
        let start = ChunkIndex::new(index.get() * SEGMENT_CHUNKS / DIFF_CHUNKS * DIFF_CHUNKS);
        for copyset in segment.turns() {
            let own = starts.entry(*copyset).or_default();
            if own.last() != Some(&start) {
                own.push(start);
            }
        }
    }
    starts
}
