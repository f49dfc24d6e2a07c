//! A link whose nebd has borrowed the volume's file. It carries no requests, only notifications.
//!
//! Run by [`link`](super). The gateway reports new sizes and recalls the file; nebd reports what it
//! has done. If the link ends without a farewell, nebd still uses the file. If nebd was killed, the
//! kernel may still execute its last operations. The session's [loans](crate::session::Loans)
//! keep track of both.

use super::{ContractViolation, Ending, FAREWELL_LIMIT, Links, Signal, next_signal};
use crate::session::Membership;
use crate::session::PartedSocket;
use crate::session::frozen_link::LinkFacts;
use spline_link::{HEADER_BYTES, Header, LoanCounters, Message};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tracing::{info, warn};

/// Size of one read, bytes: a few frames with their counters.
const READ_BYTES: usize = 4096;

/// A message from nebd.
enum Incoming {
    Counts(Box<LoanCounters>),
    Detach,
    Closed,
}

pub(super) struct LentLink {
    stream: UnixStream,
    /// Bytes that were read but not processed.
    partial: Vec<u8>,
}

impl LentLink {
    pub(super) const fn new(stream: UnixStream) -> Self {
        Self { stream, partial: Vec::new() }
    }

    /// Serves the link until it ends.
    pub(super) async fn run(
        mut self,
        mut membership: Membership,
        facts: LinkFacts,
        socket: Arc<OwnedFd>,
        links: &Links,
    ) -> PartedSocket {
        let session = Arc::clone(&membership.session);
        let volume = &session.name;

        if !membership.may_borrow() {
            // `lend_files` was switched off after nebd borrowed the file, the file goes to
            // another host, or it is moved.
            self.say(Message::Recall).await;
        }

        let ending = loop {
            tokio::select! {
                said = self.next() => match said {
                    Ok(Incoming::Counts(counts)) => {
                        let load = (counts.inflight, counts.inflight_bytes);
                        session.loans.loaded(facts.instance, load);
                        links.metrics.reported(&session.metrics, &counts);
                        if counts.is_damaged {
                            session.engine.mark_sync_failed();
                        }
                    }
                    Ok(Incoming::Detach) => break Ending::Detached,
                    Ok(Incoming::Closed) => break Ending::Gone,
                    Err(error) => {
                        warn!(%volume, %error, "link is closed because of an error");
                        break Ending::Gone;
                    }
                },
                signal = next_signal(&mut membership) => match signal {
                    Signal::End(ending) => break ending,
                    Signal::Recall => self.say(Message::Recall).await,
                    Signal::Resized(size) => self.say(Message::Resized { size }).await,
                }
            }
        };

        membership.refuse_orders();
        // A gateway that ends, or hands the volume over, does not recall the file, so the guest
        // notices nothing.
        let is_closed = matches!(ending, Ending::Leaving)
            && !links.registry.is_leaving()
            && !session.lifecycle.is_handed_over();
        if is_closed || matches!(ending, Ending::Lost) {
            self.recall(links.drain_limit).await;
        }

        info!(%volume, reason = %ending, "link is closed");
        match ending {
            Ending::Detached => session.loans.returned(facts.instance),
            _ => session.loans.left(facts.instance),
        }
        drop(membership);
        matches!(ending, Ending::Detached).then_some(socket)
    }

    /// Recalls the file, and waits until nebd has closed the link. nebd closes the file before
    /// that.
    async fn recall(&mut self, limit: Duration) {
        self.say(Message::Recall).await;
        // A nebd that ends at this moment says farewell instead, and has closed the file too.
        let closed = async {
            while !matches!(self.next().await, Ok(Incoming::Closed | Incoming::Detach) | Err(_)) {}
        };
        if tokio::time::timeout(limit, closed).await.is_err() {
            warn!("nebd has not returned a file in time, the file stays locked");
        }
    }

    /// Sends a message. If nebd does not read it in time, it is dropped: that nebd will reconnect,
    /// or is dead.
    async fn say(&mut self, message: Message) {
        let frame = Header::bare(message).encode();
        let _ = tokio::time::timeout(FAREWELL_LIMIT, self.stream.write_all(&frame)).await;
    }

    /// Returns the next message from nebd. May be dropped and called again.
    async fn next(&mut self) -> Result<Incoming, ContractViolation> {
        loop {
            if let Some((head, rest)) = self.partial.split_first_chunk::<HEADER_BYTES>() {
                let Header { message, payload } = Header::decode(head)?;
                match (message, rest.split_at_checked(payload as usize)) {
                    (Message::Detach, Some((_, rest))) => {
                        self.partial = rest.to_vec();
                        return Ok(Incoming::Detach);
                    }
                    (Message::Counts, Some((counts, rest))) => {
                        let counts = LoanCounters::decode(counts)?;
                        self.partial = rest.to_vec();
                        return Ok(Incoming::Counts(Box::new(counts)));
                    }
                    (Message::Counts, None) => {}
                    _ => return Err(ContractViolation::Direction),
                }
            }
            self.stream.readable().await?;
            let mut bytes = [0; READ_BYTES];
            match self.stream.try_read(&mut bytes) {
                Ok(0) => return Ok(Incoming::Closed),
                Ok(count) => self.partial.extend_from_slice(&bytes[..count]),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}
