//! TCP between the hosts, for sockets that never block.
//!
//! Each socket's packets arrive in order and after a delay. While the way is cut they wait, as if
//! they were sent again and again. Acknowledgements are not simulated, so a cut in one direction
//! leaves the other one working.

use super::{Errno, HostId};
use bytes::{Buf, Bytes};
use libc::c_int;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::net::SocketAddrV4;
use std::time::Duration;

/// Longest wait for the next retransmission, once a way works again.
const RETRANSMISSION_MAX: Duration = Duration::from_millis(400);
const FIRST_FREE_PORT: u16 = 32768;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct SocketId(usize);

enum Packet {
    Connect,
    Accept,
    Data(Bytes),
    End,
    Reset,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    New,
    Listening,
    Connecting,
    Connected,
    Failed(Errno),
}

struct Socket {
    host: HostId,
    port: u16,
    state: State,
    /// `None` before it is accepted, and once it is closed.
    descriptor: Option<c_int>,
    is_closed: bool,
    remote: (HostId, u16),
    peer: Option<SocketId>,
    /// Each with the time at which it arrives.
    sent: VecDeque<(Duration, Packet)>,
    /// Bytes that it has sent, and that the peer has not read.
    unread: usize,
    received: VecDeque<Bytes>,
    has_received_end: bool,
    /// Connections that wait for accept(2).
    backlog: VecDeque<SocketId>,
}

pub(crate) struct Network {
    random: SmallRng,
    /// The longest delay of a packet between two hosts, without faults.
    pub(crate) delay_max: Duration,
    /// Most bytes of a connection that are sent and not read.
    pub(crate) window: usize,
    /// Hosts whose packets, to and from others, take up to so much longer.
    pub(crate) slow: BTreeMap<HostId, Duration>,
    /// From whom to whom no packet passes; once for each fault.
    cuts: Vec<(HostId, HostId)>,
    /// Ports that no packet of another host reaches; once for each fault.
    blocked: Vec<(HostId, u16)>,
    off: BTreeSet<HostId>,
    sockets: Vec<Socket>,
    listeners: BTreeMap<(HostId, u16), SocketId>,
    /// When the first packet of a socket arrives.
    queue: BinaryHeap<Reverse<(Duration, SocketId)>>,
    /// Sockets whose first packet has not got through.
    stalled: Vec<SocketId>,
    changed: Vec<c_int>,
}

impl Network {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            random: SmallRng::seed_from_u64(seed),
            delay_max: Duration::from_micros(200),
            window: 1 << 20,
            slow: BTreeMap::new(),
            cuts: Vec::new(),
            blocked: Vec::new(),
            off: BTreeSet::new(),
            sockets: Vec::new(),
            listeners: BTreeMap::new(),
            queue: BinaryHeap::new(),
            stalled: Vec::new(),
            changed: Vec::new(),
        }
    }

    pub(crate) fn open(&mut self, host: HostId, descriptor: Option<c_int>) -> SocketId {
        let id = SocketId(self.sockets.len());
        self.sockets.push(Socket {
            host,
            port: FIRST_FREE_PORT | id.0 as u16,
            state: State::New,
            descriptor,
            is_closed: false,
            remote: (host, 0),
            peer: None,
            sent: VecDeque::new(),
            unread: 0,
            received: VecDeque::new(),
            has_received_end: false,
            backlog: VecDeque::new(),
        });
        id
    }

    /// Binds a socket to its host's own address, and listens there.
    pub(crate) fn bind(&mut self, id: SocketId, address: SocketAddrV4) -> Result<(), Errno> {
        let socket = &mut self.sockets[id.0];
        if *address.ip() != socket.host.address() {
            return Err(libc::EADDRNOTAVAIL);
        }
        if self.listeners.contains_key(&(socket.host, address.port())) {
            return Err(libc::EADDRINUSE);
        }

        (socket.port, socket.state) = (address.port(), State::Listening);
        self.listeners.insert((socket.host, socket.port), id);
        Ok(())
    }

    pub(crate) fn connect(&mut self, id: SocketId, to: SocketAddrV4, now: Duration) -> Errno {
        let Some(host) = HostId::at(*to.ip()) else { return libc::ENETUNREACH };
        let socket = &mut self.sockets[id.0];
        (socket.remote, socket.state) = ((host, to.port()), State::Connecting);
        self.transmit(id, Packet::Connect, now);
        libc::EINPROGRESS
    }

    pub(crate) fn accept(&mut self, id: SocketId, descriptor: c_int) -> Result<SocketId, Errno> {
        let accepted = self.sockets[id.0].backlog.pop_front().ok_or(libc::EAGAIN)?;
        self.sockets[accepted.0].descriptor = Some(descriptor);
        Ok(accepted)
    }

    /// Its own address, and its peer's.
    pub(crate) fn addresses(&self, id: SocketId) -> [SocketAddrV4; 2] {
        let socket = &self.sockets[id.0];
        [(socket.host, socket.port), socket.remote]
            .map(|(host, port)| SocketAddrV4::new(host.address(), port))
    }

    pub(crate) fn error(&self, id: SocketId) -> Result<(), Errno> {
        if let State::Failed(error) = self.sockets[id.0].state { Err(error) } else { Ok(()) }
    }

    /// The events of epoll that hold now.
    pub(crate) fn readiness(&self, id: SocketId) -> c_int {
        let socket = &self.sockets[id.0];
        let when = |holds: bool, events: c_int| if holds { events } else { 0 };
        let failed = libc::EPOLLIN | libc::EPOLLOUT | libc::EPOLLERR | libc::EPOLLHUP;
        when(!socket.received.is_empty() || !socket.backlog.is_empty(), libc::EPOLLIN)
            | when(socket.has_received_end, libc::EPOLLIN | libc::EPOLLRDHUP)
            | when(socket.state == State::Connected && socket.unread < self.window, libc::EPOLLOUT)
            | when(self.error(id).is_err(), failed)
    }

    /// Sends as much as the window allows. Returns what that was.
    pub(crate) fn send(
        &mut self,
        id: SocketId,
        parts: &[&[u8]],
        now: Duration,
    ) -> Result<Bytes, Errno> {
        self.error(id)?;
        let socket = &mut self.sockets[id.0];
        let room = self.window - socket.unread;
        if socket.state != State::Connected || room == 0 {
            return Err(libc::EAGAIN);
        }

        let mut data = Vec::with_capacity(room.min(parts.iter().map(|part| part.len()).sum()));
        for part in parts {
            data.extend_from_slice(&part[..part.len().min(room - data.len())]);
        }
        socket.unread += data.len();
        let data = Bytes::from(data);
        if !data.is_empty() {
            self.transmit(id, Packet::Data(data.clone()), now);
        }
        Ok(data)
    }

    pub(crate) fn receive(
        &mut self,
        id: SocketId,
        into: &mut [u8],
        peeks: bool,
    ) -> Result<usize, Errno> {
        let socket = &mut self.sockets[id.0];
        if socket.received.is_empty() {
            let has_ended = socket.has_received_end;
            return self.error(id).and(if has_ended { Ok(0) } else { Err(libc::EAGAIN) });
        }

        let mut done = 0;
        while done < into.len()
            && let Some(first) = socket.received.front_mut()
        {
            let count = first.len().min(into.len() - done);
            into[done..done + count].copy_from_slice(&first[..count]);
            if peeks {
                return Ok(count);
            }
            first.advance(count);
            done += count;
            if first.is_empty() {
                socket.received.pop_front();
            }
        }

        if let Some(peer) = socket.peer {
            let sender = &mut self.sockets[peer.0];
            self.changed.extend(sender.descriptor.filter(|_| sender.unread == self.window));
            sender.unread -= done;
        }
        Ok(done)
    }

    /// Tells the peer that no more data follows.
    pub(crate) fn shut_down(&mut self, id: SocketId, now: Duration) {
        if self.sockets[id.0].state == State::Connected {
            self.transmit(id, Packet::End, now);
        }
    }

    pub(super) fn close(&mut self, id: SocketId, now: Duration) {
        let socket = &mut self.sockets[id.0];
        (socket.is_closed, socket.descriptor) = (true, None);
        let has_unread = !std::mem::take(&mut socket.received).is_empty();
        match socket.state {
            State::Listening => {
                self.listeners.remove(&(socket.host, socket.port));
                for waiting in std::mem::take(&mut socket.backlog) {
                    self.close(waiting, now);
                }
            }
            State::Connected if has_unread => self.transmit(id, Packet::Reset, now),
            _ => self.shut_down(id, now),
        }
    }

    /// Lets no packet pass from one host to the other, until [`Network::heal`].
    pub(crate) fn cut(&mut self, way: (HostId, HostId)) {
        self.cuts.push(way);
    }

    pub(crate) fn heal(&mut self, way: (HostId, HostId), now: Duration) {
        if let Some(at) = self.cuts.iter().position(|cut| *cut == way) {
            self.cuts.remove(at);
        }
        self.retransmit(now);
    }

    /// Lets no packet of another host reach a port, until [`Network::unblock`].
    pub(crate) fn block(&mut self, host: HostId, port: u16) {
        self.blocked.push((host, port));
    }

    pub(crate) fn unblock(&mut self, host: HostId, port: u16, now: Duration) {
        if let Some(at) = self.blocked.iter().position(|blocked| *blocked == (host, port)) {
            self.blocked.remove(at);
        }
        self.retransmit(now);
    }

    /// Ends each connection of a host with this probability. What was on its way is lost.
    /// Returns whether it has ended any.
    pub(crate) fn reset(&mut self, host: HostId, probability: f64) -> bool {
        let mut has_broken = false;
        for id in 0..self.sockets.len() {
            let socket = &self.sockets[id];
            if socket.host == host
                && !socket.is_closed
                && self.random.random_bool(probability)
                && let Some(peer) = socket.peer
            {
                self.fail(SocketId(id), libc::ECONNRESET);
                self.fail(peer, libc::ECONNRESET);
                has_broken = true;
            }
        }
        has_broken
    }

    pub(super) fn power_off(&mut self, host: HostId) {
        self.off.insert(host);
        self.listeners.retain(|(at, _), _| *at != host);
        for id in 0..self.sockets.len() {
            if self.sockets[id].host == host {
                self.fail(SocketId(id), libc::ECONNRESET);
            }
        }
    }

    pub(super) fn power_on(&mut self, host: HostId, now: Duration) {
        self.off.remove(&host);
        self.retransmit(now);
    }

    pub(super) fn next_due(&self) -> Option<Duration> {
        self.queue.peek().map(|Reverse((due, _))| *due)
    }

    /// A descriptor whose readiness may have changed.
    pub(super) fn take_changed(&mut self) -> Option<c_int> {
        self.changed.pop()
    }

    pub(super) fn deliver_next(&mut self, now: Duration) {
        let Some(Reverse((_, id))) = self.queue.pop() else { return };
        if !self.is_passable(id) {
            return self.stalled.push(id);
        }

        let socket = &mut self.sockets[id.0];
        let Some((_, packet)) = socket.sent.pop_front() else { return };
        if let Some((due, _)) = socket.sent.front() {
            self.queue.push(Reverse((now.max(*due), id)));
        }
        match socket.peer {
            Some(peer) => self.arrive(peer, packet, now),
            None => self.answer_connect(id, now),
        }
    }

    fn answer_connect(&mut self, caller: SocketId, now: Duration) {
        let Socket { host, port, remote, .. } = self.sockets[caller.0];
        let id = self.open(remote.0, None);
        self.sockets[caller.0].peer = Some(id);
        let socket = &mut self.sockets[id.0];
        (socket.port, socket.remote, socket.peer) = (remote.1, (host, port), Some(caller));

        let Some(listener) = self.listeners.get(&remote).copied() else {
            return self.transmit(id, Packet::Reset, now);
        };
        socket.state = State::Connected;
        self.transmit(id, Packet::Accept, now);
        self.sockets[listener.0].backlog.push_back(id);
        self.changed.extend(self.sockets[listener.0].descriptor);
    }

    fn arrive(&mut self, id: SocketId, packet: Packet, now: Duration) {
        let is_gone = self.sockets[id.0].is_closed || self.error(id).is_err();
        let socket = &mut self.sockets[id.0];
        match packet {
            Packet::Accept | Packet::Data(_) if is_gone => self.transmit(id, Packet::Reset, now),
            Packet::Accept => socket.state = State::Connected,
            Packet::Data(data) => socket.received.push_back(data),
            Packet::End => socket.has_received_end = true,
            Packet::Reset if socket.state == State::Connecting => self.fail(id, libc::ECONNREFUSED),
            Packet::Reset | Packet::Connect => self.fail(id, libc::ECONNRESET),
        }
        self.changed.extend(self.sockets[id.0].descriptor);
    }

    fn fail(&mut self, id: SocketId, error: Errno) {
        let socket = &mut self.sockets[id.0];
        socket.state = State::Failed(error);
        socket.sent.clear();
        self.changed.extend(socket.descriptor);
    }

    /// The mean time of a packet there and back.
    pub(crate) fn round_trip(&self, id: SocketId) -> Duration {
        let most = self.longest_delay(id);
        most / 4 + most
    }

    fn longest_delay(&self, id: SocketId) -> Duration {
        self.longest_delay_between(self.sockets[id.0].host, self.sockets[id.0].remote.0)
    }

    pub(crate) fn longest_delay_between(&self, from: HostId, to: HostId) -> Duration {
        if from == to {
            return self.delay_max;
        }

        let slowness = |host| self.slow.get(&host).copied().unwrap_or_default();
        self.delay_max + slowness(from) + slowness(to)
    }

    fn transmit(&mut self, id: SocketId, packet: Packet, now: Duration) {
        let most = self.longest_delay(id);
        let socket = &mut self.sockets[id.0];
        let due = now + self.random.random_range(most / 4..=most);
        if socket.sent.is_empty() {
            self.queue.push(Reverse((due, id)));
        }
        socket.sent.push_back((due, packet));
    }

    fn is_passable(&self, id: SocketId) -> bool {
        let Socket { host, remote: (to, port), .. } = self.sockets[id.0];
        let is_blocked = host != to && self.blocked.contains(&(to, port));
        !is_blocked && self.passes(host, to)
    }

    /// Whether any packet gets from one host to the other.
    pub(crate) fn passes(&self, from: HostId, to: HostId) -> bool {
        !self.cuts.contains(&(from, to)) && !self.off.contains(&to)
    }

    fn retransmit(&mut self, now: Duration) {
        for id in std::mem::take(&mut self.stalled) {
            if self.is_passable(id) {
                let due = now + self.random.random_range(Duration::ZERO..RETRANSMISSION_MAX);
                self.queue.push(Reverse((due, id)));
            } else {
                self.stalled.push(id);
            }
        }
    }
}
