//! The group commit: one task writes everything queued as one batch, makes it durable with one
//! sync, and notifies the callers. What was queued meanwhile is the next batch.
//!
//! Started by the handle's `open`. Knows the format and the disk; decides nothing about groups.
//!
//! `acked_is_durable`: `WalDone` is called only after the durable write has ended, and the next
//! batch is written only then. So only the last batch of a log can be torn. A failed write poisons
//! the log for good. The kernel may have dropped the data and marked it clean, so a successful
//! second attempt would prove nothing.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use spline_disk::{AlignedBuffer, DiskQueue};

use super::format::{self, BatchHeader, SECTOR, SEGMENT_HEADER};
use super::group_log::Location;
use super::queue::{Op, Pick, Room};
use super::segments::Segment;
use super::state::{self, Shared, State};

/// Where the next batch is written.
pub(super) struct Cursor {
    pub(super) segment: Arc<Segment>,
    pub(super) offset: u64,
}

/// The state of the committing task.
pub(super) struct Committer {
    pub(super) shared: Arc<Shared>,
    /// Random number of the log.
    pub(super) log: u64,
    /// Sequence of the next batch.
    pub(super) sequence: u64,
    /// The `oldest` of the last durable batch. Segments below it are free.
    pub(super) announced: u64,
    /// `None` until a new log has its first segment.
    pub(super) cursor: Option<Cursor>,
    pub(super) queue: DiskQueue,
}

/// A batch to write. It has no records if it only announces that segments are free.
struct Work {
    ops: Vec<Op>,
    oldest: u64,
}

/// What the committer does next.
enum Step {
    Write(Work),
    /// Lets other tasks run first.
    Yield,
    Sleep,
    End,
}

/// Also when the IO thread ends before the log is closed.
impl Drop for Committer {
    fn drop(&mut self) {
        let mut state = self.shared.lock();
        state.closing = true;
        state.committer_ended = true;
        drop(state);
        self.shared.segment_work.notify_one();
    }
}

impl Committer {
    /// Runs until the log is closed or has failed.
    pub(super) async fn run(mut self) {
        loop {
            match self.next_step() {
                Step::Write(work) => {
                    if !self.commit(work).await {
                        return;
                    }
                }
                Step::Yield => tokio::task::yield_now().await,
                Step::Sleep => self.shared.work.notified().await,
                Step::End => return self.end().await,
            }
        }
    }

    fn next_step(&mut self) -> Step {
        let shared = self.shared.clone();
        let mut state = shared.lock();
        loop {
            let room = self.room(&state);
            match state.queue.pick(room) {
                Pick::Batch(ops) => return Step::Write(Work { ops, oldest: state.oldest }),
                Pick::Roll => self.roll(&mut state),
                Pick::Again => return Step::Yield,
                Pick::Nothing => break,
            }
        }

        if self.should_announce(&state) {
            return Step::Write(Work { ops: Vec::new(), oldest: state.oldest });
        }
        let waits = state.queue.bytes() > 0 && !state.segments.blocked;
        if state.closing && !waits && state.pending_blobs.bytes() == 0 {
            return Step::End;
        }
        state.committer_sleeps = true;
        Step::Sleep
    }

    fn room(&self, state: &State) -> Room {
        Room {
            bytes: self
                .cursor
                .as_ref()
                .map_or(0, |cursor| cursor.segment.file.bytes() - cursor.offset),
            reserve: state.segments.reserve(),
            batch: self.shared.config.batch_bytes,
            can_roll: !state.segments.ready.is_empty(),
            scarce: state.segments.blocked,
        }
    }

    /// Continues in the next ready segment.
    fn roll(&mut self, state: &mut State) {
        let Some(segment) = state.segments.ready.pop_front() else { return };
        state.segments.live.push_back(segment.clone());
        state.segments.left = segment.file.bytes() - SEGMENT_HEADER as u64;
        self.cursor = Some(Cursor { segment, offset: SEGMENT_HEADER as u64 });
        state.reckon();
        self.shared.note_spare(state);
        self.shared.metrics.segments(&state.segments);
        self.shared.segment_work.notify_one();
    }

    /// Whether segments can be reused only after a batch has announced that they are free.
    fn should_announce(&self, state: &State) -> bool {
        state.oldest > self.announced
            && state.segments.live.front().is_some_and(|segment| segment.generation < state.oldest)
            && self.room(state).bytes >= SECTOR as u64
    }

    /// Ends the log. Records for which there was no room are refused. An empty batch at the end
    /// shows later that the last batch of records was complete, so that damage to it is not taken
    /// for a torn write.
    async fn end(&mut self) {
        let (left, oldest, seal) = {
            let mut state = self.shared.lock();
            (state.queue.drain(), state.oldest, self.room(&state).bytes >= SECTOR as u64)
        };
        for op in left {
            op.done.complete(Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "write-ahead log closed while full",
            )));
        }
        if seal {
            self.commit(Work { ops: Vec::new(), oldest }).await;
        }
    }

    /// Writes one batch. Returns false once the log has failed.
    async fn commit(&mut self, work: Work) -> bool {
        let Some(cursor) = &self.cursor else { return true };
        let segment = cursor.segment.clone();
        let offset = cursor.offset;
        let (batch, locations) = self.encode(&work, segment.generation, offset);
        let length = batch.as_ref().len();

        let write = segment.file.submit_durable(&self.queue, batch, offset);
        let (written, took) = self.shared.metrics.syncs.time(length, write).await;
        self.shared.metrics.sync_seconds.observe(took.as_secs_f64());
        if let Err(error) = written {
            tracing::error!(
                segment = segment.name,
                offset,
                %error,
                "write-ahead log failed and accepts nothing more"
            );
            self.fail(work.ops, &error);
            return false;
        }
        self.shared.metrics.batch_records.observe(work.ops.len() as f64);
        self.shared.metrics.batch_bytes.observe(length as f64);
        self.shared.metrics.written_bytes.inc_by(length as u64);

        self.cursor = Some(Cursor { segment, offset: offset + length as u64 });
        self.sequence += 1;
        self.shared.sequence.store(self.sequence, Ordering::Release);
        self.announced = work.oldest;
        self.publish(&work.ops, &locations);
        for op in work.ops {
            op.done.complete(Ok(()));
        }
        true
    }

    fn encode(&self, work: &Work, generation: u64, offset: u64) -> (AlignedBuffer, Vec<Location>) {
        let records: u64 = work.ops.iter().map(|op| op.length).sum();
        let mut buffer = AlignedBuffer::with_capacity(records as usize + 2 * SECTOR);
        format::start_batch(&mut buffer);
        let mut locations = Vec::with_capacity(work.ops.len());
        for op in &work.ops {
            let at = offset + buffer.as_ref().len() as u64;
            op.record.encode(op.group, &mut buffer);
            let length = offset + buffer.as_ref().len() as u64 - at;
            // Offsets and lengths fit into u32, because the configuration limits a segment to 1
            // GiB.
            locations.push(Location { generation, offset: at as u32, length: length as u32 });
        }
        let header = BatchHeader {
            length: 0,
            records: work.ops.len() as u32,
            log: self.log,
            generation,
            sequence: self.sequence,
            oldest: work.oldest,
        };
        format::finish_batch(&mut buffer, header);
        (buffer, locations)
    }

    fn publish(&self, ops: &[Op], locations: &[Location]) {
        let mut state = self.shared.lock();
        let mut reckon = false;
        for (op, location) in ops.iter().zip(locations) {
            reckon |= state.publish(op, *location);
        }
        state.segments.left = self.room(&state).bytes;
        state.shrink_cache();
        if reckon {
            state.reckon();
        }
        if state.segments.release(self.announced) {
            self.shared.metrics.segments(&state.segments);
            self.shared.segment_work.notify_one();
        }
        self.shared.note_spare(&state);
    }

    fn fail(&self, ops: Vec<Op>, error: &io::Error) {
        let mut state = self.shared.lock();
        let cause = error.to_string();
        state.failure = Some(cause.clone());
        self.shared.poisoned.store(true, Ordering::Release);
        self.shared.note_spare(&state);
        let mut queued = state.queue.drain();
        queued.extend(state.pending_blobs.drain());
        drop(state);
        self.shared.blob.notify_waiters();
        self.shared.failed.send_replace(Some(cause.clone()));
        for op in ops.into_iter().chain(queued) {
            op.done.complete(Err(state::failed(&cause)));
        }
    }
}
