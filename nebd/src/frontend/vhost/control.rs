//! Control: the thread of a vhost-user-blk export that speaks with its front-end.
//!
//! Started by `vhost`. It accepts one front-end at a time and has `device` check each message.
//! It sends the resulting orders to the workers, and the reply once they have executed them. It
//! shares nothing with workers except mailboxes. Must not know: virtqueues, requests.
//!
//! `guest_cannot_crash_us`: a front-end that breaks the protocol loses its connection, and the next
//! one is served. `bounded`: there is one connection, with one message and one reply at a time.
//! Other front-ends wait in the socket's backlog, and the log says so. The thread sleeps while
//! there are no messages.

mod front_end;
mod worker_pool;

use crate::backend::export_info::Export;
use crate::config::VhostSettings;
use crate::frontend::listener::ACCEPT_PAUSE;
use crate::frontend::resources::VhostResources;
use crate::frontend::vhost::connection::Closed;
use crate::frontend::vhost::device::Shape;
use crate::frontend::vhost::mailbox::{Done, Mailbox, Order, Report};
use crate::frontend::vhost::serial_number;
use crate::frontend::{STOP_LIMIT, Serving};
use crate::metrics::Metrics;
use crate::sys::poller::Poller;
use crate::sys::socket;
use anyhow::Context;
use front_end::{Ended, FrontEnd};
use rustix::event::epoll::EventFlags;
use spline_export::status::Kind;
use spline_export::status::{State, Status};
use spline_link::{Accepted, Hello, Identity};
use spline_types::VolumeName;
use std::collections::BTreeSet;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::mpsc::Sender;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use worker_pool::WorkerPool;

const STOP: u64 = 0;
const REPORTS: u64 = 1;
const LISTENER: u64 = 2;
const FRONT: u64 = 3;
/// Time after which a waiting front-end is logged. Workers need milliseconds, unless the gateway is
/// away.
const SLOW_AFTER: Duration = Duration::from_secs(5);
/// Messages handled before reports from workers are looked at again.
const MESSAGES_PER_ITERATION: usize = 64;

/// What control is made of.
#[derive(Debug)]
pub(crate) struct Setup {
    /// What the guest is told of the volume. Its size and traits are known from the first
    /// [`Report::Accepted`] on.
    pub export: Export,
    /// The device's part of the config.
    pub device: VhostSettings,
    /// Where the front-end connects.
    pub resources: VhostResources,
    /// The hello with which the first worker opens the volume.
    pub hello: Hello,
    /// The mailboxes for orders, one for each worker.
    pub workers: Vec<Arc<Mailbox<Order>>>,
    /// What they tell.
    pub reports: Arc<Mailbox<Report>>,
    /// Counters.
    pub metrics: Metrics,
    /// Becomes readable when the thread must end.
    pub stop: OwnedFd,
    /// Receives the address where front-ends connect, once they may.
    pub serving: Sender<Serving>,
    /// The device's serial number, for the workers. Set before a front-end connects.
    pub serial: Arc<OnceLock<String>>,
}

/// Serves front-ends until it is told to stop. Does not end the workers; the caller does.
///
/// # Errors
/// If a worker has ended, for example because the gateway refuses the volume, if nebd cannot listen
/// for front-ends, or if epoll fails.
pub(crate) fn run(setup: Setup) -> anyhow::Result<()> {
    Control::new(setup)?.run()
}

struct Control {
    export: Export,
    /// The config refuses writes, even if the volume allows them.
    read_only: bool,
    device: VhostSettings,
    resources: VhostResources,
    worker_pool: WorkerPool,
    reports: Arc<Mailbox<Report>>,
    metrics: Metrics,
    stop: OwnedFd,
    serving: Sender<Serving>,
    serial: Arc<OnceLock<String>>,
    volume: VolumeName,
    poller: Poller,
    open: bool,
    front: Option<FrontEnd>,
    /// Another gateway has taken the volume.
    lost: bool,
    accept_paused: Option<Instant>,
    /// Workers whose queues wait for the gateway.
    waiting_workers: BTreeSet<usize>,
    /// No message is read from the front-end, because the last one is not executed yet.
    waits: bool,
    /// When that began; `None` once it was logged.
    waiting_since: Option<Instant>,
    stopping: Option<Instant>,
}

impl Control {
    fn new(setup: Setup) -> anyhow::Result<Self> {
        let poller = Poller::new().context("create an epoll instance")?;
        poller.add(setup.stop.as_fd(), STOP, EventFlags::IN)?;
        poller.add(setup.reports.doorbell(), REPORTS, EventFlags::IN)?;

        Ok(Self {
            read_only: setup.export.read_only,
            export: setup.export,
            device: setup.device,
            resources: setup.resources,
            volume: setup.hello.volume.clone(),
            worker_pool: WorkerPool::new(setup.workers, setup.hello),
            reports: setup.reports,
            metrics: setup.metrics,
            stop: setup.stop,
            serving: setup.serving,
            serial: setup.serial,
            poller,
            open: false,
            front: None,
            lost: false,
            accept_paused: None,
            waiting_workers: BTreeSet::new(),
            waits: false,
            waiting_since: None,
            stopping: None,
        })
    }

    fn run(mut self) -> anyhow::Result<()> {
        let mut ready = Vec::new();
        while !self.is_done() {
            let slow = self.waiting_since.map(|since| since + SLOW_AFTER);
            let deadline = [self.accept_paused, self.stopping, slow].into_iter().flatten().min();
            let timeout = deadline.map(|at| at.saturating_duration_since(Instant::now()));
            self.poller.wait(&mut ready, timeout).context("wait for events")?;
            if self.accept_paused.is_some_and(|until| until <= Instant::now()) {
                self.accept_paused = None;
                self.watch_listener()?;
            }
            if slow.is_some_and(|at| at <= Instant::now()) {
                self.waiting_since = None;
                tracing::warn!(
                    "the front-end and its virtual machine wait until the guest's requests are \
                     answered; check the gateway"
                );
            }
            for (token, flags) in &ready {
                match *token {
                    STOP => self.begin_stop()?,
                    REPORTS => self.reports()?,
                    LISTENER => self.accept()?,
                    _ => self.front_ready(*flags)?,
                }
            }
        }
        Ok(())
    }

    fn is_done(&self) -> bool {
        self.stopping.is_some_and(|limit| self.worker_pool.is_quiet() || Instant::now() >= limit)
    }

    fn begin_stop(&mut self) -> anyhow::Result<()> {
        if self.stopping.is_some() {
            return Ok(());
        }
        self.stopping = Some(Instant::now() + STOP_LIMIT);
        // epoll is level-triggered: without this every wait would return at once.
        self.poller.modify(self.stop.as_fd(), STOP, EventFlags::empty())?;
        if let Some(front) = &mut self.front {
            self.resources.record.set_has_clients(!socket::is_hung_up(front.socket()));
            tracing::info!("stopping, unanswered requests are finished first");
            self.worker_pool.order(front.device.wind_down());
        }
        self.watch_listener()?;
        self.watch()
    }

    fn reports(&mut self) -> anyhow::Result<()> {
        for report in self.reports.take() {
            match report {
                Report::Accepted(accepted) => self.accepted(&accepted)?,
                Report::Resized { size } => {
                    self.grown(size);
                    self.announce();
                }
                Report::Executed { worker, done } => self.obeyed(worker, done)?,
                Report::Broken { queue, why } => {
                    tracing::warn!(
                        volume = %self.volume, queue, reason = %why,
                        "queue is corrupt, it is not served until the guest resets it"
                    );
                }
                Report::Lost => self.lose()?,
                Report::Waits { worker, waits } => {
                    if waits {
                        self.waiting_workers.insert(worker);
                    } else {
                        self.waiting_workers.remove(&worker);
                    }
                    self.tell_state();
                }
                Report::Ended(result) => result?,
            }
        }
        self.proceed()
    }

    fn lose(&mut self) -> anyhow::Result<()> {
        self.lost = true;
        // The guest of the previous nebd must find its disk, so that its requests fail.
        if !self.open
            && let Some(accepted) = self.resources.record.inherited().cloned()
        {
            return self.accepted(&accepted);
        }
        self.tell_state();
        Ok(())
    }

    fn tell_state(&mut self) {
        let state = if self.lost {
            State::Failing
        } else if self.waiting_workers.is_empty() {
            State::Serving
        } else {
            State::Waiting
        };
        let turn = self.resources.record.turn(self.lost);
        self.metrics.show(turn);
        self.resources.status.tell(state, turn);
    }

    /// Handles a worker's report that a gateway serves the volume, for the first time or again.
    fn accepted(&mut self, accepted: &Accepted) -> anyhow::Result<()> {
        let known = self.export.geometry.size;
        self.export.update(accepted, self.read_only);
        self.grown(known);
        self.worker_pool.accepted(accepted.identity);
        if !self.open && self.stopping.is_none() {
            self.open_resources(accepted.identity)?;
        }
        self.announce();
        self.tell_state();
        Ok(())
    }

    /// Records a new size. A volume never shrinks, so a smaller size is an old report that another
    /// worker has overtaken.
    fn grown(&mut self, size: u64) {
        self.export.geometry.size = self.export.geometry.size.max(size);
    }

    fn open_resources(&mut self, identity: Identity) -> anyhow::Result<()> {
        let wanted = self.device.serial.clone();
        let serial = self
            .serial
            .get_or_init(|| wanted.unwrap_or_else(|| serial_number::of(&self.volume, identity)));
        self.resources.listener.open()?;
        self.poller.add(self.resources.listener.socket(), LISTENER, EventFlags::empty())?;
        self.open = true;

        let path = self.device.socket.display().to_string();
        let status = Status {
            kind: Kind::Vhost,
            pid: std::process::id(),
            volume: self.volume.to_string(),
            export: self.export.name.clone(),
            sockets: vec![path.clone()],
            queues: Some(self.device.queues),
            serial: Some(serial.clone()),
            read_only: Some(self.read_only),
            metrics: self.resources.status.metrics,
            state: State::Serving.name().into(),
            turn: Some(self.resources.record.turn(self.lost).name().into()),
            version: spline_process::VERSION.to_owned(),
        };
        self.resources
            .status
            .publish(status)
            .context("write the status file, check runtime_dir")?;

        // The receiver may be gone.
        let _ = self.serving.send(Serving { uris: vec![path] });
        self.watch_listener()
    }

    /// Tells the guest if the volume has changed and its front-end listens to such changes.
    fn announce(&mut self) {
        if let Some(front) = &mut self.front
            && front.device.update(&self.export)
            && front.announce()
        {
            tracing::info!(bytes = self.export.geometry.size, "guest is told of the volume's size");
        }
    }

    fn obeyed(&mut self, worker: usize, done: Done) -> anyhow::Result<()> {
        self.worker_pool.obeyed(worker, done);
        let Some(front) = &mut self.front else { return Ok(()) };
        if let Done::Stopped { queue, next_available } = done
            && self.stopping.is_none()
        {
            let reply = front.device.drained(queue, next_available);
            front.hold(reply);
        }
        if matches!(done, Done::Abandoned)
            && self.worker_pool.has_abandoned()
            && self.stopping.is_none()
        {
            match front.device.release() {
                Ok(orders) => {
                    self.worker_pool.order(orders);
                    front.catch_up();
                }
                Err(refusal) => return self.part(&Ended::Refused(refusal)),
            }
        }
        Ok(())
    }

    fn watch_listener(&self) -> anyhow::Result<()> {
        if !self.open {
            return Ok(());
        }
        let flags = match &self.front {
            _ if self.accept_paused.is_some() || self.stopping.is_some() => EventFlags::empty(),
            None => EventFlags::IN,
            // The second front-end is not accepted, only logged. Edge-triggered events come once
            // for each.
            Some(_) => EventFlags::IN | EventFlags::ET,
        };
        self.poller
            .modify(self.resources.listener.socket(), LISTENER, flags)
            .context("watch the listener")
    }

    fn accept(&mut self) -> anyhow::Result<()> {
        if self.front.is_some() {
            self.metrics.kept_waiting.inc();
            tracing::warn!(
                volume = %self.volume,
                socket = %self.device.socket.display(),
                "another front-end waits, because a device serves one guest at a time; end one of \
                 the two"
            );
            return Ok(());
        }
        match self.resources.listener.accept() {
            Ok(None) => Ok(()),
            Ok(Some(socket)) => self.greet(socket),
            Err(error) => {
                tracing::error!(
                    %error,
                    "front-end not accepted, trying again in a second; check the limit of open \
                     files"
                );
                self.accept_paused = Some(Instant::now() + ACCEPT_PAUSE);
                self.watch_listener()
            }
        }
    }

    fn greet(&mut self, socket: OwnedFd) -> anyhow::Result<()> {
        let VhostSettings { queues, queue_size_max, .. } = self.device;
        let shape = Shape { queues, queue_size_max };
        if let Err(error) = self.poller.add(socket.as_fd(), FRONT, EventFlags::IN) {
            tracing::error!(%error, "front-end cannot be watched");
            return Ok(());
        }
        self.front =
            Some(FrontEnd::new(socket, &self.export, shape, !self.worker_pool.has_abandoned()));
        self.metrics.connects.inc();
        self.metrics.connections.set(1);
        tracing::info!(
            volume = %self.volume, held = !self.worker_pool.has_abandoned(), "front-end connected"
        );
        self.resources.record.set_has_clients(true);
        self.watch_listener()
    }

    fn front_ready(&mut self, flags: EventFlags) -> anyhow::Result<()> {
        let gone = flags.intersects(EventFlags::HUP | EventFlags::RDHUP | EventFlags::ERR);
        let Some(front) = &self.front else { return Ok(()) };
        // While no messages are read, nothing else shows that the front-end has disconnected.
        if gone && (self.stopping.is_some() || !front.reads(&self.worker_pool)) {
            return self.part(&Ended::Closed(Closed::Gone));
        }
        self.proceed()
    }

    /// Handles messages and sends replies, as far as possible now.
    fn proceed(&mut self) -> anyhow::Result<()> {
        for _ in 0..MESSAGES_PER_ITERATION {
            let Some(front) = &mut self.front else { return Ok(()) };
            match front.step(&mut self.worker_pool, self.stopping.is_some()) {
                Ok(front_end::Step::Idle) => break,
                Ok(front_end::Step::Message) => {}
                Ok(front_end::Step::Refused(reason)) => {
                    self.metrics.refused_messages.inc();
                    tracing::warn!(
                        volume = %self.volume, %reason, "message of the front-end refused"
                    );
                }
                Err(ended) => return self.part(&ended),
            }
        }
        // The last message of this iteration may have left a reply. It must be sent, because no
        // further message is read before it.
        if let Some(front) = &mut self.front
            && let Err(ended) = front.send(&self.worker_pool)
        {
            return self.part(&ended);
        }
        self.watch()
    }

    /// Watches the front-end's socket for whatever can be done next. Its end is always reported.
    fn watch(&mut self) -> anyhow::Result<()> {
        let Some(front) = &mut self.front else { return Ok(()) };
        let reads = front.reads(&self.worker_pool) && self.stopping.is_none();
        self.waiting_since = match (reads, self.waits) {
            (false, false) => Some(Instant::now()),
            (false, true) => self.waiting_since,
            (true, _) => None,
        };
        self.waits = !reads;
        if let Some(flags) = front.watch(reads) {
            self.poller.modify(front.socket(), FRONT, flags).context("watch the front-end")?;
        }
        Ok(())
    }

    /// Handles the end of a front-end's connection. Its requests end before the next front-end's
    /// queues start.
    fn part(&mut self, ended: &Ended) -> anyhow::Result<()> {
        match ended {
            Ended::Closed(Closed::Gone) => tracing::debug!("front-end gone"),
            Ended::Closed(Closed::Io(error)) => tracing::debug!(%error, "front-end gone"),
            _ => {
                self.metrics.protocol_errors.inc();
                tracing::warn!(
                    volume = %self.volume, reason = %ended,
                    "connection of the front-end closed, it may connect again"
                );
            }
        }
        // A front-end that nebd has sent away reconnects.
        if matches!(ended, Ended::Closed(Closed::Gone | Closed::Io(_))) && self.stopping.is_none() {
            self.resources.record.set_has_clients(false);
        }
        self.front = None;
        self.waits = false;
        self.waiting_since = None;
        self.metrics.connections.set(0);
        self.worker_pool.abandon();
        self.watch_listener()
    }
}

#[cfg(test)]
mod tests;
