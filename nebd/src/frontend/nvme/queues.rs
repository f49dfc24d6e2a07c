//! The sockets of one process, and the controllers to which they belong. Each socket is one queue.

use super::authentication::{
    AUTHENTICATION_REQUIRED, Authentication, Credentials, is_command, is_negotiation,
};
use super::command::{Connect, Status};
use super::connection::{Connection, Disconnect, Task};
use super::controller::{Controller, View};
use super::pages::Access;
use crate::frontend::connection_id::ConnectionId;
use crate::frontend::stream::buffer_area::Area;
use crate::sys::poller::Poller;
use crate::sys::random::random_instance;
use rustix::event::epoll::EventFlags;
use rustix::rand::GetRandomFlags;
use spline_export::nvme::Subsystem;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, TcpStream};
use std::os::fd::AsFd;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// The token of the first connection. Smaller ones are free for others.
const FIRST_TOKEN: u64 = 16;
/// The ids of controllers that one portal has.
const IDS_PER_PORTAL: u16 = 4096;
/// Silence after which TCP probes a host, which may have turned NVMe's keep-alive off.
const PROBE_AFTER: Duration = Duration::from_mins(1);
/// Longest time from a Connect to the end of its authentication.
const AUTHENTICATION_LIMIT: Duration = Duration::from_secs(10);

/// One queue.
pub(super) struct Queue {
    pub(super) socket: TcpStream,
    pub(super) peer: IpAddr,
    pub(super) connection: Connection,
    /// `None` before its Connect, and until its host has authenticated.
    controller: Option<u16>,
    unproven: Option<Box<Unproven>>,
    /// That of a host which is connected already, and has got a new secret.
    reauthentication: Option<Authentication>,
    /// The socket is watched for room.
    is_blocked: bool,
}

/// A queue whose host has yet to prove that it has its secret. Anybody can get so far, so it
/// neither ends nor takes the place of a controller.
struct Unproven {
    connect: Connect,
    /// The id that its host was told.
    controller: u16,
    authentication: Authentication,
    deadline: Instant,
}

impl Queue {
    fn deadline(&self) -> Option<Instant> {
        self.connection
            .deadline()
            .into_iter()
            .chain(self.unproven.as_ref().map(|it| it.deadline))
            .min()
    }
}

/// A command that only the owner of the queues can execute.
pub(super) enum Work {
    Connect(Task, Connect, IpAddr),
    Io(Task),
}

/// All queues.
pub(super) struct Queues {
    poller: Poller,
    pub(super) all: BTreeMap<ConnectionId, Queue>,
    pub(super) controllers: BTreeMap<u16, Controller>,
    controllers_max: usize,
    next_token: u64,
    next_controller: u16,
    /// A connection has ended since the owner has last reset this.
    pub(super) has_closed: bool,
    pub(super) protocol_errors: u64,
    pub(super) failed_authentications: u64,
}

impl Queues {
    pub(super) fn new(poller: Poller, controllers_max: usize) -> Self {
        Self {
            poller,
            all: BTreeMap::new(),
            controllers: BTreeMap::new(),
            controllers_max,
            next_token: FIRST_TOKEN,
            // A host may still know ids of the process before this one.
            next_controller: random_instance().0 as u16,
            has_closed: false,
            protocol_errors: 0,
            failed_authentications: 0,
        }
    }

    pub(super) fn add(&mut self, socket: TcpStream, connection: Connection) -> io::Result<()> {
        let peer = socket.peer_addr()?.ip();
        socket.set_nonblocking(true)?;
        socket.set_nodelay(true)?;
        rustix::net::sockopt::set_socket_keepalive(&socket, true)?;
        rustix::net::sockopt::set_tcp_keepidle(&socket, PROBE_AFTER)?;

        self.next_token += 1;
        self.poller.add(socket.as_fd(), self.next_token, EventFlags::IN)?;
        let queue = Queue {
            socket,
            peer,
            connection,
            controller: None,
            unproven: None,
            reauthentication: None,
            is_blocked: false,
        };
        self.all.insert(ConnectionId(self.next_token), queue);
        Ok(())
    }

    pub(super) fn remove(&mut self, id: ConnectionId) -> Option<Queue> {
        // Closing is not enough while another process has the socket.
        self.all.remove(&id).inspect(|queue| self.poller.remove(queue.socket.as_fd()))
    }

    /// Ends a queue, and with an admin queue its controller.
    fn close(&mut self, id: ConnectionId, why: &Disconnect) {
        let Some(Queue { socket, peer, mut connection, controller, .. }) = self.remove(id) else {
            return;
        };
        self.has_closed = true;
        if let Disconnect::Protocol(violation) = why {
            self.protocol_errors += 1;
            connection.terminate(socket.as_fd(), *violation);
            tracing::warn!(%peer, reason = %why, "initiator has broken the protocol");
        }

        let ended = controller.filter(|_| connection.queue() == 0);
        if let Some(Controller { host, .. }) = ended.and_then(|id| self.controllers.remove(&id)) {
            tracing::info!(%peer, host = host.nqn, reason = %why, "controller has ended");
            self.close_if("its controller has ended", |queue, _| queue.controller == ended);
        }
    }

    pub(super) fn close_if(
        &mut self,
        why: &'static str,
        mut must_end: impl FnMut(&Queue, Option<&mut Controller>) -> bool,
    ) {
        let ends = |(_, queue): &(&ConnectionId, &Queue)| {
            must_end(queue, queue.controller.and_then(|id| self.controllers.get_mut(&id)))
        };
        for id in Vec::from_iter(self.all.iter().filter(ends).map(|(id, _)| *id)) {
            self.close(id, &Disconnect::ByTarget(why));
        }
    }

    /// When [`expire`](Self::expire) has something to do.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let pdus = self.all.values().filter_map(Queue::deadline);
        pdus.chain(self.controllers.values().filter_map(Controller::deadline)).min()
    }

    pub(super) fn expire(&mut self, now: Instant) {
        let is_over = |deadline: Option<Instant>| deadline.is_some_and(|at| at <= now);
        self.close_if("the host is silent, or too slow", |queue, controller| {
            is_over(queue.deadline()) || is_over(controller.and_then(|it| it.deadline()))
        });
    }

    /// Ends the oldest queue without a controller: a refused one, or else one that authenticates.
    /// Returns whether there was any.
    pub(super) fn close_oldest_unproven(&mut self) -> bool {
        let unattached = self.all.iter().filter(|(_, it)| it.controller.is_none());
        let is_authenticating = |it: &Queue| {
            it.unproven.as_ref().is_some_and(|it| it.authentication.verdict().is_none())
        };
        let oldest = unattached.min_by_key(|(_, it)| is_authenticating(it)).map(|(id, _)| *id);
        oldest.inspect(|id| self.close(*id, &Disconnect::ByTarget("there are too many"))).is_some()
    }

    pub(super) fn receive(&mut self, id: ConnectionId, scratch: &mut [u8], now: Instant) {
        if let Some(Queue { socket, connection, .. }) = self.all.get_mut(&id)
            && let Err(why) = connection.receive(socket.as_fd(), scratch, now)
        {
            self.close(id, &why);
        }
    }

    /// Executes the commands of a queue, up to the next one that is for the caller.
    pub(super) fn next_work(
        &mut self,
        id: ConnectionId,
        area: &Rc<Area>,
        view: View<'_>,
        now: Instant,
    ) -> Option<Work> {
        if self.all.get(&id)?.unproven.is_some() {
            self.authenticate(id, area, view, now)?;
        }

        let Queue { connection, controller, peer, reauthentication, .. } = self.all.get_mut(&id)?;
        let Some(controller) = controller.and_then(|id| self.controllers.get_mut(&id)) else {
            loop {
                let task = connection.next_task(area)?;
                let data = task.data.as_ref().map(|data| data.to_vec()).unwrap_or_default();
                match Connect::of(&task.command, &data) {
                    Ok(connect) => return Some(Work::Connect(task, connect, *peer)),
                    Err(status) => connection.complete(task, Err(status)),
                }
            }
        };

        while let Some(task) = connection.next_task(area) {
            controller.heard = now;
            match view {
                View::Subsystem(subsystem, _) if is_command(&task.command) => {
                    let host = &controller.host.nqn;
                    let result = reauthenticate(reauthentication, &task, host, subsystem);
                    connection.complete(task, result);

                    // The host keeps its controller, as it would without this attempt.
                    let ended = reauthentication.take_if(|it| it.verdict().is_some());
                    if let Some(Err(why)) = ended.and_then(|it| it.verdict()) {
                        self.failed_authentications += 1;
                        tracing::warn!(
                            %peer, host, reason = %why, "initiator has failed to authenticate again"
                        );
                    }
                }
                _ if connection.queue() == 0 => controller.execute(task, view, connection),
                View::Subsystem(_, access)
                    if controller.is_ready() && controller.may_use(access) =>
                {
                    return Some(Work::Io(task));
                }
                _ => connection.complete(task, Err(Status::ANA_INACCESSIBLE)),
            }
        }
        if connection.queue() == 0 {
            controller.notify(connection);
        }
        None
    }

    /// Executes the Connect of a host that is allowed. Returns the id of its controller, and
    /// whether the host must authenticate.
    pub(super) fn connect(
        &mut self,
        id: ConnectionId,
        connect: Connect,
        view: View<'_>,
        now: Instant,
    ) -> Result<u64, Status> {
        let controller = match view {
            View::Discovery(_) if connect.queue > 0 => return Err(Status::INVALID_PARAMETERS),
            View::Discovery(_) => self.free_controller_id(0),
            View::Subsystem(..) if connect.queue > 0 => self.controller_for(&connect)?,
            View::Subsystem(subsystem, _) => self.free_controller_id(subsystem.portal_number),
        };
        let has_secret =
            matches!(view, View::Subsystem(it, _) if it.secret_of(&connect.host.nqn).is_some());
        let authentication =
            has_secret.then(random_challenge).transpose()?.map(Authentication::new);
        if !has_secret {
            self.attach(id, &connect, controller, view, now)?;
        }

        let queue = self.all.get_mut(&id).ok_or(Status::INTERNAL_ERROR)?;
        queue.connection.connected(&connect);
        let Some(authentication) = authentication else { return Ok(controller.into()) };
        queue.connection.set_unproven(true);
        let deadline = now + AUTHENTICATION_LIMIT;
        queue.unproven = Some(Box::new(Unproven { connect, controller, authentication, deadline }));
        Ok(u64::from(controller) | AUTHENTICATION_REQUIRED)
    }

    /// Executes the commands of an unproven queue. `Some` once it belongs to its controller. After
    /// a failure the queue stays until its deadline, so that the host can read the reason.
    fn authenticate(
        &mut self,
        id: ConnectionId,
        area: &Rc<Area>,
        view: View<'_>,
        now: Instant,
    ) -> Option<()> {
        let Queue { connection, unproven, peer, .. } = self.all.get_mut(&id)?;
        let (Unproven { connect, authentication, .. }, View::Subsystem(subsystem, _)) =
            (&mut **unproven.as_mut()?, view)
        else {
            return None;
        };
        let host = &connect.host.nqn;
        let Some(secret) = subsystem.secret_of(host).filter(|_| subsystem.allows(host, *peer))
        else {
            self.close(id, &Disconnect::ByTarget("the host is denied, or has no secret any more"));
            return None;
        };

        let credentials = Credentials { host_nqn: host, subsystem_nqn: &connect.subsystem, secret };
        while authentication.verdict() != Some(Ok(())) {
            let (task, was_open) =
                (connection.next_task(area)?, authentication.verdict().is_none());
            let answer = authentication.execute(&task.command, &sent_data(&task), credentials);
            let result = answer.map(|bytes| task.fill(bytes)).map(|()| 0);
            connection.complete(task, result);

            if let Some(Err(why)) = authentication.verdict().filter(|_| was_open) {
                self.failed_authentications += 1;
                tracing::warn!(%peer, host, reason = %why, "initiator has failed to authenticate");
            }
        }

        connection.set_unproven(false);
        let Unproven { connect, controller, .. } = *unproven.take()?;
        if self.attach(id, &connect, controller, view, now).is_err() {
            self.close(id, &Disconnect::ByTarget("it can not have its controller"));
            return None;
        }
        Some(())
    }

    /// Gives a queue to a controller. For an admin queue that is a new one.
    fn attach(
        &mut self,
        id: ConnectionId,
        connect: &Connect,
        controller: u16,
        view: View<'_>,
        now: Instant,
    ) -> Result<(), Status> {
        match view {
            _ if connect.queue > 0 => _ = self.controller_for(connect)?,
            View::Discovery(_) => {
                self.add_controller(controller, connect, Access::default(), now)?
            }
            View::Subsystem(_, access) => {
                // The host repeats what is unanswered there (`no_late_duplicate`).
                let is_old = |it: &mut Controller| it.host == connect.host;
                self.close_if("the host has connected again", |_, it| it.is_some_and(is_old));
                self.add_controller(controller, connect, access, now)?;
            }
        }
        self.all.entry(id).and_modify(|queue| queue.controller = Some(controller));
        Ok(())
    }

    fn free_controller_id(&mut self, portal: u8) -> u16 {
        loop {
            self.next_controller = self.next_controller % IDS_PER_PORTAL + 1;
            let id = u16::from(portal % 8) * IDS_PER_PORTAL + self.next_controller;
            if !self.controllers.contains_key(&id) {
                return id;
            }
        }
    }

    fn add_controller(
        &mut self,
        id: u16,
        connect: &Connect,
        access: Access,
        now: Instant,
    ) -> Result<(), Status> {
        if self.controllers.len() >= self.controllers_max || self.controllers.contains_key(&id) {
            let (host, limit) = (&connect.host.nqn, self.controllers_max);
            tracing::warn!(host, limit, "too many hosts are connected, disconnect one");
            return Err(Status::CONTROLLER_BUSY);
        }
        self.controllers.insert(id, Controller::new(id, connect, access, now));
        Ok(())
    }

    fn controller_for(&self, connect: &Connect) -> Result<u16, Status> {
        let id = connect.controller;
        let is_same =
            |it: &Queue| it.controller == Some(id) && it.connection.queue() == connect.queue;
        match self.controllers.get(&id) {
            Some(it)
                if it.host == connect.host && it.is_ready() && !self.all.values().any(is_same) =>
            {
                Ok(id)
            }
            _ => Err(Status::INVALID_PARAMETERS),
        }
    }

    /// Ends a task, unless its queue has ended.
    pub(super) fn complete(&mut self, id: ConnectionId, task: Task, result: Result<u64, Status>) {
        if let Some(queue) = self.all.get_mut(&id) {
            queue.connection.complete(task, result);
        }
    }

    /// Sends what the sockets take. Returns whether a command that waited for memory may begin.
    pub(super) fn flush(&mut self) -> bool {
        let (mut has_room, mut failed) = (false, Vec::new());
        for (id, Queue { socket, connection, is_blocked, .. }) in &mut self.all {
            let flushed = connection.flush(socket.as_fd()).and_then(|made_room| {
                has_room |= made_room;
                if std::mem::replace(is_blocked, !connection.is_flushed()) == *is_blocked {
                    return Ok(());
                }
                let out = if *is_blocked { EventFlags::OUT } else { EventFlags::empty() };
                self.poller.modify(socket.as_fd(), id.0, EventFlags::IN | out)
            });
            failed.extend(flushed.err().map(|error| (*id, error)));
        }

        for (id, error) in failed {
            self.close(id, &error.into());
        }
        has_room
    }
}

/// Executes a command of an authentication on a queue that has its controller.
fn reauthenticate(
    attempt: &mut Option<Authentication>,
    task: &Task,
    host_nqn: &str,
    subsystem: &Subsystem,
) -> Result<u64, Status> {
    let secret = subsystem.secret_of(host_nqn).ok_or(Status::INVALID_OPCODE)?;
    let sent = sent_data(task);
    if is_negotiation(&sent) {
        *attempt = Some(Authentication::new(random_challenge()?));
    }

    let credentials = Credentials { host_nqn, subsystem_nqn: &subsystem.nqn, secret };
    let attempt = attempt.as_mut().ok_or(Status::SEQUENCE_ERROR)?;
    task.fill(attempt.execute(&task.command, &sent, credentials)?);
    Ok(0)
}

fn sent_data(task: &Task) -> Vec<u8> {
    let sent = task.data.as_ref().filter(|_| task.command.sends_data());
    sent.map(|data| data.to_vec()).unwrap_or_default()
}

fn random_challenge<const BYTES: usize>() -> Result<[u8; BYTES], Status> {
    let mut challenge = [0; BYTES];
    let filled = rustix::rand::getrandom(&mut challenge[..], GetRandomFlags::empty());
    (filled == Ok(BYTES)).then_some(challenge).ok_or(Status::INTERNAL_ERROR)
}
