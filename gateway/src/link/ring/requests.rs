//! The unanswered requests of a link with a ring, and how they are executed.
//!
//! Used by the link's `ring`. `complete_once`: a ticket identifies one request until it is removed.

use crate::engine::EngineAnswer;
use crate::engine::buffer::BufferPool;
use crate::link::fitting;
use crate::link::memory_regions::{SharedData, vanished};
use crate::session::admission::Permit;
use crate::session::{Session, hung_up};
use bytes::Bytes;
use spline_link::extents;
use spline_link::ring::RingAnswer;
use spline_types::lock::Mutex;
use spline_types::{BlockOp, BlockRequest, Completion, Fault, RequestId};
use std::os::fd::OwnedFd;
use std::sync::Weak;
use std::time::{Duration, Instant};

/// How long a check of the connection holds. In that time nebd can not have had its answer from
/// another gateway.
const CHECK_HOLDS: Duration = Duration::from_micros(100);
/// A check that takes longer than this is repeated.
const SUSPENSION_MIN: Duration = Duration::from_millis(1);

/// The connection to nebd. Reads that end together share one system call to check it.
#[derive(Default)]
pub(super) struct Connection {
    socket: Weak<OwnedFd>,
    open_at: Mutex<Option<Instant>>,
}

impl Connection {
    pub(super) fn new(socket: Weak<OwnedFd>) -> Self {
        Self { socket, open_at: Mutex::default() }
    }

    fn is_closed(&self, now: Instant) -> bool {
        let mut open_at = self.open_at.lock();
        if open_at.is_none_or(|at| now >= at + CHECK_HOLDS) {
            // A process is most often suspended at the end of a system call, such as this check.
            let is_closed =
                hung_up(&self.socket) || (now.elapsed() > SUSPENSION_MIN && hung_up(&self.socket));
            *open_at = (!is_closed).then_some(now);
        }
        open_at.is_none()
    }
}

/// A running request.
pub(super) struct RunningRequest {
    pub(super) request: BlockRequest,
    /// Returned when the request is dropped.
    #[allow(dead_code, reason = "held for its drop")]
    pub(super) permit: Permit,
    pub(super) since: Instant,
}

/// Why a request was not executed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum NotDone {
    Fault(Fault),
    /// nebd has disconnected, and will send the request again.
    Left,
}

impl From<Fault> for NotDone {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

/// Requests by ticket.
#[derive(Default)]
pub(super) struct Requests {
    entries: Vec<Option<RunningRequest>>,
    free: Vec<u32>,
    len: usize,
}

impl Requests {
    pub(super) fn insert(&mut self, ongoing: RunningRequest) -> u32 {
        self.len += 1;
        match self.free.pop() {
            Some(ticket) => {
                self.entries[ticket as usize] = Some(ongoing);
                ticket
            }
            None => {
                self.entries.push(Some(ongoing));
                // There are no more tickets than entries in a ring.
                (self.entries.len() - 1) as u32
            }
        }
    }

    pub(super) fn remove(&mut self, ticket: u32) -> Option<RunningRequest> {
        let ongoing = self.entries.get_mut(ticket as usize)?.take()?;
        self.free.push(ticket);
        self.len -= 1;
        Some(ongoing)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Removes all requests.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = RunningRequest> {
        self.len = 0;
        self.free.clear();
        std::mem::take(&mut self.entries).into_iter().flatten()
    }
}

/// Executes a request with a copy of its data. Returns how many bytes of extents were written
/// into its memory.
///
/// Read data is not copied to nebd after it has closed `connection`. If this process was suspended
/// in the meantime, another gateway may have answered the request, and the guest may have reused
/// the memory.
///
/// # Errors
/// The engine's fault; `Internal` if the memory has vanished; or `Left`.
pub(super) async fn execute(
    session: &Session,
    buffers: &BufferPool,
    connection: &Connection,
    request: BlockRequest,
    data: SharedData,
) -> Result<u32, NotDone> {
    let payload = match request.op {
        BlockOp::Write if data.len() > 0 => {
            let mut buffer = buffers.take(data.len());
            data.copy_out(buffer.as_mut_slice()).map_err(|_| vanished(&session.name))?;
            buffer.freeze()
        }
        _ => Bytes::new(),
    };
    match fitting(&request, session.execute(request, payload).await?)? {
        EngineAnswer::Done => Ok(0),
        EngineAnswer::Data(parts) => {
            let mut at = 0;
            for part in parts {
                bring(session, &data, connection, at, &part)?;
                at += part.len();
            }
            Ok(0)
        }
        EngineAnswer::Extents(list) => {
            let fit = data.len() / extents::EXTENT_BYTES;
            let bytes = extents::encode(&list[..list.len().min(fit)]);
            bring(session, &data, connection, 0, &bytes)?;
            // At most `EXTENTS_MAX` extents of twelve bytes.
            Ok(bytes.len() as u32)
        }
    }
}

/// Copies read data into nebd's memory, unless nebd has disconnected.
fn bring(
    session: &Session,
    data: &SharedData,
    connection: &Connection,
    at: usize,
    part: &[u8],
) -> Result<(), NotDone> {
    if connection.is_closed(Instant::now()) {
        Err(NotDone::Left)
    } else {
        data.copy_in(at, part).map_err(|_| vanished(&session.name).into())
    }
}

/// The answer to a request.
pub(super) fn answer(id: RequestId, result: Result<u32, Fault>) -> RingAnswer {
    match result {
        Ok(payload) => RingAnswer { id, completion: Completion::Done(()), payload },
        Err(fault) => RingAnswer { id, completion: Completion::Failed(fault), payload: 0 },
    }
}

/// The answer that tells nebd to send the request again.
pub(super) fn withdrawn(id: RequestId) -> RingAnswer {
    RingAnswer { id, completion: Completion::Withdrawn, payload: 0 }
}
