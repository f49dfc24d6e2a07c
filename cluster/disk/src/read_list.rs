//! Reads that end in one list, for a task that has many under way and wants no future for each.
//!
//! Must not know: why a read has failed. The caller repeats it with [`DiskQueue::read`], which
//! tells.

use crate::request::{Done, Operation};
use crate::{AlignedBuffer, DiskQueue};
use std::fs::File;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;
use tokio::sync::mpsc;

/// Bytes of a file.
#[derive(Debug)]
pub struct FileRange {
    /// The file.
    pub file: Arc<File>,
    /// The offset of the first byte.
    pub at: u64,
    /// How many.
    pub bytes: usize,
}

/// A read that has ended.
pub struct EndedRead {
    /// As given to [`ReadList::begin`].
    pub tag: usize,
    /// It has fewer bytes than were asked for if the read has failed.
    pub data: AlignedBuffer,
    /// The disk has reported an error.
    pub has_failed: bool,
}

/// The reads of one task. The task limits their number (`bounded`).
pub struct ReadList {
    queue: DiskQueue,
    sender: mpsc::UnboundedSender<EndedRead>,
    ended: mpsc::UnboundedReceiver<EndedRead>,
}

impl ReadList {
    /// An empty list for reads through `queue`.
    pub fn new(queue: DiskQueue) -> Self {
        let (sender, ended) = mpsc::unbounded_channel();
        Self { queue, sender, ended }
    }

    /// Begins a read into the memory of a buffer. It ends exactly once.
    pub fn begin(&self, tag: usize, range: FileRange, mut into: AlignedBuffer, now: Instant) {
        into.clear();
        let FileRange { file, at, bytes } = range;
        let done = Done::List(Reporter { list: Some(self.sender.clone()), tag });
        self.queue.begin_read(file, at, Operation::Read { into, bytes }, done, now);
    }

    /// The next read that has ended.
    pub fn poll_ended(&mut self, cx: &mut Context<'_>) -> Poll<EndedRead> {
        self.ended.poll_recv(cx).map(|ended| {
            let ended = ended.expect("the list has a sender itself");
            self.queue.metrics.read_bytes.inc_by(ended.data.as_ref().len() as u64);
            self.queue.metrics.errors.inc_by(ended.has_failed.into());
            ended
        })
    }
}

/// Ends a read in its list: without data, if the request is dropped.
pub(crate) struct Reporter {
    list: Option<mpsc::UnboundedSender<EndedRead>>,
    tag: usize,
}

impl Reporter {
    pub(crate) fn report(mut self, data: AlignedBuffer, has_failed: bool) {
        self.send(data, has_failed);
    }

    fn send(&mut self, data: AlignedBuffer, has_failed: bool) {
        if let Some(list) = self.list.take() {
            // The task may have ended.
            let _ = list.send(EndedRead { tag: self.tag, data, has_failed });
        }
    }
}

impl Drop for Reporter {
    fn drop(&mut self) {
        self.send(AlignedBuffer::default(), false);
    }
}
