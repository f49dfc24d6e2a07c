//! A worker's requests to a file that the gateway has lent.
//!
//! Part of the worker; replaces `link` for requests. Data moves between the disk and the guest's
//! memory without a copy. Must not know: virtqueues.

use super::Worker;
use crate::backend::inflight::{Limits, Outcome};
use crate::frontend::vhost::pending_request::{GuestRequest, PendingRequest};
use spline_file::RawPiece;
use spline_types::{BlockOp, Completion};
use std::sync::Arc;
use std::time::Instant;

/// Zeros for the part of a read past the end of the file, written in pieces of this size.
static ZEROS: [u8; 4096] = [0; 4096];

impl Worker {
    /// Begins the requests that the guest has made. Gives the file back if the gateway has recalled
    /// it and no request is under way.
    pub(super) fn begin_all(&mut self) -> anyhow::Result<()> {
        if self.backend.is_recalled() {
            return self.backend.return_file().or_else(|why| self.link_failed(&why));
        }

        while let Some(entry) = self.table.peek_to_send(Limits::VOLUME)
            && self.backend.lent.may_begin(&entry.request)
        {
            let Some(entry) = self.table.next_to_send(Limits::VOLUME) else { break };
            let (request, guest) = match &entry.context {
                PendingRequest::Guest(guest) => (&entry.request, Some(guest)),
                PendingRequest::Probe | PendingRequest::LastFlush(_) => (&entry.request, None),
            };
            let data = guest.filter(|_| request.op.carries_data());
            let pieces = data.into_iter().flat_map(|guest| {
                guest.data.iter().map(|segment| {
                    let piece = guest.memory.iovec(*segment);
                    RawPiece { start: piece.iov_base.cast(), length: piece.iov_len }
                })
            });
            let goes_on = self.backend.lent.begin(
                request,
                pieces,
                guest.map(|guest| Arc::clone(&guest.memory)),
            );
            if !goes_on {
                break;
            }
        }
        self.backend.lent.submit();
        Ok(())
    }

    /// Takes requests that have ended, and answers the guest.
    pub(super) fn answer_completions(&mut self) {
        if !self.backend.lent.has_completions() {
            return;
        }
        self.now = Instant::now();
        let mut completions = self.backend.take_completions();
        for ended in completions.drain(..) {
            let Outcome::Answer(entry) = self.table.complete(ended.id, &Completion::Done(()))
            else {
                tracing::error!(
                    request = %ended.id, "an unknown request to the volume's file ended"
                );
                continue;
            };
            if let (Ok(done), PendingRequest::Guest(guest)) = (&ended.result, &entry.context)
                && entry.request.op == BlockOp::Read
                && done.moved < entry.request.range.length()
            {
                guest.zero_from(done.moved);
            }
            self.answer(entry, ended.result.map(drop));
        }
        self.backend.recycle(completions);

        if self.backend.lent.has_new_sync_failure() {
            // The gateway must learn of a failed sync before the guest does, because it must not
            // lend the file again. If the gateway is away, it is told later.
            let _ = self.report_counts();
        }
    }

    /// Sends the gateway the counts of what was done with its file.
    pub(super) fn report_counts(&mut self) -> anyhow::Result<()> {
        let told = self.backend.report(&self.setup.metrics, self.table.load());
        told.or_else(|why| self.link_failed(&why))
    }
}

impl GuestRequest {
    /// Fills the request's memory with zeros from byte `at` on, because its range extends past the
    /// end of the file.
    fn zero_from(&self, at: u64) {
        let mut skip = at;
        for segment in self.data.iter().filter(|_| !self.abandoned) {
            let gone = skip.min(segment.length.into());
            skip -= gone;
            let mut rest = segment.skip(gone as u32);
            while rest.length > 0 {
                let part = ZEROS.len().min(rest.length as usize);
                self.memory.write(rest, 0, &ZEROS[..part]);
                rest = rest.skip(part as u32);
            }
        }
    }
}
