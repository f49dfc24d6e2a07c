//! One front-end: its connection, its device, and the reply that waits for the workers.
//!
//! Owned by `control`. Must not know: the listener, other front-ends.

use super::worker_pool::WorkerPool;
use crate::backend::export_info::Export;
use crate::frontend::vhost::connection::{Closed, Connection, Received};
use crate::frontend::vhost::device::{Device, Refusal, Shape};
use crate::frontend::vhost::mailbox::Order;
use crate::frontend::vhost::message::{MessageError, Reply, Request, config_changed};
use rustix::event::epoll::EventFlags;
use rustix::net::SendFlags;
use std::os::fd::{BorrowedFd, OwnedFd};
use thiserror::Error;

/// Why a connection ends.
#[derive(Debug, Error)]
pub(crate) enum Ended {
    /// The socket says so.
    #[error(transparent)]
    Closed(#[from] Closed),
    /// A message that cannot be understood, for which the front-end asked no reply.
    #[error(transparent)]
    Message(#[from] MessageError),
    /// A message that the device refused, for which the front-end asked no reply.
    #[error(transparent)]
    Refused(#[from] Refusal),
}

/// The result of [`FrontEnd::step`].
#[derive(Debug)]
pub(crate) enum Step {
    /// There was no message, or something must be waited for first.
    Idle,
    /// It handled a message.
    Message,
    /// It replied that a message is refused, for this reason.
    Refused(String),
}

/// The front-end.
#[derive(Debug)]
pub(crate) struct FrontEnd {
    connection: Connection,
    /// Its device.
    pub device: Device,
    /// The reply to send once the workers have executed their orders.
    reply: Option<Reply>,
    /// The reply must also wait for the end of abandoned requests.
    after_abandon: bool,
    watched: EventFlags,
}

impl FrontEnd {
    /// For a non-blocking socket that is watched for input. `held` is explained at [`Device::new`].
    pub(crate) fn new(socket: OwnedFd, export: &Export, shape: Shape, held: bool) -> Self {
        Self {
            connection: Connection::new(socket),
            device: Device::new(export, shape, held),
            reply: None,
            after_abandon: false,
            watched: EventFlags::IN,
        }
    }

    /// The socket, to be watched.
    pub(crate) fn socket(&self) -> BorrowedFd<'_> {
        self.connection.socket()
    }

    /// Whether the next message may be handled. Each message must be executed and replied to
    /// before the next.
    pub(crate) fn reads(&self, worker_pool: &WorkerPool) -> bool {
        worker_pool.has_obeyed() && self.reply.is_none() && !self.device.holds_up_migration()
    }

    /// The events that epoll must watch for, if they have changed since the last call. They always
    /// include the end of the connection.
    pub(crate) fn watch(&mut self, reads: bool) -> Option<EventFlags> {
        let mut wanted = EventFlags::RDHUP;
        if reads {
            wanted |= EventFlags::IN;
        }
        if self.connection.is_behind() {
            wanted |= EventFlags::OUT;
        }
        (std::mem::replace(&mut self.watched, wanted) != wanted).then_some(wanted)
    }

    /// Keeps a reply until the workers have executed their orders.
    pub(crate) fn hold(&mut self, reply: Option<Reply>) {
        if reply.is_some() {
            self.reply = reply;
        }
    }

    /// Sends replies as far as possible, then handles the next message, if there is one and
    /// `ending` is false.
    ///
    /// # Errors
    /// The connection must be closed.
    pub(crate) fn step(
        &mut self,
        worker_pool: &mut WorkerPool,
        ending: bool,
    ) -> Result<Step, Ended> {
        self.send(worker_pool)?;
        if ending || !self.reads(worker_pool) {
            return Ok(Step::Idle);
        }
        match self.connection.receive()? {
            Some(received) => self.take(received, worker_pool),
            None => Ok(Step::Idle),
        }
    }

    /// Sends replies as far as possible.
    ///
    /// # Errors
    /// The connection must be closed.
    pub(crate) fn send(&mut self, worker_pool: &WorkerPool) -> Result<(), Ended> {
        let obeyed =
            worker_pool.has_obeyed() && (!self.after_abandon || worker_pool.has_abandoned());
        if obeyed && let Some(reply) = self.reply.take() {
            self.after_abandon = false;
            self.connection.reply(reply);
        }
        Ok(self.connection.flush()?)
    }

    fn take(&mut self, received: Received, worker_pool: &mut WorkerPool) -> Result<Step, Ended> {
        let Received { header, payload, fds } = received;
        let request = match Request::decode(&header, &payload, fds) {
            Ok(request) => request,
            Err(error) => {
                let Some(reply) = self.device.refuse(&header) else { return Err(error.into()) };
                self.hold(Some(reply));
                return Ok(Step::Refused(error.to_string()));
            }
        };
        tracing::trace!(?request, "message");
        let effects = self.device.message(&header, request)?;
        self.after_abandon = effects.orders.iter().any(|order| matches!(order, Order::Abandon));
        self.hold(effects.reply);
        worker_pool.order(effects.orders);
        self.catch_up();
        Ok(effects.refused.map_or(Step::Message, |refusal| Step::Refused(refusal.to_string())))
    }

    /// Tells the front-end that the config space has changed, if it may have an old copy.
    pub(crate) fn catch_up(&mut self) {
        if self.device.is_behind() {
            self.announce();
        }
    }

    /// Tells the front-end that the config space has changed, if it listens to that. Returns
    /// whether it was told.
    pub(crate) fn announce(&mut self) -> bool {
        let Some(channel) = self.device.channel() else { return false };
        let flags = SendFlags::NOSIGNAL | SendFlags::DONTWAIT;
        let bytes = config_changed();
        match rustix::net::send(channel, &bytes, flags) {
            Ok(sent) if sent == bytes.len() => {
                self.device.told();
                true
            }
            // The front-end does not read, or only half of a message was sent, after which no other
            // can be understood.
            result => {
                let error = result.err().map(std::io::Error::from);
                tracing::warn!(
                    ?error,
                    "front-end cannot be told the volume's size; its guest sees the new size when \
                     the front-end restarts"
                );
                self.device.close_channel();
                false
            }
        }
    }
}
