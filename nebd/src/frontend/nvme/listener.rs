//! The process at a portal's port. It serves discovery, and passes each other connection on once
//! its Connect names the subsystem. It reaches no volume.

use super::command::{Connect, DISCOVERY_NQN, IO_QUEUES_MAX, Status};
use super::connection::Connection;
use super::controller::View;
use super::pages;
use super::portal_channel::{self, Incoming, PORTAL};
use super::queues::{Queues, Work};
use crate::frontend::connection_id::ConnectionId;
use crate::frontend::listener::ACCEPT_PAUSE;
use crate::frontend::stream::buffer_area::Area;
use crate::frontend::stream::socket_reader::SCRATCH_BYTES;
use crate::sys::poller::Poller;
use anyhow::Context;
use rustix::event::epoll::EventFlags;
use spline_export::nvme::{Arrival, ListenerOrder, Subsystem};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, TcpListener};
use std::os::fd::AsFd;
use std::rc::Rc;
use std::time::{Duration, Instant};

const PORT: u64 = 1;
/// Most connections, and most from one address. Those from networks that no export lists may take
/// only the first few, which are enough to tell a host that it is not allowed.
const CONNECTIONS_MAX: usize = 768;
const PER_ADDRESS_MAX: usize = 64;
const STRANGERS_MAX: usize = 32;
/// An address may have so many for each export that lists it, if that is more. Linux reconnects all
/// its controllers at once, and opens all queues of each before it sends their Connect commands.
const PER_EXPORT_MAX: usize = 1 + IO_QUEUES_MAX as usize;
/// Most controllers for discovery, and how long one may be idle if its host names no time.
const CONTROLLERS_MAX: usize = 128;
const IDLE_LIMIT: Duration = Duration::from_mins(2);
/// Enough for the largest answer to each of them.
const AREA_BYTES: u64 = 160 << 20;

struct Listener {
    poller: Poller,
    port: Option<TcpListener>,
    subsystems: BTreeMap<String, Subsystem>,
    /// Counts their changes.
    generation: u64,
    queues: Queues,
    area: Rc<Area>,
}

/// Runs until the portal closes standard input.
///
/// # Errors
/// If the portal is not understood, or epoll fails.
pub fn run() -> anyhow::Result<()> {
    let poller = Poller::new()?;
    poller.add(portal_channel::socket(), PORTAL, EventFlags::IN).context("watch the portal")?;
    let mut listener = Listener {
        queues: Queues::new(poller.clone(), CONTROLLERS_MAX),
        poller,
        port: None,
        subsystems: BTreeMap::new(),
        generation: 0,
        area: Area::create(AREA_BYTES)?,
    };

    let (mut ready, mut scratch) = (Vec::new(), vec![0; SCRATCH_BYTES]);
    let mut deadline: Option<Instant> = None;
    loop {
        let timeout = deadline.map(|at| at.saturating_duration_since(Instant::now()));
        listener.poller.wait(&mut ready, timeout)?;
        let now = Instant::now();
        listener.queues.expire(now);

        for (token, _) in &ready {
            match *token {
                PORTAL if !listener.obey(&mut scratch)? => return Ok(()),
                PORTAL => {}
                PORT => listener.accept(now),
                id => listener.queues.receive(ConnectionId(id), &mut scratch, now),
            }
        }

        for (id, peer) in Vec::from_iter(listener.queues.all.iter().map(|(id, it)| (*id, it.peer)))
        {
            listener.serve(id, peer, now);
        }
        deadline = if listener.queues.flush() { Some(now) } else { listener.queues.deadline() };
        if listener.queues.all.is_empty() {
            listener.area.rest();
        }
    }
}

impl Listener {
    /// Executes all orders, so that a host finds what it was promised. Returns false at their end.
    fn obey(&mut self, scratch: &mut [u8]) -> anyhow::Result<bool> {
        loop {
            match portal_channel::receive(scratch)? {
                Incoming::Closed => return Ok(false),
                Incoming::Nothing => break,
                Incoming::Order(ListenerOrder::Listen, socket) => {
                    let port = TcpListener::from(socket.context("the portal has sent no socket")?);
                    port.set_nonblocking(true)?;
                    self.poller.add(port.as_fd(), PORT, EventFlags::IN)?;
                    self.port = Some(port);
                }
                Incoming::Order(ListenerOrder::Set(it), _) => {
                    self.subsystems.insert(it.nqn.clone(), it);
                }
                Incoming::Order(ListenerOrder::Remove(nqn), _) => {
                    drop(self.subsystems.remove(&nqn))
                }
            }
            self.generation += 1;
        }

        self.queues.close_if("the host is denied", |queue, controller| {
            let is_allowed = |nqn| self.subsystems.values().any(|it| it.allows(nqn, queue.peer));
            controller.is_some_and(|it| !is_allowed(&it.host.nqn))
        });
        Ok(true)
    }

    fn accept(&mut self, now: Instant) {
        match self.port.as_ref().map(TcpListener::accept) {
            Some(Ok((socket, peer))) if self.has_room_for(peer.ip()) => {
                // Fails if the host has gone already.
                let _ = self.queues.add(socket, Connection::new(now));
            }
            Some(Ok((_, peer))) => tracing::warn!(%peer, "too many connections, one is closed"),
            Some(Err(error))
                if matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE)) =>
            {
                tracing::error!(%error, "initiator not accepted; check the limit of open files");
                std::thread::sleep(ACCEPT_PAUSE);
            }
            Some(Err(_)) | None => {}
        }
    }

    fn has_room_for(&self, peer: IpAddr) -> bool {
        let all = &self.queues.all;
        let own = all.values().filter(|it| it.peer == peer).count();
        let lists = |it: &&Subsystem| it.hosts.iter().any(|host| it.allows(&host.nqn, peer));
        has_room(all.len(), own, self.subsystems.values().filter(lists))
    }

    fn serve(&mut self, id: ConnectionId, peer: IpAddr, now: Instant) {
        let Self { subsystems, generation, queues, area, .. } = self;
        let log = |host: &str| {
            pages::discovery(*generation, subsystems.values().filter(|it| it.allows(host, peer)))
        };
        let view = View::Discovery(&log);

        while let Some(Work::Connect(task, mut connect, _)) = queues.next_work(id, area, view, now)
        {
            let Connect { host, subsystem, keep_alive, .. } = &mut connect;
            let allows = |it: &Subsystem| it.allows(&host.nqn, peer);
            if subsystems.get(subsystem).is_some_and(allows) {
                if let Err(error) = pass_on(queues, id, connect.subsystem) {
                    tracing::warn!(%peer, %error, "connection can not be passed to its subsystem");
                }
                return;
            }

            let result = if subsystem == DISCOVERY_NQN && subsystems.values().any(allows) {
                if keep_alive.is_zero() {
                    *keep_alive = IDLE_LIMIT;
                }
                queues.connect(id, connect, view, now)
            } else {
                // Also for an unknown subsystem: a stranger does not learn which ones exist.
                tracing::warn!(%peer, host = host.nqn, subsystem, "refused, see spline nvme ls");
                Err(Status::INVALID_HOST)
            };
            queues.complete(id, task, result);
        }
    }
}

/// Whether an address that has `own` of `all` connections gets another. `exports` yields those that
/// list it, and is read no further than needed.
fn has_room(all: usize, own: usize, mut exports: impl Iterator) -> bool {
    let used_up = if own < PER_ADDRESS_MAX { 0 } else { own / PER_EXPORT_MAX };
    all < STRANGERS_MAX || (all < CONNECTIONS_MAX && exports.nth(used_up).is_some())
}

fn pass_on(queues: &mut Queues, id: ConnectionId, nqn: String) -> io::Result<()> {
    let Some(mut queue) = queues.remove(id) else { return Ok(()) };
    let socket = queue.socket.as_fd();
    // The buffer of a new socket takes the one PDU.
    queue.connection.flush(socket)?;
    let received = queue.connection.handshake().unwrap_or_default();
    portal_channel::send(&Arrival { nqn, received }, &[socket])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_has_room_for_all_queues_of_its_exports() {
        let accepted = |exports: usize| {
            (0..=CONNECTIONS_MAX).take_while(|open| has_room(*open, *open, 0..exports)).count()
        };

        assert_eq!(accepted(0), STRANGERS_MAX);
        assert_eq!(accepted(1), PER_ADDRESS_MAX);
        assert_eq!(accepted(48), 48 * PER_EXPORT_MAX);
        assert_eq!(accepted(1000), CONNECTIONS_MAX);
    }
}
