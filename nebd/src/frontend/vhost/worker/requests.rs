//! Turns chains into requests, and answers requests.
//!
//! Part of the worker. `complete_once`: each fetched chain is either admitted to the in-flight
//! table or answered here at once. `bounded`: a chain is fetched only if the table has a free entry
//! for it. Must not know: the link.

use super::served_queue::ServedQueue;
use super::{FETCHES_PER_ITERATION, SPARE_SEGMENTS_MAX, Worker};
use crate::backend::export_info::Export;
use crate::backend::inflight::Entry;
use crate::frontend::vhost::pending_request::{GuestRequest, PendingRequest};
use spline_link::queue_loan::ChainId;
use spline_link::ring::PIECES_MAX;
use spline_types::limits::VOLUME_INFLIGHT_REQUESTS;
use spline_types::{BlockOp, ByteRange, Fault, Invalid};
use spline_virtqueue::queue::{Chain, QueueError};
use spline_virtqueue::request::{self, Command, Disk, parse};
use spline_virtqueue::status_codes::{BlkStatus, blk_status};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// For a request in more pieces than a link can carry, which is more than the device announces.
const TOO_LARGE: Fault = Fault::Invalid(Invalid::TooLarge);

fn pieces_of(chain: &Chain) -> usize {
    chain.readable.len().max(chain.writable.len())
}

impl Worker {
    /// Fetches chains from all queues. Returns whether the table has room for more.
    pub(super) fn fetch_all(&mut self) -> bool {
        if !self.known && !self.lost {
            return false;
        }

        let mut broken = Vec::new();
        let mut chain = std::mem::take(&mut self.chain);
        let mut room = true;
        let mut queues = std::mem::take(&mut self.queues);
        for (number, served) in &mut queues {
            for _ in 0..FETCHES_PER_ITERATION {
                room = self.table.has_room(BlockOp::Flush, ByteRange::EMPTY);
                if !room || !served.is_open() {
                    break;
                }
                served.queue.ignore();
                match served.queue.fetch(&mut chain).and_then(|any| {
                    if any {
                        self.take(*number, served, &mut chain).map(|()| true)
                    } else {
                        Ok(false)
                    }
                }) {
                    Ok(true) => served.outside_since = None,
                    Ok(false) => break,
                    Err(QueueError::Outside(_)) if served.may_come(self.now) => break,
                    Err(why) => {
                        broken.push((*number, why));
                        break;
                    }
                }
            }
        }

        self.chain = chain;
        self.queues = queues;
        for (queue, why) in broken {
            self.break_down(queue, why);
        }
        room
    }

    /// Admits a fetched chain to the table, or answers it at once.
    pub(super) fn take(
        &mut self,
        number: u16,
        served: &mut ServedQueue,
        chain: &mut Chain,
    ) -> Result<(), QueueError> {
        let memory = Arc::clone(served.queue.memory());
        self.setup.export.geometry.size = self.setup.size.load(Ordering::Acquire);
        let Export { geometry, read_only, .. } = self.setup.export;
        let parsed = if memory.is_damaged() {
            Err(QueueError::Truncated)
        } else {
            parse(chain, &memory, Disk { geometry, read_only }, served.writethrough)
        };
        let (command, status) = parsed.inspect_err(|_| served.queue.forget(chain.head))?;
        let command =
            if pieces_of(chain) > PIECES_MAX { Command::Refused(TOO_LARGE) } else { command };

        let original = (served.returned > 0).then_some(ChainId { queue: number, head: chain.head });
        served.returned = served.returned.saturating_sub(1);
        served.loan.note_fetch(self.now);

        let (written, outcome) = match command {
            Command::Block { op, range, fua } if !self.lost => {
                let mut data = self.spare.pop().unwrap_or_default();
                std::mem::swap(
                    &mut data,
                    if op == BlockOp::Read { &mut chain.writable } else { &mut chain.readable },
                );
                let guest = GuestRequest {
                    queue: number,
                    head: chain.head,
                    memory,
                    data,
                    status,
                    abandoned: false,
                };
                let client = original.map_or(0, ChainId::client);
                self.table.admit_of(client, op, range, fua, PendingRequest::Guest(guest), self.now);
                if let Some(answered) = self.answered.take() {
                    self.polling.learn(self.now.saturating_duration_since(answered));
                }
                return Ok(());
            }
            Command::Block { op, .. } => (0, self.table.unflushed().fenced(op)),
            Command::Serial => {
                let serial = self.setup.serial.get().map_or("", String::as_str);
                let written = request::write_serial(&memory, &chain.writable, serial);
                // After the write: the front-end may copy the page as soon as it is marked.
                memory.log(&chain.writable, &memory);
                (written, Ok(()))
            }
            Command::Nothing => (0, Ok(())),
            Command::Refused(fault) => (0, Err(fault)),
        };

        if let Err(fault) = outcome {
            self.setup.metrics.refused(fault);
        }
        request::answer(&memory, status, outcome.map_or_else(blk_status, |()| BlkStatus::Ok));
        memory.log(&[status], &memory);
        served.queue.add_used(chain.head, written + 1);
        Ok(())
    }

    /// Fails a request that has left the table without an answer from the gateway.
    pub(super) fn fail(&mut self, entry: Entry<PendingRequest>, fault: Fault) {
        let fails =
            fault != Fault::Fenced || self.table.unflushed().fenced(entry.request.op).is_err();
        if matches!(&entry.context, PendingRequest::Guest(guest) if !guest.abandoned) && fails {
            self.setup.metrics.log(fault);
        }
        self.answer(entry, Err(fault));
    }

    /// Answers a request that has left the table, unless its front-end has disconnected.
    pub(super) fn answer(&mut self, entry: Entry<PendingRequest>, mut result: Result<(), Fault>) {
        let request = &entry.request;
        let volatile_cache = self.setup.export.traits.volatile_cache;
        result = self.table.unflushed().ended(request, entry.mark, volatile_cache, result);

        let mut guest = match entry.context {
            PendingRequest::Guest(guest) => guest,
            PendingRequest::LastFlush(queue) => return self.end_last_flush(queue, result),
            PendingRequest::Probe => return,
        };
        if request.op == BlockOp::Write && guest.memory.is_damaged() {
            // Part of the guest's memory vanished and was replaced by zeros, which may have been
            // written.
            self.setup.metrics.log(Fault::Internal);
            result = Err(Fault::Internal);
        }

        self.setup.metrics.answered(
            request.op,
            request.range.length(),
            self.now - entry.started,
            &result,
        );

        if !guest.abandoned
            && let Some(served) = self.queues.get_mut(&guest.queue)
        {
            let read = if request.op == BlockOp::Read && result.is_ok() {
                request.range.length()
            } else {
                0
            };
            request::answer(
                &guest.memory,
                guest.status,
                result.map_or_else(blk_status, |()| BlkStatus::Ok),
            );
            // The dirty log belongs to the current memory: a migration may have begun since the
            // request.
            let now = served.queue.memory();
            // A read that failed may have filled a part of its buffer.
            if request.op == BlockOp::Read {
                now.log(&guest.data, &guest.memory);
            }
            now.log(&[guest.status], &guest.memory);
            // A read has at most 32 MiB.
            served.queue.add_used(guest.head, read as u32 + 1);
        }

        if guest.data.capacity() <= SPARE_SEGMENTS_MAX
            && self.spare.len() < VOLUME_INFLIGHT_REQUESTS
        {
            guest.data.clear();
            self.spare.push(guest.data);
        }
    }
}
