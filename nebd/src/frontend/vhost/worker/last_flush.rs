//! The flush before a queue stops or pauses.
//!
//! Part of the worker. A front-end sends no flush when its guest moves to another host, which
//! cannot read this host's cache. Every stop flushes, not only one with a dirty log: a guest that
//! is paused first migrates without another message. Must not know: the link.

use super::Worker;
use super::served_queue::LastFlush;
use crate::frontend::vhost::pending_request::PendingRequest;
use spline_types::{BlockOp, ByteRange, Fault};

impl Worker {
    /// Asks for a flush for each stopping or pausing queue whose requests are answered, if the
    /// cache may hold anything.
    pub(super) fn begin_last_flushes(&mut self) {
        for (queue, served) in &mut self.queues {
            if !served.is_drained() || served.last_flush != LastFlush::Due {
                continue;
            }
            let export = &self.setup.export;
            let may_cache = export.traits.volatile_cache && !export.read_only && !self.lost;
            if !may_cache || (self.has_flushed && self.table.unflushed().is_empty()) {
                served.last_flush = LastFlush::Over;
            } else if self.table.has_room(BlockOp::Flush, ByteRange::EMPTY) {
                self.table.admit(
                    BlockOp::Flush,
                    ByteRange::EMPTY,
                    false,
                    PendingRequest::LastFlush(*queue),
                    self.now,
                );
                served.last_flush = LastFlush::PendingRequest;
            }
        }
    }

    /// Lets a queue stop. The front-end cannot be told of an error, so a migration waits while the
    /// volume is only unavailable.
    pub(super) fn end_last_flush(&mut self, queue: u16, result: Result<(), Fault>) {
        let Some(served) = self.queues.get_mut(&queue) else { return };
        served.last_flush = LastFlush::Over;
        match result {
            Ok(()) => self.has_flushed = true,
            Err(Fault::Unavailable(_)) if served.queue.memory().is_logged() => {
                served.last_flush = LastFlush::Due
            }
            Err(fault) => tracing::error!(
                volume = self.setup.metrics.volume(),
                queue,
                %fault,
                "flush of a stopping queue failed; if the guest continues on another host, its \
                 last writes may be missing there"
            ),
        }
    }
}
