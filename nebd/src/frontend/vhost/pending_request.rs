//! What the in-flight table keeps for a guest's request, and how such a request ends.
//!
//! Used by the worker and by [`ring_transport`](super::ring_transport). Must not know: virtqueues,
//! sockets. `complete_once`: an answer that fits no sent request ends the link.

use crate::backend::inflight::{Entry, Inflight, Outcome};
use crate::backend::link::LinkDown;
use crate::backend::link::frames::QueueNews;
use spline_types::{Completion, Fault, RequestId, Unavailable};
use spline_virtqueue::memory::{GuestMemory, Segment};
use std::sync::Arc;

/// What the in-flight table keeps for a request.
#[derive(Debug)]
pub(crate) enum PendingRequest {
    /// A guest's request.
    Guest(GuestRequest),
    /// A request of the worker itself. Its answer proves that everything sent earlier on another
    /// link has ended.
    Probe,
    /// The flush before this queue stops.
    LastFlush(u16),
}

/// A guest's request.
#[derive(Debug)]
pub(crate) struct GuestRequest {
    /// The queue that it came from.
    pub queue: u16,
    /// Its chain.
    pub head: u16,
    /// The guest's memory at the time of the request.
    pub memory: Arc<GuestMemory>,
    /// The data to write, or the place for the data to read.
    pub data: Vec<Segment>,
    /// The place of the status byte.
    pub status: Segment,
    /// The front-end that made the request has disconnected or reset the device. Its memory must
    /// not be touched any more.
    pub abandoned: bool,
}

/// What has come.
pub(crate) enum Event {
    /// A request has ended.
    Ended(Entry<PendingRequest>, Result<(), Fault>),
    /// The volume has a new size, bytes.
    Resized(u64),
    /// Another gateway process has taken the link over. Withdrawn requests must be sent again.
    Renewed,
    /// It concerns lent queues.
    Queues(QueueNews),
}

/// Ends a request with the gateway's completion.
pub(super) fn end(
    id: RequestId,
    completion: Completion,
    table: &mut Inflight<PendingRequest>,
    on: &mut impl FnMut(Event),
) -> Result<(), LinkDown> {
    let result = match completion {
        Completion::Done(()) => Ok(()),
        Completion::Failed(fault) => Err(fault),
        Completion::Withdrawn => Err(Fault::Unavailable(Unavailable::Unreachable)),
    };
    match table.complete(id, &completion) {
        Outcome::Answer(entry) => on(Event::Ended(entry, result)),
        // Withdrawn: it will be sent again on the next link, and the guest is not told.
        Outcome::Kept => {}
        Outcome::Unknown => return Err(LinkDown::WrongAnswer(id)),
    }
    Ok(())
}
