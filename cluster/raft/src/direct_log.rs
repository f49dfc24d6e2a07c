//! The log as openraft's core sees it: the [`LogStore`], without the entries that a follower has
//! not told its core of, and with the ids that a leader has reserved.
//!
//! A vote, a truncation or a further entry of the core first closes the reservation, which fills
//! the free ids with blank entries. That waits for neither disk nor network. If the core acts while
//! it lacks entries of the log, the replica stops: `core_knows_the_log`.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Range, RangeBounds, RangeInclusive};
use std::sync::{Arc, MutexGuard};

use futures_util::Stream;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{EntryPayload, LogState, OptionalSend, RaftLogReader};
use spline_types::lock::Mutex;
use tokio::sync::Notify;

use crate::apply_prefetch::Prefetch;
use crate::audit::{self, Cause};
use crate::direct_rules::{Reservation, Synced, Tally};
use crate::log_store::LogStore;
use crate::metrics::Metrics;
use crate::openraft_types::{Entry, LogId, Proposed, Proposer, TypeConfig, Vote};
use crate::proposal_quota::{EntryCommand, EntryKind};
use crate::wal::AdmissionPermit;

/// Clones share it; readers are clones.
#[derive(Clone)]
pub(crate) struct DirectLog {
    store: LogStore,
    shared: Arc<Shared>,
}

struct Shared {
    /// Held while entries are queued in the WAL, to keep their order. The WAL's callbacks do not
    /// take it.
    state: Mutex<State>,
    /// Wakes the core's streams.
    readable: Notify,
    /// Wakes the leader: it has new ids, its log has synced, or its reservation is closed.
    changed: Arc<Notify>,
    prefetch: Arc<Prefetch>,
    metrics: Arc<Metrics>,
}

#[derive(Default)]
struct State {
    reservation: Option<Reservation>,
    parts: VecDeque<ReservedPart>,
    /// For the blank entries that may close it.
    room: Option<AdmissionPermit>,
    /// The index of the last entry that was no command, such as a change of members.
    last_special: Option<u64>,
    /// The callers of filled entries that are not applied yet.
    proposers: VecDeque<WaitingProposer>,
    /// The last entry that this replica has committed without its core.
    committed: Option<LogId>,
    /// The last entry that this replica has appended as a follower, until the core has heard of it.
    unknown: Option<LogId>,
    is_stopped: bool,
}

/// The placeholders of one append of the core.
struct ReservedPart {
    last: u64,
    /// Told when the last of them is filled and synced.
    callback: IOFlushed<TypeConfig>,
}

struct WaitingProposer {
    id: LogId,
    proposer: Proposer<Proposed>,
}

/// What a reservation has reached.
pub(crate) struct ReservationStatus {
    pub(crate) tally: Tally,
    /// See [`Reservation::committed`].
    pub(crate) committed: Option<RangeInclusive<u64>>,
}

/// The right to add entries at the end of the log. Nothing else changes the log meanwhile.
pub(crate) struct LogEnd<'a> {
    log: &'a DirectLog,
    state: MutexGuard<'a, State>,
}

impl LogEnd<'_> {
    /// Appends a leader's entries, of which the core hears later.
    pub(crate) fn append(
        mut self,
        entries: &[Entry],
        done: impl FnOnce(io::Result<()>) + Send + 'static,
    ) {
        self.state.unknown = entries.last().map(|entry| entry.log_id);
        self.log.store.write(entries.iter().cloned(), done);
    }

    /// Gives `command` the next reserved id. `proposer` gets its outcome when it is applied.
    pub(crate) fn fill(mut self, command: EntryCommand, proposer: Proposer<Proposed>) {
        let state = &mut *self.state;
        let Some(id) = state.reservation.as_mut().and_then(|it| it.fill(command.bytes())) else {
            return;
        };
        state.proposers.push_back(WaitingProposer { id, proposer });

        let part = state.parts.pop_front_if(|part| part.last == id.index);
        let changed = Arc::clone(&self.log.shared.changed);
        let entry = Entry { log_id: id, payload: EntryPayload::Normal(command) };
        self.log.shared.metrics.entries_filled.inc();
        self.log.store.write([entry], move |outcome| {
            if let Some(part) = part {
                part.callback.io_completed(outcome);
            }
            changed.notify_one();
        });
    }
}

impl DirectLog {
    pub(crate) fn new(store: LogStore, metrics: Arc<Metrics>) -> Self {
        let (state, readable, changed, prefetch) = Default::default();
        Self { store, shared: Arc::new(Shared { state, readable, changed, prefetch, metrics }) }
    }

    pub(crate) fn store(&self) -> &LogStore {
        &self.store
    }

    pub(crate) fn prefetch(&self) -> &Prefetch {
        &self.shared.prefetch
    }

    /// The end of a follower's log, if `last` is its last entry.
    pub(crate) fn end_after(&self, last: Option<LogId>) -> Option<LogEnd<'_>> {
        let state = self.shared.state.lock();
        (!state.is_stopped && self.store.last() == last).then_some(LogEnd { log: self, state })
    }

    /// The end of a leader's log, if its reservation has a free id.
    pub(crate) fn free_end(&self) -> Option<LogEnd<'_>> {
        let state = self.shared.state.lock();
        let is_free = state.reservation.as_ref().is_some_and(|it| !it.free().is_empty());
        is_free.then_some(LogEnd { log: self, state })
    }

    /// From now on, the placeholders that the core appends go to `reservation`. Its voters are
    /// those that the core had after it had applied the entry `applied`. Returns false if they or
    /// the leader may have changed since, or if the replica has stopped.
    pub(crate) fn open(
        &self,
        reservation: Reservation,
        applied: u64,
        room: AdmissionPermit,
    ) -> bool {
        let mut state = self.shared.state.lock();
        let leads = self.store.vote().is_some_and(|it| it.leader_id == reservation.tally().leader);
        if state.is_stopped || !leads || state.last_special > Some(applied) {
            return false;
        }

        self.close_in(&mut state, Cause::Entry);
        (state.reservation, state.room) = (Some(reservation), Some(room));
        true
    }

    /// The free ids of the reservation; `None` if it is closed.
    pub(crate) fn free(&self) -> Option<Range<u64>> {
        self.shared.state.lock().reservation.as_ref().map(Reservation::free)
    }

    /// Counts what a voter has synced, and wakes the core's streams if they can read so many
    /// `entries`. `None` if the reservation is closed: then the core commits the rest.
    pub(crate) fn note_synced(&self, synced: Synced, entries: u64) -> Option<ReservationStatus> {
        let mut state = self.shared.state.lock();
        let reservation = state.reservation.as_mut()?;
        reservation.note_synced(synced);
        if reservation.widen_readable(entries) {
            self.shared.readable.notify_waiters();
        }

        let status =
            ReservationStatus { tally: reservation.tally(), committed: reservation.committed() };
        state.committed = state.committed.max(Some(status.tally.committed()));
        Some(status)
    }

    /// Returns when the reservation may have changed, or the log has synced a filled entry.
    pub(crate) async fn changed(&self) {
        self.shared.changed.notified().await;
    }

    /// Leaves all that is not committed yet to the core.
    pub(crate) fn close(&self, cause: Cause) {
        self.close_in(&mut self.shared.state.lock(), cause);
    }

    /// After this, only the core changes the log.
    pub(crate) fn stop(&self) {
        let mut state = self.shared.state.lock();
        state.is_stopped = true;
        state.proposers.clear();
        self.close_in(&mut state, Cause::Stop);
    }

    /// The last entry that this replica has committed without its core.
    pub(crate) fn committed(&self) -> Option<LogId> {
        self.shared.state.lock().committed
    }

    /// Those who wait for the entry `id`, if it was filled here.
    pub(crate) fn take_proposer(&self, id: LogId) -> Option<Proposer<Proposed>> {
        let waiting = self.shared.state.lock().proposers.pop_front_if(|first| first.id == id);
        waiting.map(|waiting| waiting.proposer)
    }

    fn close_in(&self, state: &mut State, cause: Cause) {
        let Some(reservation) = state.reservation.take() else { return };
        audit::core_takes_over(cause);
        let (leader, mut free) = (reservation.tally().leader, reservation.free());
        self.shared.metrics.entries_left_blank.inc_by(free.end - free.start);

        let blank =
            |index| Entry { log_id: LogId::new(leader, index), payload: EntryPayload::Blank };
        let room = Arc::new(state.room.take());
        for part in state.parts.drain(..) {
            let blanks = (free.start..=part.last).map(blank);
            free.start = part.last + 1;
            let room = Arc::clone(&room);
            self.store.write(blanks, move |outcome| {
                drop(room);
                part.callback.io_completed(outcome);
            });
        }
        self.shared.readable.notify_waiters();
        self.shared.changed.notify_one();
    }
}

impl State {
    /// Adds `entries` to the reservation, if they are placeholders that continue it.
    fn reserve(&mut self, entries: &[Entry]) -> bool {
        let (Some(reservation), Some(first)) = (&mut self.reservation, entries.first()) else {
            return false;
        };
        let fits = |it: &Entry| is_placeholder(it) && it.log_id.leader_id == first.log_id.leader_id;
        entries.iter().all(fits) && reservation.extend(first.log_id, entries.len() as u64)
    }

    fn ensure_core_knows_log(&self) -> io::Result<()> {
        let Some(unknown) = self.unknown else { return Ok(()) };
        Err(io::Error::other(format!(
            "openraft has not heard of an entry of the log, id={unknown}"
        )))
    }

    /// Removes the entries that a follower has appended before its core.
    fn skip_appended(&mut self, entries: &mut Vec<Entry>) -> io::Result<()> {
        let Some(unknown) = self.unknown else { return Ok(()) };
        if entries.iter().any(|entry| entry.log_id.leader_id != unknown.leader_id) {
            return self.ensure_core_knows_log();
        }

        if entries.last().is_some_and(|last| last.log_id >= unknown) {
            self.unknown = None;
        }
        entries.retain(|entry| entry.log_id > unknown);
        Ok(())
    }
}

fn is_placeholder(entry: &Entry) -> bool {
    matches!(&entry.payload, EntryPayload::Normal(it) if it.kind == EntryKind::Placeholder)
}

impl RaftLogReader<TypeConfig> for DirectLog {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<Entry>> {
        self.store.read(self.store.bounds(&range), u64::MAX).await
    }

    /// Only openraft's streams call this. They wait here for reserved entries.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let readable = loop {
            let changed = self.shared.readable.notified();
            let readable =
                self.shared.state.lock().reservation.as_ref().map_or(end, Reservation::readable);
            if start < readable || start >= end {
                break readable;
            }
            changed.await;
        };
        self.store.read_for_follower(start..end.min(readable)).await
    }

    /// openraft calls this only for the entries that it applies.
    async fn entries_stream<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> impl Stream<Item = io::Result<Entry>> + OptionalSend {
        Arc::clone(&self.shared.prefetch).read(&self.store, self.store.bounds(&range))
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.store.vote())
    }
}

impl RaftLogStorage<TypeConfig> for DirectLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        Ok(LogState { last_purged_log_id: self.store.purged(), last_log_id: self.store.last() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.shared.state.lock().ensure_core_knows_log()?;
        self.close(Cause::Vote);
        self.store.save_vote(vote).await?;

        // A leader may have opened one while the vote was not on disk. It has got no ids.
        self.close(Cause::Vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut entries = Vec::from_iter(entries);
        let last = entries.last().map_or(0, |entry| entry.log_id.index);
        let mut state = self.shared.state.lock();
        if state.reserve(&entries) {
            state.parts.push_back(ReservedPart { last, callback });
            self.shared.changed.notify_one();
            return Ok(());
        }

        let special = entries.iter().rfind(|it| !matches!(it.payload, EntryPayload::Normal(_)));
        state.last_special = special.map(|entry| entry.log_id.index).or(state.last_special);

        // Commands from before the request for ids need not close the reservation.
        let has_ids = state.reservation.as_ref().is_some_and(Reservation::has_ids);
        if has_ids || special.is_some() || entries.iter().any(is_placeholder) {
            self.close_in(&mut state, Cause::Entry);
        }
        for entry in entries.iter_mut().filter(|entry| is_placeholder(entry)) {
            self.shared.metrics.entries_left_blank.inc();
            entry.payload = EntryPayload::Blank;
        }

        state.skip_appended(&mut entries)?;
        let done = move |outcome| callback.io_completed(outcome);
        if entries.is_empty() {
            self.store.when_synced(last, done);
        } else {
            self.store.write(entries, done);
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let kept = {
            let mut state = self.shared.state.lock();
            state.ensure_core_knows_log()?;
            self.close_in(&mut state, Cause::Truncation);

            // Before it installs a snapshot, the core cuts off all that it has not committed. What
            // is applied must stay until the snapshot replaces it.
            let kept = last.max(state.committed);
            state.proposers.retain(|waiting| Some(waiting.id) <= kept);
            kept
        };
        self.store.truncate_after(kept).await
    }

    async fn purge(&mut self, id: LogId) -> io::Result<()> {
        let mut state = self.shared.state.lock();
        state.proposers.retain(|waiting| waiting.id.index > id.index);
        state.unknown = state.unknown.filter(|unknown| *unknown > id);
        self.store.purge(id);
        Ok(())
    }
}
