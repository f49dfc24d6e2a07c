//! The log's state behind one lock: groups, queue, cache, segments.
//!
//! Called by the handle (queueing and reading), the committer (reporting what is durable) and the
//! preparer. Accesses no file, so the lock is never held during disk operations.
//!
//! `acked_is_durable`: a segment is freed only after a batch that names a younger `oldest` is
//! durable. `oldest` passes a segment only after everything needed from it is durably purged,
//! removed or written again.

use spline_types::lock::Mutex;
use std::collections::HashMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, MutexGuard, OnceLock};
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use super::admission::Admission;
use super::cache::{Line, TailCache};
use super::entry::WalEntry;
use super::format::{Layout, Record, entry_length};
use super::group_log::{DroppedEntries, EntryCell, Group, Location, cost};
use super::interface::{WalConfig, WalDone};
use super::metrics::Metrics;
use super::pending_blobs::PendingBlobs;
use super::queue::{Op, Queue};
use super::segments::{Segment, Segments};
use crate::blob::BlobRef;
use crate::blob_store::BlobStore;
use crate::vocabulary::GroupId;

/// State shared by the handles, the committer and the preparer.
pub(super) struct Shared {
    pub(super) config: WalConfig,
    /// See [`Disk::sector`](super::disk::Disk::sector).
    pub(super) sector: usize,
    pub(super) metrics: Metrics,
    state: Mutex<State>,
    /// Notified when there may be something to write.
    pub(super) work: Notify,
    /// Notified when there may be a blob to store outside of the log.
    pub(super) blob: Notify,
    /// Notified when there may be a segment to prepare.
    pub(super) segment_work: Condvar,
    pub(super) spare: AtomicBool,
    pub(super) admission: Arc<Admission>,
    /// Since when the log has had no room and no segment can be made.
    short_since: Mutex<Option<Instant>>,
    pub(super) poisoned: AtomicBool,
    /// Sequence of the next batch; all before it are durable.
    pub(super) sequence: AtomicU64,
    /// Why the log was poisoned, for callers that wait for it.
    pub(super) failed: tokio::sync::watch::Sender<Option<String>>,
    /// Stores blobs outside of the log, if the log's user has it.
    pub(super) blob_store: OnceLock<Arc<dyn BlobStore>>,
}

impl Shared {
    pub(super) fn new(config: WalConfig, sector: usize, metrics: Metrics, state: State) -> Shared {
        Shared {
            config,
            sector,
            metrics,
            state: Mutex::new(state),
            work: Notify::new(),
            blob: Notify::new(),
            segment_work: Condvar::new(),
            spare: AtomicBool::new(true),
            admission: Arc::new(Admission::new(sector as u64)),
            short_since: Mutex::default(),
            poisoned: AtomicBool::new(false),
            sequence: AtomicU64::default(),
            failed: tokio::sync::watch::Sender::new(None),
            blob_store: OnceLock::new(),
        }
    }

    /// The layout in which batches should be written now.
    pub(super) fn layout(&self) -> Layout {
        Layout::at(self.config.level.get(), self.sector)
    }

    /// A panic under the lock leaves no half-made change, so the log continues after one.
    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Releases the lock, and wakes the committer if it sleeps.
    pub(super) fn queued(&self, mut state: MutexGuard<'_, State>) {
        let wake = std::mem::take(&mut state.committer_sleeps);
        let has_blob = state.pending_blobs.has_work();
        self.note_spare(&state);
        drop(state);
        if wake {
            self.work.notify_one();
        }
        if has_blob {
            self.blob.notify_one();
        }
    }

    /// Updates what `spare()` returns after a change.
    pub(super) fn note_spare(&self, state: &State) {
        let room = state.segments.room();
        let spare = room.is_fair(self.config.segment_bytes) && state.failure.is_none();
        self.admission.set(room.bytes);
        // Stored only on a change, because every proposal on every core reads it.
        let was_spare = self.spare.load(Ordering::Relaxed);
        if was_spare != spare {
            self.spare.store(spare, Ordering::Relaxed);
        }
        if !(was_spare && spare) {
            // It is no shortage if a segment is being made, however slowly.
            let is_short = !spare && state.segments.blocked && state.failure.is_none();
            let mut since = self.short_since.lock();
            let before = *since;
            *since = is_short.then(|| before.unwrap_or_else(Instant::now));
        }
    }

    /// Whether the log has had no room for longer than checkpoints usually take.
    pub(super) fn is_stuck(&self) -> bool {
        self.is_short_for(self.config.stuck_after())
    }

    /// Whether the disk has had no room for the log for so long that only more disk space will
    /// help. Must not be called with the state locked.
    pub(super) fn is_full(&self) -> bool {
        self.is_short_for(self.config.full_after()) && !self.lock().segments.at_limit
    }

    fn is_short_for(&self, time: Duration) -> bool {
        self.short_since.lock().is_some_and(|since| since.elapsed() > time)
    }
}

/// The state behind the lock.
pub(super) struct State {
    pub(super) groups: HashMap<GroupId, Group>,
    pub(super) queue: Queue,
    pub(super) pending_blobs: PendingBlobs,
    pub(super) segments: Segments,
    cache: TailCache,
    next_stamp: u64,
    /// Generation of the oldest segment that has durable records which are still needed.
    pub(super) oldest: u64,
    /// Set while the committer waits; cleared by the thread that wakes it.
    pub(super) committer_sleeps: bool,
    /// No more records are accepted. The committer ends when the queue is written.
    pub(super) closing: bool,
    /// The committer will write nothing more.
    pub(super) committer_ended: bool,
    /// Why nothing is written any more, if the log has failed.
    pub(super) failure: Option<String>,
}

/// A record found by a reader.
pub(super) enum EntrySource {
    Cached(WalEntry),
    OnDisk { index: u64, location: Location, segment: Arc<Segment>, blob_ref: BlobRef },
}

impl State {
    pub(super) fn new(
        groups: HashMap<GroupId, Group>,
        segments: Segments,
        cache_bytes: u64,
    ) -> State {
        let mut state = State {
            groups,
            queue: Queue::default(),
            pending_blobs: PendingBlobs::default(),
            segments,
            cache: TailCache::new(cache_bytes),
            next_stamp: 1,
            oldest: 0,
            committer_sleeps: false,
            closing: false,
            committer_ended: false,
            failure: None,
        };
        state.reckon();
        state
    }

    /// Returns why records are refused, if they are.
    pub(super) fn refusal(&self) -> Option<io::Error> {
        match &self.failure {
            Some(failure) => Some(failed(failure)),
            None if self.closing => Some(io::Error::other("write-ahead log is closed")),
            None => None,
        }
    }

    /// Queues entries. An error changes nothing.
    pub(super) fn append(
        &mut self,
        group: GroupId,
        entries: Vec<WalEntry>,
        mut done: WalDone,
        config: &WalConfig,
    ) -> Result<(), (WalDone, io::Error)> {
        let checked = self.ensure_appendable(group, &entries, config);
        if let Err(error) = checked {
            return Err((done, error));
        }

        let owner = self.groups.entry(group).or_default();
        let last = entries.len().saturating_sub(1);
        owner.queued += entries.len() as u64;
        for (at, entry) in entries.into_iter().enumerate() {
            let index = entry.index;
            let stamp = self.next_stamp;
            self.next_stamp += 1;
            self.cache.add(Line { group, index, stamp }, cost(&entry));
            owner.view.push(
                index,
                EntryCell {
                    stamp,
                    location: None,
                    cached: Some(entry.clone()),
                    blob_ref: entry.command.blob_ref.clone(),
                },
            );
            let done = if at == last { std::mem::take(&mut done) } else { WalDone::Nobody };
            enter(
                &mut self.pending_blobs,
                &mut self.queue,
                Op::new(group, Record::Entry(entry), stamp, done),
            );
        }

        let groups = &self.groups;
        self.cache.clean(|line| cell(groups, line).is_some_and(|cell| cell.cached.is_some()));
        Ok(())
    }

    fn ensure_appendable(
        &self,
        group: GroupId,
        entries: &[WalEntry],
        config: &WalConfig,
    ) -> io::Result<()> {
        let Some(first) = entries.first() else {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "append of no entries"));
        };
        if let Some(owner) = self.groups.get(&group) {
            owner.view.accepts(first.index)?;
        }

        for (expected, entry) in (first.index..).zip(entries) {
            let length = entry_length(entry) as u64;
            if entry.index != expected || length > config.max_entry_bytes() {
                let limit = config.max_entry_bytes();
                return Err(io::Error::new(
                    io::ErrorKind::InvalidInput,
                    format!(
                        "entry is out of order or too large, index={} bytes={length} limit={limit}",
                        entry.index
                    ),
                ));
            }
        }

        let bytes = self.queue.bytes() + self.pending_blobs.bytes();
        if bytes > config.queue_bytes {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                format!(
                    "write-ahead log queue is full, bytes={bytes} limit={}",
                    config.queue_bytes
                ),
            ));
        }
        Ok(())
    }

    /// Queues a record that is not an entry. Readers see its effect at once.
    pub(super) fn control(&mut self, group: GroupId, record: Record, done: WalDone) {
        let owner = self.groups.entry(group).or_default();
        let DroppedEntries { cached, blob_refs } = match &record {
            Record::Vote(vote) => {
                owner.view.set_vote(vote.clone());
                DroppedEntries::default()
            }
            Record::Truncate(first_removed) => owner.view.truncate(*first_removed),
            Record::Purge(upto, state) => owner.view.purge(*upto, state.clone()),
            Record::Remove => owner.view.clear(),
            Record::Entry(_) => DroppedEntries::default(),
        };
        owner.queued += 1;
        self.cache.subtract(cached);
        let op = Op { dropped: blob_refs, ..Op::new(group, record, 0, done) };
        enter(&mut self.pending_blobs, &mut self.queue, op);
    }

    /// Notes that a record is durable. Returns true if this may have freed segments.
    pub(super) fn publish(&mut self, op: &Op, location: Location) -> bool {
        let generation = location.generation;
        let owner = self.groups.entry(op.group).or_default();
        owner.queued = owner.queued.saturating_sub(1);

        match &op.record {
            Record::Entry(entry) => {
                owner.footprint.entry(entry.index, generation);
                // If the entry was purged or truncated meanwhile, its cell is gone or belongs to
                // another entry.
                if let Some(cell) =
                    owner.view.cell_mut(entry.index).filter(|cell| cell.stamp == op.stamp)
                {
                    cell.location = Some(location);
                }
                return false;
            }
            Record::Vote(_) => owner.footprint.vote(generation),
            Record::Truncate(first_removed) => owner.footprint.truncate(*first_removed),
            Record::Purge(upto, _) => owner.footprint.purge(*upto, generation),
            Record::Remove => owner.footprint.remove(),
        }

        if owner.is_empty() {
            self.groups.remove(&op.group);
        }
        op.dropped.iter().for_each(BlobRef::end);
        true
    }

    /// Evicts the durable entries of `range`.
    pub(super) fn uncache(&mut self, group: GroupId, range: std::ops::Range<u64>) {
        let Some(Group { view, .. }) = self.groups.get_mut(&group) else { return };
        for index in range.start.max(view.first())..range.end.min(view.next()) {
            if let Some(cell) = view.cell_mut(index).filter(|cell| cell.location.is_some()) {
                self.cache.subtract(cell.cached.take().as_ref().map_or(0, cost));
            }
        }
    }

    /// Evicts entries until the cache is within its limit.
    pub(super) fn shrink_cache(&mut self) {
        let groups = &mut self.groups;
        self.cache.shrink(|line| {
            let cell =
                groups.get_mut(&line.group).and_then(|owner| owner.view.cell_mut(line.index));
            match cell.filter(|cell| cell.stamp == line.stamp) {
                None => Some(0),
                Some(cell) if cell.location.is_none() => None,
                Some(cell) => Some(cell.cached.take().as_ref().map_or(0, cost)),
            }
        });
    }

    /// Finds the oldest segment that is still needed. If only votes and purge states keep older
    /// segments in use, copies of them are queued.
    pub(super) fn reckon(&mut self) {
        let Some(active) = self.segments.live.back().map(|segment| segment.generation) else {
            return;
        };
        let floors = self.groups.values().filter_map(|group| group.footprint.entries_floor());
        let entries_floor = floors.fold(active, u64::min);
        if self.segments.live.front().is_some_and(|segment| segment.generation < entries_floor) {
            self.carry(entries_floor);
        }
        let floors = self.groups.values().filter_map(|group| group.footprint.floor());
        self.oldest = floors.fold(active, u64::min);
    }

    fn carry(&mut self, floor: u64) {
        for (group, owner) in &mut self.groups {
            // If there is no vote in view although one is on disk, a queued removal will settle it.
            if owner.footprint.vote_lags(floor)
                && let Some(vote) = owner.view.vote()
            {
                owner.footprint.carrying_vote = true;
                owner.queued += 1;
                let op = Op::new(*group, Record::Vote(vote.clone()), 0, WalDone::Nobody);
                enter(&mut self.pending_blobs, &mut self.queue, op);
            }
            if owner.footprint.purge_lags(floor)
                && let Some((upto, state)) = owner.view.purged()
            {
                owner.footprint.carrying_purge = true;
                owner.queued += 1;
                let op = Op::new(*group, Record::Purge(*upto, state.clone()), 0, WalDone::Nobody);
                enter(&mut self.pending_blobs, &mut self.queue, op);
            }
        }
    }

    /// Finds the entries of `[from, to)` that exist, up to `max_bytes` but at least one.
    pub(super) fn find(
        &self,
        group: GroupId,
        from: u64,
        to: u64,
        max_bytes: u64,
    ) -> Vec<EntrySource> {
        let Some(owner) = self.groups.get(&group) else { return Vec::new() };

        let mut bytes = 0;
        let mut found = Vec::new();
        for index in from.max(owner.view.first())..to.min(owner.view.next()) {
            let Some(cell) = owner.view.cell(index) else { break };
            let (next, length) = match (&cell.cached, cell.location) {
                (Some(entry), _) => (EntrySource::Cached(entry.clone()), cost(entry)),
                (None, Some(location)) => {
                    let Some(segment) = self.segments.find(location.generation) else { break };
                    let bytes = u64::from(location.length) + cell.blob_ref.bytes();
                    (
                        EntrySource::OnDisk {
                            index,
                            location,
                            segment: segment.clone(),
                            blob_ref: cell.blob_ref.clone(),
                        },
                        bytes,
                    )
                }
                (None, None) => break,
            };

            bytes += length;
            if bytes > max_bytes && !found.is_empty() {
                break;
            }
            found.push(next);
        }
        found
    }

    /// Returns the groups with entries in segments older than the log's limit allows, each with the
    /// last such entry. If the log can not grow, every segment except the one being written should
    /// become free, whatever the limit.
    pub(super) fn pinning(&self, limit: u64) -> Vec<(GroupId, u64)> {
        let limit = if self.segments.blocked { 0 } else { limit };
        if self.segments.live_bytes() <= limit {
            return Vec::new();
        }
        let bound = self.segments.limit_generation(limit);
        let pins =
            |(id, group): (&GroupId, &Group)| Some((*id, group.footprint.last_before(bound)?));
        let mut groups: Vec<_> = self.groups.iter().filter_map(pins).collect();
        groups.sort_unstable();
        groups
    }
}

/// Queues a record, unless it has to wait for a blob outside of the log.
fn enter(pending_blobs: &mut PendingBlobs, queue: &mut Queue, op: Op) {
    if let Some(op) = pending_blobs.enter(op) {
        queue.push(op);
    }
}

/// The error for every call after a failed write.
pub(super) fn failed(cause: &str) -> io::Error {
    io::Error::other(format!(
        "write-ahead log has failed and accepts nothing more; restart the process, replace the \
         disk if it happens again, cause={cause}"
    ))
}

fn cell(groups: &HashMap<GroupId, Group>, line: Line) -> Option<&EntryCell> {
    groups.get(&line.group)?.view.cell(line.index).filter(|cell| cell.stamp == line.stamp)
}

#[cfg(test)]
mod tests {
    use prometheus_client::registry::Registry;

    use super::*;
    use crate::wal::disk::DiskFile;
    use crate::wal::disk_headroom::LogSpaceNeeds;
    use crate::wal::format::SECTOR;
    use crate::wal::segments::SegmentWork;

    /// A segment file of this length.
    struct Length(u64);

    impl DiskFile for Length {
        fn bytes(&self) -> u64 {
            self.0
        }

        fn read_at(&self, _: &mut [u8], _: u64) -> io::Result<()> {
            Ok(())
        }

        fn write_durable(&self, _: &[u8], _: u64) -> io::Result<()> {
            Ok(())
        }
    }

    fn segment(generation: u64) -> Arc<Segment> {
        let file = Arc::new(Length(1 << 20));
        Arc::new(Segment { log: 1, generation, layout: Layout::FIRST, name: String::new(), file })
    }

    #[test]
    fn a_segment_that_is_being_made_is_no_shortage() {
        let mut segments = Segments::default();
        segments.live.push_back(segment(1));
        let config = WalConfig { retry: Duration::ZERO, ..WalConfig::default() };
        let state = State::new(HashMap::new(), segments, 0);
        let shared = Shared::new(config, SECTOR, Metrics::new(&mut Registry::default()), state);
        shared.note_spare(&shared.lock());
        assert!(!shared.spare.load(Ordering::Relaxed), "nothing is left of the only segment");
        assert!(shared.short_since.lock().is_none(), "the next one may be under way");
        shared.lock().segments.blocked = true;
        shared.note_spare(&shared.lock());
        assert!(shared.short_since.lock().is_some(), "it can not be made");
    }

    /// Checkpoints on a slow disk may take any time. A guest must not be told that its disk is full
    /// because of that.
    #[test]
    fn a_log_as_long_as_it_may_be_is_late_and_not_full() {
        let mut segments = Segments::default();
        for generation in 1..=2 {
            segments.live.push_back(segment(generation));
        }
        let config = WalConfig {
            segment_bytes: 1 << 20,
            limit_bytes: 2 << 20,
            max_bytes: 2 << 20,
            retry: Duration::ZERO,
            ..WalConfig::default()
        };
        let state = State::new(HashMap::new(), segments, 0);
        let shared =
            Arc::new(Shared::new(config, SECTOR, Metrics::new(&mut Registry::default()), state));
        let room = LogSpaceNeeds(shared.clone());

        assert!(matches!(shared.lock().segments.next_work(&shared.config), SegmentWork::Wait(_)));
        shared.note_spare(&shared.lock());
        while !shared.is_stuck() {
            std::hint::spin_loop();
        }
        assert!(!shared.is_full(), "checkpoints will bring room");
        assert_eq!(room.missing(), 0, "more of the disk is of no use");

        // The same when the disk has no more space.
        shared.lock().segments.refused();
        assert!(shared.is_full());
        assert_eq!(room.missing(), 1 << 20);
    }
}
