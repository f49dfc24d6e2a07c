//! NBD clients' requests to a file that the gateway has lent.
//!
//! Part of the event loop; replaces the link for requests. Data moves between the disk and the
//! buffers of the area without a copy. Must not know: sockets.

use super::{EventLoop, answer};
use crate::backend::inflight::Limits;
use crate::frontend::nbd::volume::Answer;
use spline_file::RawPiece;
use spline_types::{BlockOp, BlockRequest, Completion};
use std::rc::Rc;
use std::time::Instant;

/// Shortest read that goes through a pipe, bytes. For smaller ones the additional system calls take
/// longer than the copies.
const PIPED_MIN: u64 = 128 << 10;

impl EventLoop {
    /// Begins the requests that clients have sent. Gives the file back if the gateway has recalled
    /// it and no request is under way. Returns whether a client that was behind has read so much
    /// that its requests may continue.
    pub(super) fn begin_all(&mut self) -> anyhow::Result<bool> {
        let mut caught_up = false;
        if !self.backend.lent.is_there() {
            return Ok(false);
        }
        if self.backend.is_recalled() {
            self.backend.return_file().or_else(|why| self.link_failed(&why))?;
            return Ok(false);
        }

        while let Some(entry) = self.volume.inflight.peek_to_send(Limits::VOLUME)
            && self.backend.lent.may_begin(&entry.request)
        {
            let Some(entry) = self.volume.inflight.next_to_send(Limits::VOLUME) else { break };
            let BlockRequest { id, op, range, .. } = entry.request;
            if op == BlockOp::Read
                && range.length() >= PIPED_MIN
                && let Some(data) =
                    self.backend.lent.cached(range).and_then(|file| self.pipes.fill(file, range))
            {
                if let Ok(Some((origin, Ok(_)))) =
                    self.volume.end(id, Completion::Done(()), Vec::new())
                {
                    answer(
                        &mut self.connections,
                        &mut self.volume,
                        &origin,
                        Ok(Answer::PipedData(data)),
                    );
                }
                // The client can receive this data while the next request begins.
                caught_up |= self.flush_clients();
                continue;
            }
            let request = &entry.request;
            let buffer = &entry.context.data;
            let data = buffer.iter().filter(|_| request.op.carries_data());
            let pieces = data
                .flat_map(|data| data.pointers(0..data.length()))
                .map(|(start, length)| RawPiece { start, length });
            let goes_on = self.backend.lent.begin(request, pieces, buffer.as_ref().map(Rc::clone));
            if !goes_on {
                break;
            }
        }
        self.backend.lent.submit();
        Ok(caught_up)
    }

    /// Takes requests that have ended, and answers the clients.
    pub(super) fn answer_completions(&mut self) {
        if !self.backend.lent.has_completions() {
            return;
        }
        self.volume.now = Instant::now();
        let mut completions = self.backend.take_completions();
        for ended in completions.drain(..) {
            let (completion, found) = match ended.result {
                Ok(done) => {
                    let entry = self.volume.inflight.sent(ended.id);
                    if let Some((entry, data)) =
                        entry.and_then(|entry| Some((entry, entry.context.data.as_ref()?)))
                        && entry.request.op == BlockOp::Read
                        && done.moved < entry.request.range.length()
                    {
                        // The range extends past the end of the file. A request has at most 32 MiB.
                        data.write(
                            done.moved as usize,
                            &vec![0; data.length() - done.moved as usize],
                        );
                    }
                    (Completion::Done(()), done.extents)
                }
                Err(fault) => (Completion::Failed(fault), Vec::new()),
            };
            match self.volume.end(ended.id, completion, found) {
                Ok(Some((origin, result))) => {
                    answer(&mut self.connections, &mut self.volume, &origin, result);
                }
                Ok(None) | Err(_) => {
                    tracing::error!(
                        request = %ended.id, "an unknown request to the volume's file ended"
                    );
                }
            }
        }
        self.backend.recycle(completions);

        if self.backend.lent.has_new_sync_failure() {
            // The gateway must learn of a failed sync before the client does, because it must not
            // lend the file again. If the gateway is away, it is told later.
            let _ = self.report_counts();
        }
    }

    /// Sends the gateway the counts of what was done with its file.
    pub(super) fn report_counts(&mut self) -> anyhow::Result<()> {
        let told = self.backend.report(&self.volume.metrics, self.volume.inflight.load());
        told.or_else(|why| self.link_failed(&why))
    }
}
