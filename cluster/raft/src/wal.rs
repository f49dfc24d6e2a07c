//! The write-ahead log of a data directory, shared by all its raft groups. Records of all groups
//! form one sequence of batches, and one sync makes a batch durable.
//!
//! Called by the log store of each group. Must not know: raft terms, the meaning of votes and
//! commands.
//!
//! The modules in the order in which a record passes them: `admission` (admits it before it is
//! proposed, which matters on a full disk) → the handle below → `state` (readable from here on) →
//! `pending_blobs` (`blob_writer` gives its large data to a [`BlobStore`]) → `queue` →
//! `committer` → [`format`] → [`disk`]. `segment_preparer` keeps segments ready. `reader` reads
//! entries that are no longer in the cache. `recovery` rebuilds the state from the files,
//! each a `segment_image`. `disk_headroom` tells other users of the disk what the log needs.
//!
//! Invariants: `acked_is_durable` (state, committer, recovery), `bounded` (every field of
//! [`WalConfig`]).

mod admission;
mod blob_writer;
mod cache;
mod committer;
pub mod disk;
mod disk_headroom;
mod entry;
pub mod format;
mod group_log;
mod interface;
mod metrics;
mod pending_blobs;
mod queue;
mod reader;
mod recovery;
mod segment_image;
mod segment_preparer;
mod segments;
mod state;
pub mod sync_latency;

use futures_util::FutureExt;
use spline_types::lock::Mutex;
use std::collections::HashMap;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use prometheus_client::registry::Registry;
use spline_disk::{DiskQueue, Engine, IoThread};
use tokio::runtime::Handle;

use crate::blob::BlobRef;
use crate::blob_store::BlobStore;
use crate::vocabulary::GroupId;
pub use admission::AdmissionPermit;
pub use disk_headroom::LogSpaceNeeds;
pub use entry::WalEntry;
pub use interface::{GroupLog, WalConfig, WalDone, WalError};
pub(crate) use reader::Recipient;

use committer::Committer;
use disk::{Directory, Disk};
use format::Record;
use metrics::Metrics;
use segment_preparer::{LoggedProblems, SegmentPreparer};
use state::{EntrySource, Shared, State};

/// The recovered log of each group.
pub type RecoveredLogs = HashMap<GroupId, GroupLog>;

/// Handle of an open log; cheap to clone. Dropping the last handle closes the log, after everything
/// queued was written.
#[derive(Clone)]
pub struct Wal {
    open: Arc<OpenLog>,
}

struct OpenLog {
    shared: Arc<Shared>,
    queue: DiskQueue,
    /// It ends after the committer.
    preparer: Mutex<Option<JoinHandle<()>>>,
}

impl Wal {
    /// Opens the log in `dir`, which is created if it does not exist, and recovers its groups.
    /// Blocks on the disk.
    pub fn open(
        dir: &Path,
        config: WalConfig,
        metrics: &mut Registry,
    ) -> Result<(Wal, RecoveredLogs), WalError> {
        Wal::open_on(Arc::new(Directory::open(dir)?), config, metrics)
    }

    /// Like [`Wal::open`], on any disk.
    pub fn open_on(
        disk: Arc<dyn Disk>,
        config: WalConfig,
        metrics: &mut Registry,
    ) -> Result<(Wal, RecoveredLogs), WalError> {
        config.ensure_valid()?;
        let found = recovery::recover(disk.as_ref(), &config)?;
        // Guests must not be able to guess this number, or their data could pass for a batch. std's
        // hasher gets its keys from the system.
        let log = found.log.unwrap_or_else(|| RandomState::new().build_hasher().finish());
        let recovered = found.groups.iter().map(|(id, group)| (*id, group.view.log())).collect();
        let metrics = Metrics::new(metrics);
        metrics.segments(&found.segments);
        let mut state = State::new(found.groups, found.segments, config.cache_bytes);
        let sector = disk.sector();
        state.segments.left = found.cursor.as_ref().map_or(0, |cursor| cursor.left(sector));

        let (queue, own_thread) = match config.queue.clone() {
            Some(queue) => (queue, None),
            None => {
                let thread = IoThread::start("wal-commit", Engine::IoUring).map_err(no_thread)?;
                (thread.queue().clone(), Some(thread))
            }
        };
        let shared = Arc::new(Shared::new(config, sector, metrics, state));
        shared.sequence.store(found.sequence, Ordering::Release);
        let committer = Committer {
            shared: shared.clone(),
            sequence: found.sequence,
            announced: found.announced,
            cursor: found.cursor,
            is_sealed: found.is_sealed,
            queue: queue.clone(),
        };
        queue.runtime().spawn(committer.run().boxed());

        let preparer = SegmentPreparer {
            shared: shared.clone(),
            disk,
            log,
            logged: LoggedProblems::default(),
        };
        let preparer = std::thread::Builder::new().name("wal-prepare".into()).spawn(move || {
            preparer.run();
            drop(own_thread);
        });
        let preparer = Mutex::new(Some(preparer.map_err(no_thread)?));
        Ok((Wal { open: Arc::new(OpenLog { shared, queue, preparer }) }, recovered))
    }

    /// From now on, large data of commands goes to `blob_store`. Must be called before entries are
    /// appended or read. What the log has named since before the start is claimed.
    pub fn attach(&self, blob_store: Arc<dyn BlobStore>) {
        let shared = &self.open.shared;
        shared.lock().groups.values().for_each(|group| group.view.claim(&*blob_store));
        // There is one blob store for the log's whole life.
        if shared.blob_store.set(blob_store.clone()).is_ok() {
            for _ in 0..blob_writer::TASKS {
                self.open
                    .queue
                    .runtime()
                    .spawn(blob_writer::run(shared.clone(), blob_store.clone()).boxed());
            }
        }
    }

    /// Queues entries and returns at once. They can be read from then on. `done` gets the outcome
    /// of the sync that covers them. Entries must continue the group's log without a gap; otherwise
    /// `done` gets `InvalidInput` and nothing is queued.
    pub fn append(&self, group: GroupId, mut entries: Vec<WalEntry>, done: WalDone) {
        let shared = &self.open.shared;
        if let Some(blob_store) = shared.blob_store.get() {
            for entry in &mut entries {
                entry.command.blob_ref =
                    blob_store.blob(&entry.command).map(BlobRef::new).unwrap_or_default();
            }
        }
        let mut state = shared.lock();
        let queued = match state.refusal() {
            Some(refusal) => Err((done, refusal)),
            None => state.append(group, entries, done, &shared.config),
        };
        match queued {
            Ok(()) => shared.queued(state),
            Err((done, error)) => {
                drop(state);
                done.complete(Err(error));
            }
        }
    }

    /// Queues a vote (at most 64 KiB). The latest vote is kept until the group is removed.
    pub fn save_vote(&self, group: GroupId, vote: Bytes, done: WalDone) {
        self.control(group, Record::Vote(vote), done);
    }

    /// Removes every entry after `index`, or all entries for `None`. Reads see this at once.
    pub fn truncate_after(&self, group: GroupId, index: Option<u64>, done: WalDone) {
        self.open.shared.metrics.truncations.inc();
        self.control(group, Record::Truncate(index.map_or(0, |index| index + 1)), done);
    }

    /// Removes entries up to and including `upto` and keeps `state` (at most 64 KiB) with that.
    /// After a snapshot was installed, `upto` may be higher than the last entry. The purge becomes
    /// durable with the next sync, so never later than anything queued after it.
    pub fn purge(&self, group: GroupId, upto: u64, state: Bytes) {
        self.control(group, Record::Purge(upto, state), WalDone::Nobody);
    }

    /// Deletes everything that the log has of the group: entries, vote, purge state.
    pub fn remove_group(&self, group: GroupId, done: WalDone) {
        self.control(group, Record::Remove, done);
    }

    fn control(&self, group: GroupId, record: Record, done: WalDone) {
        let shared = &self.open.shared;
        let mut state = shared.lock();
        let refusal = state.refusal().or_else(|| interface::too_large(&record));
        match refusal {
            None => {
                state.control(group, record, done);
                shared.queued(state);
            }
            Some(error) => {
                drop(state);
                done.complete(Err(error));
            }
        }
    }

    /// Reads the entries of `range` that exist, in order, up to `max_bytes` but at least one. They
    /// come from memory, or else from the disk, which blocks. A record that is damaged or
    /// unreadable is `InvalidData`.
    pub fn read(
        &self,
        group: GroupId,
        range: Range<u64>,
        max_bytes: u64,
    ) -> io::Result<Vec<WalEntry>> {
        self.read_for(Recipient::Peer, group, range, max_bytes)
    }

    pub(crate) fn read_for(
        &self,
        recipient: Recipient,
        group: GroupId,
        range: Range<u64>,
        max_bytes: u64,
    ) -> io::Result<Vec<WalEntry>> {
        let found = self.open.shared.lock().find(group, range.start, range.end, max_bytes);
        let on_disk =
            found.iter().filter(|found| matches!(found, EntrySource::OnDisk { .. })).count();
        self.open.shared.metrics.disk_reads.inc_by(on_disk as u64);
        reader::load(group, found, self.open.shared.sector, recipient).inspect_err(|error| {
            if error.kind() == io::ErrorKind::InvalidData {
                self.open.shared.metrics.damaged_reads.inc();
            }
        })
    }

    /// Like [`Wal::read`], but returns `None` instead of reading from the disk. For callers that
    /// must not block.
    pub fn read_cached(
        &self,
        group: GroupId,
        range: Range<u64>,
        max_bytes: u64,
    ) -> Option<Vec<WalEntry>> {
        let found = self.open.shared.lock().find(group, range.start, range.end, max_bytes);
        let cached = |found| match found {
            EntrySource::Cached(entry) => Some(entry),
            EntrySource::OnDisk { .. } => None,
        };
        found.into_iter().map(cached).collect()
    }

    /// Frees the memory of the durable entries of `range`, because they will probably not be read
    /// again.
    pub fn uncache(&self, group: GroupId, range: Range<u64>) {
        self.open.shared.lock().uncache(group, range);
    }

    /// Whether the place of all data exists that lies outside of the log and that the group's
    /// entries name.
    pub fn has_all_blobs(&self, group: GroupId) -> bool {
        let found = self.open.shared.lock().find(group, 0, u64::MAX, u64::MAX);
        found.iter().all(|found| match found {
            EntrySource::Cached(_) => true,
            EntrySource::OnDisk { blob_ref, .. } => {
                blob_ref.get().is_none_or(|(_, blob)| blob.is_there())
            }
        })
    }

    /// Returns what the log has of the group now, including queued records; `None` if it has
    /// nothing.
    pub fn group(&self, group: GroupId) -> Option<GroupLog> {
        self.open.shared.lock().groups.get(&group).map(|owner| owner.view.log())
    }

    /// Returns the groups of which the log has any record.
    pub fn groups(&self) -> Vec<GroupId> {
        self.open.shared.lock().groups.keys().copied().collect()
    }

    /// Returns index and length in bytes of each of the group's entries, in order.
    pub fn lengths(&self, group: GroupId) -> Vec<(u64, u64)> {
        self.open
            .shared
            .lock()
            .groups
            .get(&group)
            .map(|owner| owner.view.lengths())
            .unwrap_or_default()
    }

    /// The last entry of a group whose blob lies outside of the log.
    pub fn last_with_blob(&self, group: GroupId) -> Option<u64> {
        self.open.shared.lock().groups.get(&group).and_then(|owner| owner.view.last_with_blob())
    }

    /// While the log is longer than its limit or can not grow, returns the groups whose entries
    /// keep the oldest segments in use, each with the last such entry. The caller makes checkpoints
    /// and purges up to there. Empty otherwise.
    pub fn pinning(&self) -> Vec<(GroupId, u64)> {
        self.open.shared.lock().pinning(self.open.shared.config.limit_bytes)
    }

    /// The sequence of the next batch. All batches before it are durable.
    pub fn sequence(&self) -> u64 {
        self.open.shared.sequence.load(Ordering::Acquire)
    }

    /// Whether the log can not grow, or has twice its limit. Entries that are only kept for others
    /// must then go.
    pub fn is_overgrown(&self) -> bool {
        let shared = &self.open.shared;
        let segments = &shared.lock().segments;
        segments.blocked || segments.live_bytes() > 2 * shared.config.limit_bytes
    }

    /// Returns false if the log has failed, or if little is left of the last segment and no other
    /// can be made. Writes then wait for checkpoints. Turns true again by itself.
    pub fn spare(&self) -> bool {
        self.open.shared.spare.load(Ordering::Relaxed)
    }

    /// Asks for room before entries of `bytes` are proposed or accepted from a peer. `None` means
    /// that they must wait or be refused.
    pub fn admit(&self, bytes: u64) -> Option<AdmissionPermit> {
        self.open.shared.admission.admit(bytes)
    }

    /// Like [`Wal::admit`], but waits up to `patience`.
    pub async fn admit_within(&self, bytes: u64, patience: Duration) -> Option<AdmissionPermit> {
        self.open.shared.admission.admit_within(bytes, patience).await
    }

    /// Whether the log has had no room for so long that checkpoints will not help. Somebody must
    /// free disk space.
    pub fn is_full(&self) -> bool {
        self.open.shared.is_full()
    }

    /// The queue of the log's disk.
    pub fn queue(&self) -> &DiskQueue {
        &self.open.queue
    }

    /// Returns what the log needs of its disk, now and later.
    pub fn room(&self) -> LogSpaceNeeds {
        LogSpaceNeeds(self.open.shared.clone())
    }

    /// True once a write or sync has failed. All appends fail from then on, and the process must
    /// give up its leaderships.
    pub fn poisoned(&self) -> bool {
        self.open.shared.poisoned.load(Ordering::Acquire)
    }

    /// Waits until the log is [poisoned](Wal::poisoned), and returns the reason.
    pub async fn failed(&self) -> String {
        let mut failed = self.open.shared.failed.subscribe();
        let cause = failed.wait_for(Option::is_some).await;
        cause.ok().and_then(|cause| cause.clone()).unwrap_or_default()
    }

    /// Writes everything queued, and waits for that. Later appends fail. Calling it again does
    /// nothing. Blocks.
    pub fn close(&self) {
        self.open.begin_closing();
        self.open.join();
    }
}

impl OpenLog {
    fn begin_closing(&self) {
        let mut state = self.shared.lock();
        state.closing = true;
        self.shared.queued(state);
        self.shared.segment_work.notify_one();
        self.shared.blob.notify_waiters();
    }

    fn join(&self) {
        let preparer = self.preparer.lock().take();
        if preparer.is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("a write-ahead log thread panicked");
        }
    }
}

impl Drop for OpenLog {
    fn drop(&mut self) {
        self.begin_closing();
        // The last handle may be dropped on the committer's own thread, which can not wait for it.
        if !Handle::try_current().is_ok_and(|current| current.id() == self.queue.runtime().id()) {
            self.join();
        }
    }
}

fn no_thread(source: io::Error) -> WalError {
    WalError::Io { action: "start thread", path: "wal".into(), source }
}
