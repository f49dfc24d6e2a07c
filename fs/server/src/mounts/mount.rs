//! One mount: its connection, the requests that wait, and the answers that are held back.
//!
//! Answers leave in the order of their requests, until one has waited long. Then their [`Order`]
//! says which may overtake it.

use super::answer_order::{EarlierAnswers, Order};
use crate::storage::BatchNumber;
use futures_util::future::LocalBoxFuture;
use spline_files::codec::Codec;
use spline_files::{ChangeNumber, ChangeRequest, Ino, MountId, MountInfo, Query, ToMount};
use spline_process::clock::Moment;
use spline_tree::Grantee;
use spline_wire::{Frame, FrameSender};
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::CancellationToken;

/// A mount that has been silent for so long is evicted if another needs its lock or its space.
const SILENCE_LIMIT_IF_NEEDED: Duration = Duration::from_secs(30);

/// Others do not wait for the answer of a mount that has been silent for so long.
const SILENT_AFTER: Duration = Duration::from_secs(4);

/// The sending side of a connection. Clones share it.
#[derive(Clone)]
pub(crate) struct Connection {
    pub(crate) sender: FrameSender,
    /// Nothing more is received after this.
    pub(crate) end: CancellationToken,
    /// Its grants end with it.
    pub(crate) grantee: Grantee,
    /// Its host reaches the chunkservers.
    pub(crate) has_direct_path: bool,
    pub(crate) is_read_only: bool,
}

impl Connection {
    /// A peer that does not keep up is disconnected, and asks again.
    pub(crate) fn send(&self, message: &ToMount) {
        if self.sender.try_send(Frame::of_file(message.to_parts())).is_err() {
            self.close();
        }
    }

    pub(crate) fn close(&self) {
        self.sender.close();
        self.end.cancel();
    }
}

pub(crate) enum Operation {
    Change(ChangeRequest),
    Query { id: u64, query: Query },
}

/// A request that is not executed yet.
pub(crate) struct Queued {
    pub(crate) operation: Operation,
    pub(crate) wait_for_space: Option<WaitForSpace>,
    /// Its share of the connection's window.
    pub(crate) permit: OwnedSemaphorePermit,
}

/// A change has found no space, and waits for what deleted files give back.
#[derive(Clone, Copy)]
pub(crate) struct WaitForSpace {
    /// The first pass of the cleaner that begins afterwards.
    pub(crate) pass: u64,
    pub(crate) since: Moment,
    /// The tier is making room.
    pub(crate) is_for_uploads: bool,
}

/// What a message waits for.
#[derive(Default)]
pub(crate) struct Conditions {
    pub(crate) batch: BatchNumber,
    pub(crate) invalidations: Vec<u64>,
    pub(crate) order: Order,
}

pub(crate) enum Outgoing {
    Message(ToMount),
    /// An answer that waits for the volume, and lets later answers pass. `None` ends the
    /// connection, so that the mount asks again.
    Deferred(LocalBoxFuture<'static, Option<ToMount>>),
}

pub(crate) struct Held {
    pub(crate) conditions: Conditions,
    /// `None` if its connection has ended. Its conditions still hold later answers back.
    pub(crate) outgoing: Option<Outgoing>,
    pub(crate) permit: Option<OwnedSemaphorePermit>,
}

#[derive(Default)]
pub(crate) struct Mount {
    pub(crate) host: String,
    pub(crate) path: String,
    /// Its last change that has been executed, and the last one that has gone into a commit.
    pub(crate) executed: ChangeNumber,
    pub(super) committed: ChangeNumber,
    /// The grace period waits for its replays.
    pub(crate) is_awaited: bool,
    /// It has sent all its unanswered requests over the present connection.
    pub(crate) is_ready: bool,
    /// It is about to be evicted, and may not connect.
    pub(crate) is_shut_out: bool,
    /// Counted only while the server could have heard it.
    pub(crate) silence: Duration,
    /// For so long this server has known it, counted likewise.
    pub(crate) age: Duration,
    pub(crate) open_files: u32,
    pub(crate) waiting_locks: u32,
    /// The files whose next unlock it is told of.
    pub(super) refused_locks: BTreeSet<Ino>,
    /// A change has waited in vain for this pass of the cleaner to lower a quota. Until its end, no
    /// further one does.
    pub(crate) slow_pass: u64,
    pub(crate) queue: VecDeque<Queued>,
    held: VecDeque<Held>,
    connection: Option<Connection>,
}

impl Mount {
    pub(crate) fn new(host: String, path: String) -> Self {
        Self { host, path, ..Self::default() }
    }

    /// The last one, also if that has ended. Its requests may still be executed.
    pub(crate) fn connection(&self) -> Option<&Connection> {
        self.connection.as_ref()
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.connection.as_ref().is_some_and(|connection| !connection.end.is_cancelled())
    }

    pub(crate) fn has_work(&self) -> bool {
        !self.queue.is_empty() || !self.held.is_empty()
    }

    pub(crate) fn waits_for_space(&self) -> bool {
        self.queue.front().is_some_and(|queued| queued.wait_for_space.is_some())
    }

    pub(crate) fn waits_for_uploads(&self) -> bool {
        self.queue.front().and_then(|it| it.wait_for_space).is_some_and(|wait| wait.is_for_uploads)
    }

    pub(crate) fn is_silent(&self) -> bool {
        self.silence >= SILENT_AFTER
    }

    /// Whether it loses what another mount needs.
    pub(crate) fn is_presumed_dead(&self) -> bool {
        self.silence >= SILENCE_LIMIT_IF_NEEDED
    }

    /// Ends the present connection. The mount sends all that is unanswered again.
    pub(crate) fn replace_connection(&mut self, connection: Option<Connection>) {
        std::mem::replace(&mut self.connection, connection).inspect(Connection::close);
        self.is_ready = false;
        self.queue.clear();
        self.held.iter_mut().for_each(|held| held.outgoing = None);
    }

    /// Begins an eviction. Returns how long its leases may still last.
    pub(crate) fn shut_out(&mut self) -> Duration {
        self.is_shut_out = true;
        self.replace_connection(None);
        if self.is_presumed_dead() { Duration::ZERO } else { super::GRACE_PERIOD }
    }

    /// Sends a message past those that are held back.
    pub(crate) fn send(&self, message: &ToMount) {
        self.connection.iter().for_each(|connection| connection.send(message));
    }

    /// Sends a message behind those that are held back.
    pub(crate) fn send_in_order(&mut self, message: ToMount) {
        if self.held.is_empty() {
            return self.send(&message);
        }
        let outgoing = Some(Outgoing::Message(message));
        let conditions = Conditions { order: Order::Behind, ..Conditions::default() };
        self.hold(Held { conditions, outgoing, permit: None });
    }

    /// An invalidation overtakes the answers that are held back, so these lose their leases.
    pub(super) fn invalidate(&mut self, message: &ToMount) {
        for held in &mut self.held {
            if let Some(Outgoing::Message(ToMount::Answer(answer))) = &mut held.outgoing {
                answer.lease_milliseconds = 0;
            }
        }
        self.send(message);
    }

    pub(crate) fn hold(&mut self, held: Held) {
        self.held.push_back(held);
    }

    /// Sends the answers that are due. Returns how many of them have overtaken others.
    pub(super) fn release(
        &mut self,
        durable: BatchNumber,
        now: Moment,
        is_pending: impl Fn(u64) -> bool,
    ) -> u64 {
        let is_due = |held: &Held| {
            let Conditions { batch, invalidations, .. } = &held.conditions;
            *batch <= durable && !invalidations.iter().any(|id| is_pending(*id))
        };
        while let Some(held) = self.held.pop_front_if(|held| is_due(held)) {
            self.deliver(held, durable);
        }
        if !self.held.front().is_some_and(|first| first.conditions.order.has_waited_long(now)) {
            return 0;
        }

        let (mut earlier, mut overtakes) = (EarlierAnswers::default(), 0);
        for held in std::mem::take(&mut self.held) {
            if is_due(&held) && earlier.may_be_overtaken_by(&held.conditions.order, durable) {
                self.deliver(held, durable);
                overtakes += 1;
            } else {
                earlier.add(&held.conditions.order);
                self.held.push_back(held);
            }
        }
        overtakes
    }

    fn deliver(&self, Held { conditions, outgoing, permit }: Held, durable: BatchNumber) {
        debug_assert!(conditions.batch <= durable, "an answer precedes its batch");

        match (outgoing, &self.connection) {
            (Some(Outgoing::Message(message)), _) => self.send(&message),
            (Some(Outgoing::Deferred(answer)), Some(connection)) => {
                let connection = connection.clone();
                tokio::task::spawn_local(async move {
                    match answer.await {
                        Some(answer) => connection.send(&answer),
                        None => connection.close(),
                    }
                    drop(permit);
                });
            }
            _ => {}
        }
    }

    pub(crate) fn info(&self, id: MountId) -> MountInfo {
        MountInfo {
            id,
            host: self.host.clone(),
            path: self.path.clone(),
            is_connected: self.is_connected(),
            silent_seconds: self.silence.as_secs(),
            open_files: self.open_files,
            waiting_locks: self.waiting_locks,
        }
    }
}
