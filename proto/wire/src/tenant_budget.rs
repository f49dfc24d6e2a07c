//! The memory that the chunk requests of one tenant may take in a server, from the first byte of a
//! request to the last byte of its reply (`bounded`).
//!
//! Called by the listeners of chunkserver and worker. A tenant that has used its budget is not
//! refused: its connections are not read until there is room.

use crate::chunk_messages::decode_request_with;
use crate::connection::{FrameReceiver, FrameSender};
use crate::error::WireError;
use crate::frame::{Frame, Kind};
use crate::outbox::NARROW_BYTES;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use spline_types::lock::Mutex;
use spline_types::{ChunkOp, TenantId};
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The budget of each tenant: a quarter of what a chunkserver has for all requests.
pub const TENANT_BYTES: usize = 64 << 20;
/// What the smallest request counts, because it keeps a read buffer alive. So a tenant has at most
/// 512 requests, a quarter of what a copyset takes.
const REQUEST_BYTES_MIN: usize = crate::connection::READ_BYTES;

/// The budgets of all tenants that have connected.
#[derive(Debug, Default)]
pub struct TenantBudgets(Mutex<HashMap<TenantId, Arc<Semaphore>>>);

impl TenantBudgets {
    /// Wraps a connection. One without a tenant has no limit here.
    pub fn meter(
        &self,
        tenant: Option<TenantId>,
        sender: &FrameSender,
        mut receiver: FrameReceiver,
    ) -> MeteredReceiver {
        let budget = tenant.map(|tenant| {
            sender.narrow();
            receiver.limit_payloads(NARROW_BYTES);
            let mut all = self.0.lock();
            Arc::clone(all.entry(tenant).or_insert_with(|| Arc::new(Semaphore::new(TENANT_BYTES))))
        });
        MeteredReceiver { receiver, budget, frame: None, waiting: None, permit: None }
    }
}

/// Receives a frame only if its sender's budget has room for it.
pub struct MeteredReceiver {
    receiver: FrameReceiver,
    budget: Option<Arc<Semaphore>>,
    /// A short frame that waits for its permit. A long one waits in the socket.
    frame: Option<Frame>,
    /// Kept between calls, so that the connection keeps its turn.
    waiting: Option<BoxFuture<'static, OwnedSemaphorePermit>>,
    permit: Option<OwnedSemaphorePermit>,
}

impl MeteredReceiver {
    /// As [`FrameReceiver::next`]. Tells the peer that this side is alive while it waits for room.
    /// Cancel safe.
    ///
    /// # Errors
    /// As there.
    pub async fn next(
        &mut self,
        sender: &FrameSender,
    ) -> Result<Option<(Frame, Charge)>, WireError> {
        let Some(budget) = &self.budget else {
            return Ok(self.receiver.next().await?.map(|frame| (frame, Charge(None))));
        };
        loop {
            while let Some(waiting) = &mut self.waiting {
                tokio::select! {
                    biased;
                    permit = waiting => (self.permit, self.waiting) = (Some(permit), None),
                    () = sender.keep_alive() => {}
                }
            }

            let paid = self.permit.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
            self.receiver.limit_payloads(paid.max(NARROW_BYTES));
            let received = match self.frame.take() {
                Some(frame) => Ok(Some(frame)),
                None => self.receiver.next().await,
            };
            let bytes = match received {
                Ok(Some(frame)) if paid > 0 => {
                    self.receiver.limit_payloads(NARROW_BYTES);
                    return Ok(Some((frame, Charge(self.permit.take()))));
                }
                Ok(Some(frame)) => cost(self.frame.insert(frame)),
                Err(WireError::TooLong { bytes }) => bytes,
                ended => return ended.map(|_| None),
            };

            let bytes = bytes.clamp(REQUEST_BYTES_MIN, TENANT_BYTES) as u32;
            self.permit = Arc::clone(budget).try_acquire_many_owned(bytes).ok();
            if self.permit.is_none() {
                let turn = Arc::clone(budget).acquire_many_owned(bytes);
                self.waiting = Some(Box::pin(async { turn.await.expect("it is never closed") }));
            }
        }
    }

    /// The connection, for a relay. It takes only short frames of a tenant.
    pub fn into_inner(self) -> FrameReceiver {
        self.receiver
    }
}

/// The bytes that a request or its reply may have. A read with a payload is invalid.
fn cost(frame: &Frame) -> usize {
    match decode_request_with(&frame.meta) {
        Ok((command, _)) if command.op == ChunkOp::Read => command.range.length() as usize,
        _ => frame.payload_bytes(),
    }
}

/// The part of a budget that one request holds.
pub struct Charge(Option<OwnedSemaphorePermit>);

impl Charge {
    /// Sends the reply, and keeps the charge until few of its bytes are left in the queue. A peer
    /// that has disconnected needs no answer.
    pub async fn reply(self, sender: &FrameSender, reply: Frame) {
        let is_long = self.0.is_some() && reply.payload_bytes() > NARROW_BYTES;
        if sender.send(reply).await.is_ok() && is_long {
            // There is room for this only when the reply has been written.
            let _ = sender.send(Frame::of(Kind::Pong, Bytes::new())).await;
        }
    }
}
