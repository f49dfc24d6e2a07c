//! A controller: what one host has of a subsystem at one portal. Executes its admin commands.
//!
//! `no_late_duplicate`: a host may have given a controller up, and repeated its writes at another
//! portal. If this portal serves again later, old bytes of that controller must not count. So a
//! controller that has had access gets it back only after it has read of both changes.

use super::command::{Command, Connect, Host, IO_QUEUES_MAX, NAMESPACE, QUEUE_ENTRIES_MAX, Status};
use super::connection::{Connection, Task};
use super::pages::{self, ACCESS_NOTICE, Access, EVENT_REQUESTS_MAX, NAMESPACE_NOTICE};
use spline_export::nvme::Subsystem;
use std::time::{Duration, Instant};

const GET_LOG: u8 = 0x02;
const IDENTIFY: u8 = 0x06;
const ABORT: u8 = 0x08;
const SET_FEATURE: u8 = 0x09;
const GET_FEATURE: u8 = 0x0a;
const REQUEST_EVENT: u8 = 0x0c;
const KEEP_ALIVE: u8 = 0x18;
const SET_PROPERTY: u8 = 0;
const GET_PROPERTY: u8 = 4;

const CHANGED_NAMESPACES_LOG: u8 = 0x04;
const ACCESS_LOG: u8 = 0x0c;
const DISCOVERY_LOG: u8 = 0x70;

/// The size of queues, that they are contiguous, 15 s to get ready, and the NVM command set.
const CAPABILITIES: u64 = (QUEUE_ENTRIES_MAX as u64 - 1) | 1 << 16 | 30 << 24 | 1 << 37;
/// Added to the host's keep-alive timeout, for a host or a network that is only busy.
const KEEP_ALIVE_MARGIN: Duration = Duration::from_secs(5);

/// What a controller shows.
#[derive(Clone, Copy)]
pub(super) enum View<'a> {
    /// Makes the discovery log for a host NQN.
    Discovery(&'a dyn Fn(&str) -> Vec<u8>),
    Subsystem(&'a Subsystem, Access),
}

/// One controller.
#[derive(Debug)]
pub(super) struct Controller {
    id: u16,
    pub(super) host: Host,
    /// The property CC.
    configuration: u32,
    keep_alive: Duration,
    pub(super) heard: Instant,
    /// The access that the host knows. `None` until it has had any.
    known: Option<Access>,
    has_new_size: bool,
    /// Notices that the host wants, and those that it has not got yet.
    wanted: u32,
    owed: u32,
    event_requests: Vec<Task>,
}

enum Answer {
    Value(u64),
    Data(Vec<u8>),
}

impl Controller {
    pub(super) fn new(id: u16, connect: &Connect, access: Access, now: Instant) -> Self {
        Self {
            id,
            host: connect.host.clone(),
            configuration: 0,
            keep_alive: connect.keep_alive,
            heard: now,
            known: access.is_optimized.then_some(access),
            has_new_size: false,
            wanted: 0,
            owed: 0,
            event_requests: Vec::new(),
        }
    }

    /// When it ends, unless its host is heard before.
    pub(super) fn deadline(&self) -> Option<Instant> {
        (!self.keep_alive.is_zero()).then(|| self.heard + self.keep_alive + KEEP_ALIVE_MARGIN)
    }

    const fn is_shut_down(&self) -> bool {
        self.configuration >> 14 & 3 != 0
    }

    pub(super) const fn is_ready(&self) -> bool {
        self.configuration & 1 == 1 && !self.is_shut_down()
    }

    pub(super) fn may_use(&self, access: Access) -> bool {
        access.is_optimized && self.known == Some(access)
    }

    /// Returns false if the controller must end, because it has missed that it had no access.
    pub(super) fn access_changed(&mut self, access: Access) -> bool {
        self.owed |= ACCESS_NOTICE;
        if access.is_optimized {
            self.announce_size();
        }
        !access.is_optimized || self.known.get_or_insert(access).changes + 1 >= access.changes
    }

    /// Makes the host read the size again. Linux stops using a path when it reads another size at
    /// another portal, and only this brings the path back.
    pub(super) const fn announce_size(&mut self) {
        self.has_new_size = true;
        self.owed |= NAMESPACE_NOTICE;
    }

    /// Sends the notices for which the host has asked.
    pub(super) fn notify(&mut self, admin: &mut Connection) {
        for (notice, event, log) in
            [(ACCESS_NOTICE, 3, ACCESS_LOG), (NAMESPACE_NOTICE, 0, CHANGED_NAMESPACES_LOG)]
        {
            if self.owed & self.wanted & notice != 0
                && let Some(task) = self.event_requests.pop()
            {
                self.owed &= !notice;
                admin.complete(task, Ok(u32::from_le_bytes([2, event, log, 0]).into()));
            }
        }
    }

    /// Executes a command of the admin queue.
    pub(super) fn execute(&mut self, task: Task, view: View<'_>, admin: &mut Connection) {
        let command = &task.command;
        let answer = match (command.fabrics_type(), command.opcode()) {
            (Some(kind), _) => self.property(kind, command).map(Answer::Value),
            _ if !self.is_ready() => Err(Status::SEQUENCE_ERROR),
            (_, IDENTIFY) => self.identify(command, view).map(Answer::Data),
            (_, GET_LOG) => self.log(command, view).map(Answer::Data),
            (_, SET_FEATURE | GET_FEATURE) => self.feature(command).map(Answer::Value),
            (_, KEEP_ALIVE) => Ok(Answer::Value(0)),
            // "Not aborted": the gateway can not take a request back.
            (_, ABORT) => Ok(Answer::Value(1)),
            (_, REQUEST_EVENT) if task.data.is_some() => Err(Status::SGL_LENGTH_INVALID),
            (_, REQUEST_EVENT) if self.event_requests.len() < EVENT_REQUESTS_MAX => {
                return self.event_requests.push(task);
            }
            (_, REQUEST_EVENT) => Err(Status::EVENT_LIMIT_EXCEEDED),
            _ => Err(Status::INVALID_OPCODE),
        };

        let result = answer.map(|answer| {
            let (value, bytes) = match answer {
                Answer::Value(value) => (value, Vec::new()),
                Answer::Data(bytes) => (0, bytes),
            };
            task.fill(bytes);
            value
        });
        admin.complete(task, result);
    }

    fn property(&mut self, kind: u8, command: &Command) -> Result<u64, Status> {
        const CAP: u32 = 0;
        const VS: u32 = 0x08;
        const CC: u32 = 0x14;
        const CSTS: u32 = 0x1c;

        match (kind, command.dword(11)) {
            (GET_PROPERTY, CAP) => Ok(CAPABILITIES),
            (GET_PROPERTY, VS) => Ok(pages::VERSION),
            (GET_PROPERTY, CC) => Ok(self.configuration.into()),
            (GET_PROPERTY, CSTS) => {
                Ok(u64::from(self.configuration & 1) | u64::from(self.is_shut_down()) << 3)
            }
            (SET_PROPERTY, CC) => {
                self.configuration = command.dword(12);
                Ok(0)
            }
            (GET_PROPERTY | SET_PROPERTY, _) => Err(Status::INVALID_FIELD),
            _ => Err(Status::INVALID_OPCODE),
        }
    }

    fn identify(&self, command: &Command, view: View<'_>) -> Result<Vec<u8>, Status> {
        const OF_NAMESPACE: u8 = 0;
        const OF_CONTROLLER: u8 = 1;
        const ACTIVE_NAMESPACES: u8 = 2;
        const DESCRIPTORS: u8 = 3;
        const OF_NAMESPACE_IN_SET: u8 = 5;
        const OF_CONTROLLER_IN_SET: u8 = 6;

        let subsystem = if let View::Subsystem(it, _) = view { Some(it) } else { None };
        match (command.dword(10) as u8, subsystem, command.namespace()) {
            (OF_CONTROLLER, ..) => Ok(pages::controller(self.id, subsystem)),
            (OF_NAMESPACE, Some(it), NAMESPACE) => Ok(pages::namespace(it)),
            (DESCRIPTORS, Some(it), NAMESPACE) => Ok(pages::descriptors(it)),
            (OF_NAMESPACE | DESCRIPTORS, Some(_), _) => Err(Status::INVALID_NAMESPACE),
            (ACTIVE_NAMESPACES, Some(_), 0) => Ok(NAMESPACE.to_le_bytes().into()),
            (ACTIVE_NAMESPACES | OF_NAMESPACE_IN_SET | OF_CONTROLLER_IN_SET, ..) => Ok(Vec::new()),
            _ => Err(Status::INVALID_FIELD),
        }
    }

    fn log(&mut self, command: &Command, view: View<'_>) -> Result<Vec<u8>, Status> {
        let mut page = match (command.dword(10) as u8, view) {
            (DISCOVERY_LOG, View::Discovery(log)) => log(&self.host.nqn),
            (ACCESS_LOG, View::Subsystem(_, access)) => {
                self.known = self.known.and(Some(access));
                pages::access(access, command.dword(10) & 1 << 8 != 0)
            }
            (CHANGED_NAMESPACES_LOG, _) if std::mem::take(&mut self.has_new_size) => {
                NAMESPACE.to_le_bytes().into()
            }
            // Errors, health and firmware have nothing to tell.
            (1..=CHANGED_NAMESPACES_LOG, View::Subsystem(..)) => Vec::new(),
            _ => return Err(Status::INVALID_LOG_PAGE),
        };
        Ok(page.split_off(command.qword(12).min(page.len() as u64) as usize))
    }

    fn feature(&mut self, command: &Command) -> Result<u64, Status> {
        const QUEUES: u8 = 0x07;
        const EVENTS: u8 = 0x0b;
        const KEEP_ALIVE_TIMER: u8 = 0x0f;

        let new = (command.opcode() == SET_FEATURE).then(|| command.dword(11));
        match (command.dword(10) as u8, new) {
            (QUEUES, _) => Ok(u64::from(IO_QUEUES_MAX - 1) * 0x1_0001),
            (EVENTS, _) => {
                self.wanted = new.unwrap_or(self.wanted);
                Ok(self.wanted.into())
            }
            (KEEP_ALIVE_TIMER, _) => {
                self.keep_alive =
                    new.map_or(self.keep_alive, |ms| Duration::from_millis(ms.into()));
                Ok(self.keep_alive.as_millis() as u64)
            }
            // Arbitration, power, temperature, error recovery, write cache and atomicity.
            (1 | 2 | 4..=6 | 0x0a, None) => Ok(0),
            _ => Err(Status::INVALID_FIELD),
        }
    }
}
