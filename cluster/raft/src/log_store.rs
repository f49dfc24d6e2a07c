//! One group's log in the shared WAL.
//!
//! openraft appends, truncates, purges and reads entries and saves votes here, through
//! `direct_log`; the state machine's adapter calls `wait_durable`. Knows the WAL and the encoding
//! of entries. Must never know what a command means.
//!
//! `log_before_chunk`: openraft passes a committed entry to `apply` as soon as the entry is
//! *submitted* here. With `wait_durable` the adapter holds it back until this replica's own log has
//! it on disk too, or with `hold_until_durable` its effects on files. `bounded`: every read is
//! limited in bytes.

use spline_types::lock::Mutex;
use std::collections::VecDeque;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use futures_util::{Stream, TryStreamExt, stream};
use openraft::EntryPayload;
use spline_types::{ClusterLevel, Level};
use tokio::sync::Notify;

use crate::audit;
use crate::codec;
use crate::openraft_types::{Entry, LogId, Vote};
use crate::proposal_quota::{EntryCommand, EntryKind, Permit};
use crate::vocabulary::{GroupId, Hold, LogPosition};
use crate::wal::{AdmissionPermit, GroupLog, Recipient, Wal, WalDone, WalEntry};
use spline_process::clock::Moment;

/// Most bytes of one append message, and of one step of apply. A single larger entry goes alone.
pub(crate) const READ_BYTES_MAX: u64 = 1 << 20;
/// Entries from this size on may have data outside of the log, which stays as it is until they are
/// purged. The user then needs a copy to change it.
const LARGE_BYTES: usize = 64 << 10;
/// How long after the last large entry the log lets go of it. While large entries keep coming, the
/// usual checkpoints are enough.
const LARGE_REST: Duration = Duration::from_secs(2);
/// A new leader commits its predecessor's entries within this time, if another follower has them.
const COMMIT_WAIT: Duration = Duration::from_secs(1);
/// A follower that waits for a damaged entry is left alone for so long: enough for an election.
const APPLY_WAIT: Duration = Duration::from_secs(5);
const APPLY_LOOK_EVERY: Duration = Duration::from_millis(50);
/// Distance in bytes between two marks of the log's length. A purge that keeps a tail is exact to
/// this distance.
const MARK_BYTES: u64 = 256 << 10;

/// A group's log. Clones share it; readers are clones.
#[derive(Clone)]
pub(crate) struct LogStore {
    group: GroupId,
    wal: Wal,
    level: ClusterLevel,
    tail: Arc<Tail>,
}

/// The state that the WAL's callbacks change. It holds no handle of the WAL: if the last handle
/// were dropped on the WAL's own thread, nothing could wait for that thread to end.
struct Tail {
    state: Mutex<State>,
    durable: Notify,
    /// Entries before this one need not be in memory.
    uncached: AtomicU64,
}

#[derive(Default)]
struct State {
    vote: Option<Vote>,
    purged: Option<LogId>,
    last: Option<LogId>,
    /// The last entry that a crash would leave.
    durable: Option<LogId>,
    /// Batches whose sync the WAL has not reported yet: first index and sequence number.
    unsynced: VecDeque<(u64, u64)>,
    next_batch: u64,
    /// Holds of entries that were applied early, each with the batch that it waits for.
    holds: Vec<(u64, Hold)>,
    /// Callers of [`LogStore::when_synced`], each with the batch that it waits for.
    waiters: Vec<(u64, WalDone)>,
    failed: bool,
    /// An entry was read back, and is not what was written.
    is_damaged: bool,
    /// An entry up to this one could not be read for a follower. They are all applied.
    unreadable: Option<u64>,
    unsendable: Option<Unsendable>,
    /// Bytes found at the start plus bytes appended since. `marks` has this count at some indexes.
    appended: u64,
    marks: VecDeque<(u64, u64)>,
    checkpointed: u64,
    /// The last entry that a checkpoint of this run covers, or the one found at the start.
    checkpoint: Option<u64>,
    /// The last entry whose commands the state machine has applied since the start.
    applied: Option<LogPosition>,
    /// The last large entry, and when it was appended or found at the start.
    large: Option<(u64, Moment)>,
    /// When the first entry of the last leader was appended, if that was since the start.
    leader_since: Option<Moment>,
}

/// A follower waits for a damaged entry that is not applied.
struct Unsendable {
    /// The last entry that was applied then.
    applied: Option<u64>,
    since: Moment,
}

impl Tail {
    fn synced(&self, batch: u64, last: LogId, outcome: &io::Result<()>) {
        let mut state = self.state.lock();
        if outcome.is_ok() {
            // A truncation may have overtaken the batch.
            state.durable = state.durable.max(state.last.min(Some(last)));
        }
        state.failed |= outcome.is_err();
        while state.unsynced.front().is_some_and(|(_, sequence)| *sequence <= batch) {
            state.unsynced.pop_front();
        }
        match outcome {
            Ok(()) => state.holds.retain(|(sequence, _)| *sequence > batch),
            // What they keep in memory must never be written. Earlier batches get an outcome of
            // their own.
            Err(_) => state
                .holds
                .extract_if(.., |(sequence, _)| *sequence >= batch)
                .for_each(std::mem::forget),
        }
        let waiters =
            Vec::from_iter(state.waiters.extract_if(.., |(awaited, _)| *awaited <= batch));
        let health = |failed| if failed { Err(log_failed()) } else { Ok(()) };
        let failed = state.failed;
        drop(state);

        waiters.into_iter().for_each(|(_, done)| done.complete(health(failed)));
        self.durable.notify_waiters();
    }
}

impl LogStore {
    /// Opens the group's log as recovery found it.
    pub(crate) fn open(wal: Wal, group: GroupId, level: ClusterLevel) -> io::Result<LogStore> {
        let found = wal.group(group).unwrap_or_default();
        let state = recover(&wal, group, &found)?;
        let tail = Arc::new(Tail {
            state: Mutex::new(state),
            durable: Notify::new(),
            uncached: AtomicU64::new(0),
        });
        Ok(LogStore { group, wal, level, tail })
    }

    /// Waits until every entry up to `index` that was handed to the WAL is synced.
    pub(crate) async fn wait_durable(&self, index: u64) -> io::Result<()> {
        loop {
            let mut notified = std::pin::pin!(self.tail.durable.notified());
            notified.as_mut().enable();
            {
                let state = self.state();
                if state.failed {
                    return Err(log_failed());
                }
                if state.unsynced.front().is_none_or(|(first, _)| *first > index) {
                    return Ok(());
                }
            }
            notified.await;
        }
    }

    /// As [`LogStore::wait_durable`], with a callback.
    pub(crate) fn when_synced(
        &self,
        index: u64,
        done: impl FnOnce(io::Result<()>) + Send + 'static,
    ) {
        let mut state = self.state();
        match state.unsynced.iter().rfind(|(first, _)| *first <= index).copied() {
            _ if state.failed => done(Err(log_failed())),
            Some((_, batch)) => state.waiters.push((batch, WalDone::call(done))),
            None => done(Ok(())),
        }
    }

    /// If entries up to `index` are not synced yet, keeps what `hold` returns until they are.
    /// Returns whether it keeps something.
    ///
    /// It keeps nothing while their sync could depend on what is held: on a checkpoint that makes
    /// room, or on slots for large data.
    pub(crate) fn hold_until_durable(
        &self,
        index: u64,
        hold: impl FnOnce() -> Option<Hold>,
    ) -> bool {
        let mut state = self.state();
        let awaited = state.unsynced.iter().rfind(|(first, _)| *first <= index);
        let Some(((oldest, _), (_, batch))) = state.unsynced.front().copied().zip(awaited.copied())
        else {
            return false;
        };
        if state.failed
            || !self.wal.spare()
            || state.large.is_some_and(|(large, _)| large >= oldest)
        {
            return false;
        }
        hold().map(|hold| state.holds.push((batch, hold))).is_some()
    }

    /// Frees the memory of entries up to `index`. They can still be read from the disk.
    pub(crate) fn uncache(&self, index: u64) {
        let from = self.tail.uncached.fetch_max(index + 1, Ordering::Relaxed);
        if from <= index {
            self.wal.uncache(self.group, from..index + 1);
        }
    }

    /// The level that decides in which versions records are written.
    pub(crate) fn level(&self) -> Level {
        self.level.get()
    }

    /// See [`Wal::admit`].
    pub(crate) fn admit(&self, bytes: u64) -> Option<AdmissionPermit> {
        self.wal.admit(bytes)
    }

    /// See [`Wal::spare`].
    pub(crate) fn has_spare_room(&self) -> bool {
        self.wal.spare()
    }

    /// The last purged entry.
    pub(crate) fn purged(&self) -> Option<LogId> {
        self.state().purged
    }

    /// The last saved vote.
    pub(crate) fn vote(&self) -> Option<Vote> {
        self.state().vote
    }

    /// The last appended entry, or the last purged one if the log is empty.
    pub(crate) fn last(&self) -> Option<LogId> {
        self.state().last
    }

    /// When the log got the first entry of its last leader, if that was since the start.
    pub(crate) fn leader_since(&self) -> Option<Moment> {
        self.state().leader_since
    }

    /// The last entry that a crash would leave.
    pub(crate) fn durable(&self) -> Option<LogId> {
        self.state().durable
    }

    /// A log that ends here or later has everything that was applied since the start. The entry's
    /// own term would not do: an entry of an older term may be lost until a newer one is committed.
    pub(crate) fn answered(&self) -> Option<LogPosition> {
        let state = self.state();
        let (applied, leader) = (state.applied?, state.vote?.leader_id);
        Some(applied.max(LogPosition { term: leader.term, node: leader.node_id, ..applied }))
    }

    /// Bytes in the log after the last checkpoint, which a restart would replay. As exact as the
    /// marks.
    pub(crate) fn bytes_since_checkpoint(&self) -> u64 {
        let state = self.state();
        state.appended.saturating_sub(state.checkpointed)
    }

    /// Notes that the commands up to this entry are applied. Called before they are answered.
    pub(crate) fn note_applied(&self, entry: LogPosition) {
        self.state().applied = Some(entry);
        audit::applied(self.group, || self.answered());
    }

    /// The last entry given to [`note_applied`](Self::note_applied).
    pub(crate) fn applied(&self) -> Option<LogPosition> {
        self.state().applied
    }

    /// Notes that a checkpoint covers everything up to `index`.
    pub(crate) fn checkpointed(&self, index: u64) {
        let mut state = self.state();
        let at = state.marks.iter().rev().find(|(mark, _)| *mark <= index).map(|(_, bytes)| *bytes);
        state.checkpointed = state.checkpointed.max(at.unwrap_or(0));
        state.checkpoint = state.checkpoint.max(Some(index));
    }

    /// The last index given to [`checkpointed`](Self::checkpointed).
    pub(crate) fn checkpoint(&self) -> Option<u64> {
        self.state().checkpoint
    }

    /// Bytes of the entries after `index`, as exact as the marks; `None` if some of them are
    /// purged.
    pub(crate) fn bytes_after(&self, index: u64) -> Option<u64> {
        let state = self.state();
        let next = state.marks.iter().find(|(mark, _)| *mark > index);
        let is_whole = state.purged.is_none_or(|purged| purged.index <= index);
        is_whole.then(|| next.map_or(0, |(_, bytes)| state.appended - bytes))
    }

    /// Whether an entry was read back that is not what was written.
    pub(crate) fn is_damaged(&self) -> bool {
        self.state().is_damaged
    }

    /// The index of the last large entry.
    pub(crate) fn last_large(&self) -> Option<u64> {
        self.state().large.map(|(index, _)| index)
    }

    /// Returns the last large entry if it should be purged now.
    pub(crate) fn large_at_rest(&self) -> Option<u64> {
        let state = self.state();
        let (index, at) = state.large?;
        let is_purged = state.purged.is_some_and(|purged| purged.index >= index);
        (!is_purged && Moment::now().since(at) >= LARGE_REST).then_some(index)
    }

    /// The last index that may be purged so that about `keep` bytes of log remain.
    pub(crate) fn purge_to_keep(&self, keep: u64) -> Option<u64> {
        let state = self.state();
        let limit = state.appended.checked_sub(keep)?;
        state.marks.iter().rev().find(|(_, bytes)| *bytes <= limit).map(|(index, _)| *index)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.tail.state.lock()
    }

    /// Reads entries of `range` for this replica, up to `bytes`, but at least one. Disk reads run
    /// outside the runtime's threads.
    pub(crate) async fn read(&self, range: Range<u64>, bytes: u64) -> io::Result<Vec<Entry>> {
        let found = self.load(Recipient::StateMachine, range, bytes).await;
        decode(found.inspect_err(|error| self.state().is_damaged |= is_damage(error))?)
    }

    /// Reads the first entries from `first` on that are not applied. Damage stops nothing.
    pub(crate) async fn read_unapplied(&self, first: u64) -> io::Result<Vec<Entry>> {
        let first = self.state().known_applied().map_or(first, |applied| first.max(applied + 1));
        decode(self.load(Recipient::StateMachine, self.bounds(&(first..)), READ_BYTES_MAX).await?)
    }

    /// Like [`LogStore::read`], but returns no entries if damage may lie among the applied ones.
    /// This replica does not need those, and may be the only one that has their effect. They become
    /// [`unreadable`](Self::unreadable), so that the follower gets a snapshot instead.
    /// For other entries see [`blocks_commits`](Self::blocks_commits).
    pub(crate) async fn read_for_follower(&self, range: Range<u64>) -> io::Result<Vec<Entry>> {
        let error = match self.load(Recipient::Peer, range.clone(), READ_BYTES_MAX).await {
            Err(error) if is_damage(&error) => error,
            found => return decode(found?),
        };

        let applied = self.state().known_applied();
        let Some(applied) = applied.filter(|applied| *applied >= range.start) else {
            self.wait_for_apply(applied, &error).await;
            return Ok(Vec::new());
        };
        let mut state = self.state();
        if state.unreadable < Some(range.start) {
            tracing::warn!(%error, "a follower gets a transfer in place of damaged entries");
            state.unreadable = Some(applied.min(range.end - 1));
        }
        Ok(Vec::new())
    }

    /// Waits for an entry after `applied`. The follower hears nothing meanwhile.
    async fn wait_for_apply(&self, applied: Option<u64>, error: &io::Error) {
        if self.state().unsendable_for().is_none() {
            tracing::warn!(
                %error,
                "a follower waits for a damaged entry; start the servers that are down"
            );
            self.state().unsendable = Some(Unsendable { applied, since: Moment::now() });
        }
        while self.state().unsendable_for().is_some() {
            tokio::time::sleep(APPLY_LOOK_EVERY).await;
        }
    }

    /// Whether a leader commits nothing, because its followers lack an entry that it cannot send.
    /// It must let them elect another, which drops that entry. It must not stop: the next leader
    /// may need it to commit earlier entries that are damaged there (`one_bad_block_is_one`).
    pub(crate) fn blocks_commits(&self) -> bool {
        self.state().unsendable_for() >= Some(COMMIT_WAIT)
    }

    /// The entry up to which the log must be purged, because a follower waits for entries that
    /// cannot be read.
    pub(crate) fn unreadable(&self) -> Option<u64> {
        let state = self.state();
        state.unreadable.filter(|index| state.purged.is_none_or(|purged| purged.index < *index))
    }

    async fn load(
        &self,
        recipient: Recipient,
        range: Range<u64>,
        bytes: u64,
    ) -> io::Result<Vec<WalEntry>> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        if let Some(cached) = self.wal.read_cached(self.group, range.clone(), bytes) {
            return Ok(cached);
        }
        let wal = self.wal.clone();
        let group = self.group;
        let reading =
            tokio::task::spawn_blocking(move || wal.read_for(recipient, group, range, bytes));
        reading.await.map_err(io::Error::other)?
    }

    /// Reads the first entries of `range`, if they are in memory.
    pub(crate) fn read_cached(&self, range: Range<u64>) -> Option<Vec<Entry>> {
        decode(self.wal.read_cached(self.group, range, READ_BYTES_MAX)?).ok()
    }

    /// Reads in steps, so that a long log is never in memory as a whole.
    pub(crate) fn stream(
        &self,
        range: Range<u64>,
    ) -> impl Stream<Item = io::Result<Entry>> + Send + Unpin + use<> {
        let steps = stream::try_unfold((self.clone(), range.start), move |(log, start)| {
            let end = range.end;
            async move {
                let entries = log.read(start..end, READ_BYTES_MAX).await?;
                let Some(last) = entries.last() else { return Ok::<_, io::Error>(None) };
                let next = last.log_id.index + 1;
                Ok(Some((stream::iter(entries.into_iter().map(Ok)), (log, next))))
            }
        });
        Box::pin(steps.try_flatten())
    }

    /// The part of `range` that is not beyond the log.
    pub(crate) fn bounds(&self, range: &impl RangeBounds<u64>) -> Range<u64> {
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(start) => start.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(end) => end.saturating_add(1),
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        let next = self.state().last.map_or(0, |last| last.index + 1);
        start..end.min(next)
    }

    /// Returns when the vote is on disk.
    pub(crate) async fn save_vote(&self, vote: &Vote) -> io::Result<()> {
        debug_assert!(
            self.vote().is_none_or(|saved| saved.leader_id <= vote.leader_id),
            "{vote:?} is saved after {:?}",
            self.vote()
        );

        done(|done| self.wal.save_vote(self.group, codec::encode_vote(vote, self.level()), done))
            .await?;
        self.state().vote = Some(*vote);
        Ok(())
    }

    /// Queues entries that continue the log. `done` gets the outcome of their sync.
    pub(crate) fn write(
        &self,
        entries: impl IntoIterator<Item = Entry>,
        done: impl FnOnce(io::Result<()>) + Send + 'static,
    ) {
        let mut last = None;
        let mut bytes = 0;
        let mut large = None;
        let mut permits = None;
        let level = self.level();
        let entries: Vec<WalEntry> = entries
            .into_iter()
            .map(|mut entry| {
                audit::logged(self.group, &entry);
                last = Some(entry.log_id);
                if let EntryPayload::Normal(entry_command) = &mut entry.payload {
                    Permit::join(&mut permits, entry_command.permit.take());
                    if is_large(entry_command) {
                        large = Some((entry.log_id.index, Moment::now()));
                    }
                }
                if let EntryPayload::Membership(members) = &entry.payload {
                    let voters = members.get_joint_config();
                    tracing::debug!(group = %self.group, ?voters, "members are appended");
                }
                let (index, header, command) = codec::encode_entry(entry, level);
                bytes += (header.len() + command.bytes()) as u64;

                WalEntry { index, header, command }
            })
            .collect();
        let (Some(first), Some(last)) = (entries.first().map(|entry| entry.index), last) else {
            return done(Ok(()));
        };
        let batch = {
            let mut state = self.state();
            state.large = large.or(state.large);
            state.appended(first, last, bytes)
        };
        let tail = Arc::clone(&self.tail);
        let done = WalDone::call(move |outcome| {
            drop(permits);
            tail.synced(batch, last, &outcome);
            done(outcome);
        });
        self.wal.append(self.group, entries, done);
    }

    /// Removes the entries after `last`, and returns when that is on disk.
    pub(crate) async fn truncate_after(&self, last: Option<LogId>) -> io::Result<()> {
        let index = last.map(|id| id.index);
        {
            let mut state = self.state();
            let next = index.map_or(0, |index| index + 1);
            debug_assert!(
                state.applied.is_none_or(|applied| applied.index < next),
                "the log is cut at {next}, but {:?} is applied",
                state.applied
            );

            while state.unsynced.back().is_some_and(|(first, _)| *first >= next) {
                state.unsynced.pop_back();
            }
            while state.marks.back().is_some_and(|(mark, _)| *mark >= next) {
                state.marks.pop_back();
            }
            state.last = last;
            state.durable = state.durable.min(last);
        }

        // A snapshot may be installed next. If a crash kept it beside the old entries, openraft
        // would refuse to start.
        done(|done| self.wal.truncate_after(self.group, index, done)).await
    }

    /// Removes the entries up to `id`, which may be beyond the log.
    pub(crate) fn purge(&self, id: LogId) {
        {
            let mut state = self.state();
            state.purged = state.purged.max(Some(id));
            state.last = state.last.max(Some(id));
            state.durable = state.durable.max(Some(id));
            while state.marks.front().is_some_and(|(mark, _)| *mark <= id.index) {
                state.marks.pop_front();
            }
        }
        self.wal.purge(self.group, id.index, codec::encode_position(&id, self.level()));
    }
}

fn recover(wal: &Wal, group: GroupId, found: &GroupLog) -> io::Result<State> {
    let vote = found.vote.as_ref().map(|bytes| codec::decode_vote(bytes)).transpose()?;
    let purged =
        found.purged.as_ref().map(|(_, state)| codec::decode_position(state)).transpose()?;
    let mut last = purged;
    if !wal.has_all_blobs(group) {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "data of large writes that the log names is gone; rebuild this replica from its peers",
        ));
    }
    if found.first < found.next {
        let entries =
            wal.read_for(Recipient::StateMachine, group, found.next - 1..found.next, u64::MAX)?;
        let entry = entries.into_iter().next();
        let entry = entry.ok_or_else(|| io::Error::other("the last entry of a log is missing"))?;
        last = Some(codec::decode_entry(entry.index, &entry.header, entry.command)?.log_id);
    }
    let large = wal.last_with_blob(group).map(|index| (index, Moment::now()));
    let mut state = State { vote, purged, last, durable: last, large, ..State::default() };
    for (index, bytes) in wal.lengths(group) {
        state.grow(index, bytes);
    }
    Ok(state)
}

/// Whether its data may lie outside of the log. A bundle may be as long, but never does.
pub(crate) fn is_large(entry_command: &EntryCommand) -> bool {
    entry_command.kind == EntryKind::Command && entry_command.command.payload.len() >= LARGE_BYTES
}

pub(crate) async fn done(send: impl FnOnce(WalDone)) -> io::Result<()> {
    let (done, outcome) = WalDone::oneshot();
    send(done);
    outcome.await.map_err(|_| io::Error::other("write-ahead log is closed"))?
}

fn is_damage(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::InvalidData
}

fn log_failed() -> io::Error {
    io::Error::other("write-ahead log failed")
}

fn decode(found: Vec<WalEntry>) -> io::Result<Vec<Entry>> {
    found.into_iter().map(|e| Ok(codec::decode_entry(e.index, &e.header, e.command)?)).collect()
}

impl State {
    /// The last entry that is applied, or that a checkpoint covers.
    fn known_applied(&self) -> Option<u64> {
        self.applied.map(|applied| applied.index).max(self.checkpoint)
    }

    /// For how long a follower has waited for a damaged entry, while nothing was applied.
    fn unsendable_for(&self) -> Option<Duration> {
        let unsendable =
            self.unsendable.as_ref().filter(|it| it.applied == self.known_applied())?;
        Some(unsendable.since.elapsed()).filter(|waited| *waited < APPLY_WAIT)
    }

    fn appended(&mut self, first: u64, last: LogId, bytes: u64) -> u64 {
        debug_assert!(self.last < Some(last), "{last} is appended after {:?}", self.last);
        if self.last.is_none_or(|before| before.leader_id != last.leader_id) {
            self.leader_since = Some(Moment::now());
        }

        self.last = Some(last);
        self.next_batch += 1;
        self.unsynced.push_back((first, self.next_batch));
        self.grow(last.index, bytes);
        self.next_batch
    }

    /// Notes that the log has grown by `bytes`, up to the entry `last`.
    fn grow(&mut self, last: u64, bytes: u64) {
        self.appended += bytes;
        let near = self.marks.len() >= 2 && {
            let before = self.marks[self.marks.len() - 2];
            self.appended - before.1 < MARK_BYTES
        };
        if near {
            self.marks.pop_back();
        }
        self.marks.push_back((last, self.appended));
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::wal::WalConfig;

    #[tokio::test]
    async fn a_truncation_ends_only_when_it_is_durable() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let config =
            WalConfig { segment_bytes: 4 << 20, spare_segments: 1, ..WalConfig::default() };
        let (wal, _) = Wal::open(dir.path(), config, &mut Default::default()).expect("opens");
        let log = LogStore::open(wal.clone(), GroupId(1), ClusterLevel::default()).expect("opens");

        // The thread that writes the log stands still in this callback.
        let (entered, has_entered) = tokio::sync::oneshot::channel();
        let (release, released) = std::sync::mpsc::channel::<()>();
        let stall = move |_| {
            entered.send(()).expect("the test waits");
            released.recv().expect_err("it ends with its sender");
        };
        wal.save_vote(GroupId(2), "vote".into(), WalDone::call(stall));
        has_entered.await.expect("is synced");

        let mut truncating = std::pin::pin!(log.truncate_after(None));
        let early = truncating.as_mut().now_or_never();
        drop(release);
        assert!(early.is_none(), "nothing was written yet");
        truncating.await.expect("is durable");
    }
}
