//! The process of one export at one portal: one thread with its queues and its namespace.

use super::command::{DATA_BYTES_MAX, IO_QUEUES_MAX, Status};
use super::connection::{Connection, IO_QUEUE_BYTES};
use super::controller::{Controller, View};
use super::namespace::Namespace;
use super::portal_channel::{self, Incoming, PORTAL};
use super::queues::{Queues, Work};
use crate::backend::link::LinkDown;
use crate::backend::{DOORBELL, LINK};
use crate::frontend::connection_id::ConnectionId;
use crate::frontend::stream::buffer_area::Area;
use crate::frontend::stream::socket_reader::SCRATCH_BYTES;
use crate::sys::allocator;
use crate::sys::poller::Poller;
use anyhow::{Context, ensure};
use rustix::event::epoll::EventFlags;
use spline_export::nvme::{Report, Subsystem, SubsystemOrder};
use spline_types::{BlockSize, VolumeName};
use std::collections::VecDeque;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Most hosts at a time. A migration needs two.
const CONTROLLERS_MAX: usize = 8;
const QUEUES_MAX: usize = CONTROLLERS_MAX * (1 + IO_QUEUES_MAX as usize);
/// Each queue finds its share, so a host that does not read holds up no other.
const AREA_BYTES: usize = QUEUES_MAX * (IO_QUEUE_BYTES + DATA_BYTES_MAX);
/// Time without IO after which memory is given back.
const IDLE_AFTER: Duration = Duration::from_secs(1);
/// Seconds after a growth at which it is announced. Another portal may learn of it later, and show
/// the old size until then.
const ANNOUNCE_AFTER: [u64; 4] = [0, 2, 10, 60];

struct EventLoop {
    /// `None` until the first order.
    subsystem: Option<Subsystem>,
    should_serve: bool,
    is_ending: bool,
    /// The state that the portal knows, and how many hosts. `None` if it waits for a report.
    reported: Option<((bool, bool), usize)>,
    poller: Poller,
    queues: Queues,
    namespace: Namespace,
    scratch: Vec<u8>,
    idle_at: Option<Instant>,
    announce_at: VecDeque<Instant>,
    iteration: usize,
    now: Instant,
}

/// Runs until the portal closes standard input.
///
/// # Errors
/// If the portal is not understood, or there is no memory or descriptor left.
pub fn run(gateway: PathBuf, volume: VolumeName) -> anyhow::Result<()> {
    let poller = Poller::new()?;
    poller.add(portal_channel::socket(), PORTAL, EventFlags::IN).context("watch the portal")?;
    let mut event_loop = EventLoop {
        subsystem: None,
        should_serve: false,
        is_ending: false,
        reported: None,
        queues: Queues::new(poller.clone(), CONTROLLERS_MAX),
        namespace: Namespace::new(
            gateway,
            volume,
            poller.clone(),
            Area::create(AREA_BYTES as u64)?,
        ),
        poller,
        scratch: vec![0; SCRATCH_BYTES],
        idle_at: None,
        announce_at: VecDeque::new(),
        iteration: 0,
        now: Instant::now(),
    };

    let (mut ready, mut deadline) = (Vec::new(), None::<Instant>);
    while !event_loop.is_ending || event_loop.namespace.state().1 {
        let timeout = deadline.map(|at| at.saturating_duration_since(Instant::now()));
        event_loop.poller.wait(&mut ready, timeout)?;
        deadline = event_loop.iterate(&ready)?;
    }
    Ok(())
}

impl EventLoop {
    /// Returns when it must be called again at the latest.
    fn iterate(&mut self, ready: &[(u64, EventFlags)]) -> anyhow::Result<Option<Instant>> {
        let now = Instant::now();
        self.now = now;
        // First, because this process may have been suspended for longer than hosts wait.
        self.queues.expire(now);
        for (token, flags) in ready {
            match *token {
                PORTAL => self.obey()?,
                LINK => {
                    let read = self.namespace.link_ready(&mut self.queues, &mut self.scratch, now);
                    self.unless_link_failed(read)?;
                    self.grow(self.namespace.size);
                }
                _ if *token == DOORBELL || *flags == EventFlags::OUT => {}
                id => self.queues.receive(ConnectionId(id), &mut self.scratch, now),
            }
        }

        let answered = self.namespace.take_answers(&mut self.queues, now);
        self.unless_link_failed(answered)?;
        let wanted = self.subsystem.as_ref().filter(|_| self.should_serve).map(|it| it.volume_id);
        self.namespace.tick(wanted, &mut self.queues, now)?;

        if self.announce_at.front().is_some_and(|at| *at <= now) {
            self.announce_at.pop_front();
            self.queues.controllers.values_mut().for_each(Controller::announce_size);
        }

        self.serve_queues();
        let sent = self.namespace.flush();
        self.unless_link_failed(sent)?;
        let has_work = self.queues.flush() | self.namespace.area.is_relieved();
        self.report();

        if self.idle_at.take_if(|at| *at <= now).is_some() {
            let rested = self.namespace.rest();
            self.unless_link_failed(rested)?;
            allocator::trim();
        }
        if has_work || !self.namespace.sleep() {
            return Ok(Some(now));
        }
        let announce_at = self.announce_at.front().copied();
        Ok([self.queues.deadline(), self.namespace.deadline(), self.idle_at, announce_at]
            .into_iter()
            .flatten()
            .min())
    }

    fn unless_link_failed(&mut self, result: Result<(), LinkDown>) -> anyhow::Result<()> {
        result.or_else(|why| self.namespace.link_failed(&why, &mut self.queues, self.now))
    }

    fn obey(&mut self) -> anyhow::Result<()> {
        match portal_channel::receive(&mut self.scratch)? {
            Incoming::Order(SubsystemOrder::Set { subsystem, serve }, _) => {
                let Subsystem { block_size, size_bytes: size, .. } = subsystem;
                ensure!(BlockSize::from_bytes(block_size).is_some(), "block_size={block_size}");
                self.queues.close_if("the host is denied", |queue, controller| {
                    controller.is_some_and(|it| !subsystem.allows(&it.host.nqn, queue.peer))
                });

                let size_bytes = self.subsystem.as_ref().map_or(size, |old| old.size_bytes);
                self.subsystem = Some(Subsystem { size_bytes, ..subsystem });
                self.grow(size);
                (self.should_serve, self.reported) = (serve, None);
            }
            // Beyond the connected queues there are only refused and unproven ones, until their
            // deadline.
            Incoming::Order(SubsystemOrder::Connect(arrival), Some(socket)) => {
                if self.queues.all.len() >= 4 * QUEUES_MAX && !self.queues.close_oldest_unproven() {
                    tracing::warn!("too many connections, one is closed");
                    return Ok(());
                }
                let added = Connection::resuming(&arrival.received, self.now)
                    .and_then(|connection| Ok(self.queues.add(socket.into(), connection)?));
                if let Err(error) = added {
                    tracing::debug!(%error, "connection has ended on its way here");
                }
            }
            Incoming::Order(..) => tracing::warn!("too many connections, one is closed"),
            Incoming::Nothing => {}
            Incoming::Closed => {
                self.poller.remove(portal_channel::socket());
                (self.should_serve, self.is_ending) = (false, true);
            }
        }
        Ok(())
    }

    /// Portal and gateway both tell of a new size, in any order.
    fn grow(&mut self, size: u64) {
        if let Some(subsystem) = self.subsystem.as_mut().filter(|it| it.size_bytes < size) {
            subsystem.size_bytes = size;
            self.announce_at = ANNOUNCE_AFTER.map(|it| self.now + Duration::from_secs(it)).into();
        }
    }

    /// Each time another queue is first, because the table of requests may fill up.
    fn serve_queues(&mut self) {
        let Self { subsystem: Some(subsystem), queues, namespace, now, .. } = self else { return };
        let view = View::Subsystem(subsystem, namespace.access);
        let mut ids = Vec::from_iter(queues.all.keys().copied());
        self.iteration = self.iteration.wrapping_add(1);
        ids.rotate_left(self.iteration % queues.all.len().max(1));

        for id in ids {
            while let Some(work) = queues.next_work(id, &namespace.area, view, *now) {
                match work {
                    Work::Connect(task, connect, peer) => {
                        let is_allowed = connect.subsystem == subsystem.nqn
                            && subsystem.allows(&connect.host.nqn, peer);
                        let result = is_allowed.then(|| queues.connect(id, connect, view, *now));
                        queues.complete(id, task, result.unwrap_or(Err(Status::INVALID_HOST)));
                    }
                    Work::Io(task) => {
                        self.idle_at = Some(*now + IDLE_AFTER);
                        if let Some(task) = namespace.begin(id, task, subsystem, queues, *now) {
                            queues.all.entry(id).and_modify(|it| it.connection.put_back(task));
                            break;
                        }
                    }
                }
            }
        }
    }

    fn report(&mut self) {
        let Queues { controllers, protocol_errors, failed_authentications, .. } = &self.queues;
        let state = (self.namespace.state(), controllers.len());
        if self.subsystem.is_some() && self.reported.replace(state) != Some(state) {
            let connected = controllers.values().map(|it| it.host.nqn.clone()).collect();
            let report = Report {
                connected,
                protocol_errors: *protocol_errors,
                failed_authentications: *failed_authentications,
                ..self.namespace.report()
            };
            // A portal that has missed it asks again.
            let _ = portal_channel::send(&report, &[]);
        }
    }
}
