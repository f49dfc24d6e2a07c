//! The newest state of a file system: the open batch on top of the committed batches, on top of
//! the checkpoint that is being written, on top of the last checkpoint.
//!
//! Changed rows stay in memory until their checkpoint. So redb gets a row once, however often it
//! has changed, and on another thread than the one that answers mounts.

use super::database::{Checkpoint, Database};
use super::dirty_data::{DirtyData, copy_over};
use super::journal::{BatchRows, Journal, RING_BYTES};
use super::pool_room::PoolRoom;
use super::volume_io::{PARALLEL, VolumeIo};
use super::{StorageError, blocking, spans};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use spline_files::Span;
use spline_process::clock::Moment;
use spline_tree::{
    Changes, Effects, Overlay, Piece, ReadPart, ReadPlan, RowError, Rows, Scan, Tree,
};
use spline_types::Fault;
use std::mem::take;
use std::sync::Arc;
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

/// A batch of so many bytes is committed at once.
const COMMIT_BYTES: usize = 1 << 20;
/// What requests may add to the open batch, which grows while another is committed.
const BATCH_ROW_BYTES_MAX: usize = 1 << 20;
const BATCH_ROWS_MAX: usize = 4096;
const BATCH_DATA_BYTES_MAX: usize = 16 << 20;
/// A checkpoint is due at either of these, and changes wait at twice as much. Each row may cost a
/// page, for which the tree keeps areas in reserve.
const CHECKPOINT_ROWS: usize = 8192;
const CHECKPOINT_JOURNAL_BYTES: u64 = RING_BYTES / 4;
/// The same while the pool has little room, because the journal may then need the reserve.
const SCARCE_JOURNAL_BYTES: u64 = 1 << 20;

/// Counts the batches since the file system was opened. The default is always durable.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct BatchNumber(u64);

/// The last checkpoint, with the changes that are being added to it.
struct Frozen(Arc<Overlay<Checkpoint>>);

impl Rows for Frozen {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, RowError> {
        self.0.get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8]) -> Scan<'_> {
        self.0.scan(from, to)
    }
}

pub(crate) struct Store {
    io: VolumeIo,
    pub(crate) pool: PoolRoom,
    rows: Overlay<Overlay<Frozen>>,
    database: Database,
    journal: Journal,
    /// What the open batch has got.
    row_bytes: usize,
    data: DirtyData,
    retired: Vec<Span>,
    /// It takes no further change.
    is_ended: bool,
    /// The data of the batch that is being committed.
    committing: DirtyData,
    committing_retired: Vec<Span>,
    open: BatchNumber,
    /// The newest batch for which somebody waits.
    awaited: BatchNumber,
    durable: watch::Sender<BatchNumber>,
    reads: TaskTracker,
}

impl Store {
    pub(super) fn new(
        io: VolumeIo,
        database: Database,
        checkpoint: Checkpoint,
        journal: Journal,
        changes: Changes,
    ) -> Self {
        let below = Frozen(Arc::new(Overlay::new(checkpoint)));
        let mut store = Self {
            io,
            pool: PoolRoom::default(),
            rows: Overlay::new(Overlay { changes, below }),
            database,
            journal,
            row_bytes: 0,
            data: DirtyData::default(),
            retired: Vec::new(),
            is_ended: false,
            committing: DirtyData::default(),
            committing_retired: Vec::new(),
            open: BatchNumber(1),
            awaited: BatchNumber::default(),
            durable: watch::Sender::default(),
            reads: TaskTracker::new(),
        };
        store.observe_pool(Moment::now());
        store
    }

    pub(crate) fn observe_pool(&mut self, now: Moment) {
        self.pool.observe(self.io.room(), self.io.reserve_writes(), now);
    }

    /// Whether a commit is under way while even the reserve refuses writes.
    pub(crate) fn is_commit_refused(&self) -> bool {
        self.durable_batch().0 + 1 < self.open.0 && self.io.refusal() == Some(Fault::NoSpace)
    }

    /// Those blocks of retired spans that a crash would leave without an owner too.
    pub(crate) fn durably_retired(&self, retired: Vec<Span>) -> Vec<Span> {
        spans::without(retired, [&self.retired[..], &self.committing_retired[..]].concat())
    }

    /// Begins to give the space of spans back. The result lacks those that were refused.
    pub(crate) fn discard(&self, spans: Vec<Span>) -> BoxFuture<'static, Result<Vec<Span>, Fault>> {
        let only_parts = self.pool.is_scarce();
        self.io.spawn(|io| io.discard(spans, only_parts))
    }

    pub(crate) fn rows(&self) -> &dyn Rows {
        &self.rows
    }

    pub(crate) fn io(&self) -> &VolumeIo {
        &self.io
    }

    pub(crate) fn database(&self) -> &Database {
        &self.database
    }

    /// Whether another change may be applied. If not, a commit or a checkpoint is due.
    pub(crate) fn has_room(&self) -> bool {
        self.is_below_limits(2)
    }

    /// As [`Self::has_room`], but leaves half of the batch to the server's own changes.
    pub(crate) fn has_room_for_requests(&self) -> bool {
        self.is_below_limits(1)
    }

    fn is_below_limits(&self, batches: usize) -> bool {
        !self.is_ended
            && self.row_bytes < batches * BATCH_ROW_BYTES_MAX
            && self.rows.changes.len() < batches * BATCH_ROWS_MAX
            && self.data.bytes() < batches * BATCH_DATA_BYTES_MAX
            && self.rows.below.changes.len() < 2 * CHECKPOINT_ROWS
            && self.journal.used_bytes() < 2 * self.checkpoint_journal_bytes()
    }

    fn checkpoint_journal_bytes(&self) -> u64 {
        if self.pool.is_scarce() { SCARCE_JOURNAL_BYTES } else { CHECKPOINT_JOURNAL_BYTES }
    }

    /// Takes the rows and the data of a change into the open batch.
    pub(crate) fn apply(&mut self, effects: &mut Effects) {
        let (rows, data) = (take(&mut effects.rows), take(&mut effects.data));
        self.is_ended |= effects.ends_batch;

        let sizes =
            rows.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, Bytes::len));
        self.row_bytes += sizes.sum::<usize>();
        self.rows.apply(rows);
        self.retired.append(&mut effects.retired);
        for piece in data {
            self.pool.note_data(&piece);
            self.data.insert(piece);
        }
    }

    pub(crate) fn has_changes(&self) -> bool {
        self.row_bytes > 0
    }

    /// The data of the open batch.
    pub(crate) fn uncommitted_data_bytes(&self) -> usize {
        self.data.bytes()
    }

    pub(crate) fn open_batch(&self) -> BatchNumber {
        self.open
    }

    /// The batch with the newest change.
    pub(crate) fn newest_batch(&self) -> BatchNumber {
        if self.has_changes() { self.open } else { BatchNumber(self.open.0 - 1) }
    }

    pub(crate) fn durable_batch(&self) -> BatchNumber {
        *self.durable.borrow()
    }

    /// Notes that somebody waits for a batch.
    pub(crate) fn hasten(&mut self, batch: BatchNumber) {
        self.awaited = self.awaited.max(batch);
    }

    /// Hastens a batch, and waits for its commit.
    pub(crate) fn committed(&mut self, batch: BatchNumber) -> impl Future<Output = ()> + use<> {
        self.hasten(batch);
        let durable = self.durable.clone();
        async move { drop(durable.subscribe().wait_for(|durable| *durable >= batch).await) }
    }

    /// Whether the open batch should not wait for more changes.
    pub(crate) fn is_commit_urgent(&self) -> bool {
        self.awaited >= self.open
            || self.is_ended
            || self.row_bytes + self.data.bytes() >= COMMIT_BYTES
            || self.rows.changes.len() >= BATCH_ROWS_MAX
    }

    /// Closes the open batch and begins to write it. One commit runs at a time.
    pub(crate) fn begin_commit(
        &mut self,
    ) -> Result<BoxFuture<'static, Result<(), Fault>>, StorageError> {
        let rows = BatchRows(take(&mut self.rows.changes));
        let batch = self.journal.append(&rows)?;
        self.committing = take(&mut self.data);
        self.committing_retired = take(&mut self.retired);
        self.pool.begin_commit();
        let data = self.committing.merged();

        // `data_before_record`
        let commit = self.io.spawn(async |io| {
            io.clone().write(data).await?;
            io.write(batch).await
        });
        self.rows.below.apply(rows.0);
        (self.row_bytes, self.is_ended) = (0, false);
        self.open.0 += 1;
        Ok(commit)
    }

    pub(crate) fn end_commit(&mut self) {
        self.committing = DirtyData::default();
        self.committing_retired.clear();
        self.pool.end_commit();
        self.observe_pool(Moment::now());
        self.durable.send_replace(BatchNumber(self.open.0 - 1));
    }

    pub(crate) fn is_journal_empty(&self) -> bool {
        self.journal.used_bytes() == 0
    }

    pub(crate) fn is_checkpoint_urgent(&self) -> bool {
        self.rows.below.changes.len() >= CHECKPOINT_ROWS
            || self.journal.used_bytes() >= self.checkpoint_journal_bytes()
    }

    /// Freezes the committed rows, and returns the work that stores them. No commit and no other
    /// checkpoint may be under way, so the journal has all that is frozen.
    pub(crate) fn begin_checkpoint(
        &mut self,
    ) -> Result<impl Future<Output = Result<Checkpoint, StorageError>> + use<>, StorageError> {
        debug_assert_eq!(self.durable_batch().0 + 1, self.open.0);
        let committed = &mut self.rows.below;
        let areas = Tree::new(committed).areas()?;

        let below = committed.below.0.below.clone();
        let frozen = Arc::new(Overlay { changes: take(&mut committed.changes), below });
        committed.below = Frozen(frozen.clone());

        let (database, position) = (self.database.clone(), self.journal.head);
        Ok(blocking(move || database.checkpoint(&frozen.changes, position, areas)))
    }

    /// What may be discarded of the journal before a checkpoint ends. The ring is larger than the
    /// reserve may be, so it is given back while the pool has little room.
    pub(crate) fn needless_journal(&self, checkpoint: &Checkpoint) -> Vec<Span> {
        if self.pool.is_scarce() {
            self.journal.parts_before(checkpoint.position)
        } else {
            Vec::new()
        }
    }

    pub(crate) fn end_checkpoint(&mut self, checkpoint: Checkpoint) {
        self.journal.tail = checkpoint.position;
        self.rows.below.below = Frozen(Arc::new(Overlay::new(checkpoint)));
    }

    /// Begins to read the data of a file, with all that has been written so far.
    pub(crate) fn read(&self, plan: ReadPlan) -> BoxFuture<'static, Result<Bytes, Fault>> {
        let parts = Vec::from_iter(plan.parts.into_iter().map(|part| {
            let mut dirty = DirtyData::default();
            let pieces = self.committing.within(part.span).chain(self.data.within(part.span));
            pieces.for_each(|piece| dirty.insert(piece));
            read_part(self.io.clone(), part, dirty.merged())
        }));

        let length = plan.length as usize;
        self.io.spawn(|_| {
            self.reads.track_future(async move {
                let parts: Vec<_> = stream::iter(parts).buffered(PARALLEL).try_collect().await?;
                Ok(whole_of(&parts, length).unwrap_or_else(|| {
                    let mut data = vec![0; length];
                    copy_over(&mut data, 0, &parts);
                    data.into()
                }))
            })
        })
    }

    /// Waits for the reads that have begun since the last call.
    pub(crate) fn reads_ended(&mut self) -> impl Future<Output = ()> + use<> {
        let reads = take(&mut self.reads);
        reads.close();
        async move { reads.wait().await }
    }
}

/// The address of the returned piece is its place in the read.
async fn read_part(io: VolumeIo, part: ReadPart, dirty: Vec<Piece>) -> Result<Piece, Fault> {
    let address = part.at.into();
    if let Some(data) = whole_of(&dirty, part.span.length as usize) {
        return Ok(Piece { address, data });
    }

    let stored = io.read(part.span).await?;
    if dirty.is_empty() {
        return Ok(Piece { address, data: stored });
    }
    let mut data = Vec::from(stored);
    copy_over(&mut data, part.span.address, &dirty);
    Ok(Piece { address, data: data.into() })
}

fn whole_of(pieces: &[Piece], length: usize) -> Option<Bytes> {
    pieces.first().filter(|piece| piece.data.len() == length).map(|piece| piece.data.clone())
}
