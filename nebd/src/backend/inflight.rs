//! The in-flight table: nebd's unanswered requests. Pure.
//!
//! Used by `nbd::volume` and by each worker of a device, which have their own tables. Must not
//! know: sockets, NBD, the link's encoding.
//!
//! `complete_once`: completing a request removes its entry from the table and returns it; a second
//! completion finds nothing. `replay_before_new`: requests are sent in the order in which they were
//! admitted, and a lost link makes all sent requests unsent again. `bounded`: [`Limits`].

pub(crate) mod unflushed;

use spline_types::limits::VOLUME_INFLIGHT_REQUESTS;
use spline_types::{BlockOp, BlockRequest, ByteRange, Completion, RequestId};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;
use unflushed::{Mark, Unflushed};

/// A limit for the table, or for what is on the link.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Requests.
    pub requests: usize,
    /// Data of reads and writes, bytes. A request that is alone is always allowed, however large.
    pub bytes: u64,
}

impl Limits {
    /// All requests that a volume may have in flight, whatever their data.
    pub const VOLUME: Self = Self { requests: VOLUME_INFLIGHT_REQUESTS, bytes: u64::MAX };

    /// Whether a request with `more` bytes of data fits, given the requests and bytes that are
    /// there. Requests without data need no bytes.
    fn admit(self, (requests, bytes): (usize, u64), more: u64) -> bool {
        requests == 0 || (requests < self.requests && (more == 0 || bytes + more <= self.bytes))
    }
}

/// One request of a guest.
#[derive(Debug)]
pub struct Entry<C> {
    /// The request as it is sent to the gateway.
    pub request: BlockRequest,
    /// The owner's part: whom to answer, and where the data is. A write's data is needed again for
    /// a replay.
    pub context: C,
    /// When the guest made the request.
    pub started: Instant,
    /// What the request covers, if it is a flush.
    pub mark: Mark,
    state: State,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    /// Not sent yet; also listed in `waiting`.
    Waiting,
    /// Given to the link, not answered.
    Sent,
    /// Withdrawn by the gateway; to be sent again on the next link.
    Withdrawn,
}

/// What a completion from the link means for the guest.
#[derive(Debug)]
pub enum Outcome<C> {
    /// The guest gets this answer now. It gets no other.
    Answer(Entry<C>),
    /// The request stays in the table and is replayed on the next link.
    Kept,
    /// No such request was sent: the gateway is faulty.
    Unknown,
}

/// Low bits of a request's id, which are its index in the table. The bits above count up, apart
/// from those that number the client.
const PLACE_BITS: u32 = 12;
/// Most requests that a table can hold.
pub const PLACES_MAX: usize = 1 << PLACE_BITS;

fn place(id: RequestId) -> usize {
    (id.get() & (PLACES_MAX as u64 - 1)) as usize
}

/// The table. `C` is the owner's part of an entry. Once the table has been as full as it gets, it
/// allocates no more memory.
#[derive(Debug)]
pub struct Inflight<C> {
    places: Vec<Option<Entry<C>>>,
    free: Vec<u16>,
    /// Ids in the order in which they were given out. Ids of completed requests are removed now and
    /// then.
    order: VecDeque<RequestId>,
    /// Ids in state `Waiting`, in the same order.
    waiting: VecDeque<RequestId>,
    admitted: u64,
    limits: Limits,
    len: usize,
    bytes: u64,
    sent: usize,
    sent_bytes: u64,
    unflushed: Arc<Unflushed>,
}

fn data_bytes(op: BlockOp, range: ByteRange) -> u64 {
    if op.carries_data() { range.length() } else { 0 }
}

impl<C> Inflight<C> {
    /// An empty table for at most [`PLACES_MAX`] requests.
    pub fn new(limits: Limits) -> Self {
        Self::sharing(limits, Arc::default())
    }

    /// As [`new`](Self::new), for one of several tables of an export.
    pub fn sharing(limits: Limits, unflushed: Arc<Unflushed>) -> Self {
        Self {
            places: Vec::new(),
            free: Vec::new(),
            order: VecDeque::new(),
            waiting: VecDeque::new(),
            admitted: 0,
            limits: Limits { requests: limits.requests.min(PLACES_MAX), ..limits },
            len: 0,
            bytes: 0,
            sent: 0,
            sent_bytes: 0,
            unflushed,
        }
    }

    /// The export's changes that no flush covers.
    pub fn unflushed(&self) -> &Unflushed {
        &self.unflushed
    }

    /// Whether an unanswered request modifies the volume.
    pub fn has_changes(&self) -> bool {
        self.places.iter().flatten().any(|entry| entry.request.op.modifies())
    }

    /// Number of requests that fail if the volume is lost now.
    pub fn at_stake(&self) -> usize {
        let all = self.places.iter().flatten();
        all.filter(|entry| entry.request.op != BlockOp::Flush || !self.unflushed.is_empty()).count()
    }

    /// Number of unanswered requests.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether nothing is unanswered.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Unanswered requests, and the bytes of their data.
    pub fn load(&self) -> (u32, u64) {
        // At most PLACES_MAX.
        (self.len as u32, self.bytes)
    }

    /// Whether one more request fits.
    pub fn has_room(&self, op: BlockOp, range: ByteRange) -> bool {
        self.limits.admit((self.len, self.bytes), data_bytes(op, range))
    }

    /// Adds a request, after all others. The caller has checked [`has_room`](Self::has_room).
    pub fn admit(
        &mut self,
        op: BlockOp,
        range: ByteRange,
        fua: bool,
        context: C,
        now: Instant,
    ) -> RequestId {
        self.admit_of(0, op, range, fua, context, now)
    }

    /// As [`admit`](Self::admit), for one of several clients.
    pub fn admit_of(
        &mut self,
        client: u16,
        op: BlockOp,
        range: ByteRange,
        fua: bool,
        context: C,
        now: Instant,
    ) -> RequestId {
        let at = self.free.pop().unwrap_or_else(|| {
            self.places.push(None);
            (self.places.len() - 1) as u16
        });
        self.admitted += 1;
        let id = RequestId::of_client(client, self.admitted << PLACE_BITS | u64::from(at));
        let request = BlockRequest { id, op, range, fua };
        let mark = self.unflushed.mark();
        self.places[usize::from(at)] =
            Some(Entry { request, context, started: now, mark, state: State::Waiting });
        self.len += 1;
        self.bytes += data_bytes(op, range);
        if self.order.len() >= 2 * self.places.len().max(16) {
            let places = &self.places;
            self.order.retain(|id| holds(places, *id));
        }
        self.order.push_back(id);
        self.waiting.push_back(id);
        id
    }

    /// The oldest unsent request; `None` if there is none or the link's `window` is full.
    pub fn peek_to_send(&self, window: Limits) -> Option<&Entry<C>> {
        let entry = self.get(*self.waiting.front()?)?;
        let bytes = data_bytes(entry.request.op, entry.request.range);
        window.admit((self.sent, self.sent_bytes), bytes).then_some(entry)
    }

    /// Like [`peek_to_send`](Self::peek_to_send), but marks the request as sent.
    pub fn next_to_send(&mut self, window: Limits) -> Option<&mut Entry<C>> {
        let id = self.peek_to_send(window)?.request.id;
        self.waiting.pop_front();
        let entry = self.places.get_mut(place(id))?.as_mut()?;
        entry.state = State::Sent;
        self.sent += 1;
        self.sent_bytes += data_bytes(entry.request.op, entry.request.range);
        Some(entry)
    }

    /// The request `id`, if it is unanswered.
    pub fn get(&self, id: RequestId) -> Option<&Entry<C>> {
        self.places.get(place(id))?.as_ref().filter(|entry| entry.request.id == id)
    }

    /// The request `id`, if it was sent and is unanswered.
    pub fn sent(&self, id: RequestId) -> Option<&Entry<C>> {
        self.get(id).filter(|entry| entry.state == State::Sent)
    }

    /// Records a completion from the link.
    pub fn complete(&mut self, id: RequestId, completion: &Completion) -> Outcome<C> {
        let entry = self.places.get_mut(place(id)).and_then(Option::as_mut);
        let Some(entry) =
            entry.filter(|entry| entry.request.id == id && entry.state == State::Sent)
        else {
            return Outcome::Unknown;
        };
        self.sent -= 1;
        self.sent_bytes -= data_bytes(entry.request.op, entry.request.range);
        if *completion == Completion::Withdrawn {
            entry.state = State::Withdrawn;
            return Outcome::Kept;
        }
        match self.remove(id) {
            Some(entry) => Outcome::Answer(entry),
            None => Outcome::Unknown,
        }
    }

    /// Makes all requests unsent after the link was lost, oldest first. Returns how many had been
    /// sent before.
    pub fn link_lost(&mut self) -> usize {
        let mut replays = 0;
        self.waiting.clear();
        for id in &self.order {
            let entry = self.places[place(*id)].as_mut().filter(|entry| entry.request.id == *id);
            if let Some(entry) = entry {
                replays += usize::from(entry.state != State::Waiting);
                entry.state = State::Waiting;
                self.waiting.push_back(*id);
            }
        }
        self.sent = 0;
        self.sent_bytes = 0;
        replays
    }

    /// Makes withdrawn requests unsent after another gateway process has taken the link over. They
    /// come before requests that were never sent, oldest first. Returns how many there are.
    pub fn renew(&mut self) -> usize {
        let mut again = VecDeque::new();
        for id in &self.order {
            let entry = self.places[place(*id)].as_mut().filter(|entry| entry.request.id == *id);
            if let Some(entry) = entry.filter(|entry| entry.state == State::Withdrawn) {
                entry.state = State::Waiting;
                again.push_back(*id);
            }
        }
        let replays = again.len();
        // Requests are sent in their order, so every unsent request is newer than every withdrawn
        // one.
        again.append(&mut self.waiting);
        self.waiting = again;
        replays
    }

    /// Removes the oldest request, while the link is down, if it has waited since `cutoff` or
    /// longer. A request that had been sent has waited since `down_since`.
    pub fn expire(&mut self, down_since: Instant, cutoff: Instant) -> Option<Entry<C>> {
        let oldest = self.first()?;
        if oldest.state != State::Waiting || oldest.started.max(down_since) > cutoff {
            return None;
        }
        let id = oldest.request.id;
        self.waiting.pop_front();
        self.remove(id)
    }

    /// When the guest made the oldest unanswered request.
    pub fn oldest(&self) -> Option<Instant> {
        self.first().map(|entry| entry.started)
    }

    /// Removes and returns all requests, oldest first, because the volume was lost.
    pub fn drain(&mut self) -> Vec<Entry<C>> {
        self.unflushed.lost();
        self.link_lost();
        let ids: Vec<RequestId> = self.waiting.drain(..).collect();
        ids.into_iter().filter_map(|id| self.remove(id)).collect()
    }

    /// Calls `look` for every unanswered request, oldest first.
    pub fn contexts_mut(&mut self, mut look: impl FnMut(&mut C)) {
        for id in &self.order {
            let entry = self.places[place(*id)].as_mut().filter(|entry| entry.request.id == *id);
            if let Some(entry) = entry {
                look(&mut entry.context);
            }
        }
    }

    /// Removes a request whose answer nobody waits for any more.
    pub fn forget(&mut self, id: RequestId) -> Option<Entry<C>> {
        let entry = self.get(id)?;
        match entry.state {
            State::Sent => {
                self.sent_bytes -= data_bytes(entry.request.op, entry.request.range);
                self.sent -= 1;
            }
            State::Waiting => self.waiting.retain(|waiting| *waiting != id),
            State::Withdrawn => {}
        }
        self.remove(id)
    }

    /// The unsent requests, oldest first.
    pub fn unsent(&self) -> impl Iterator<Item = RequestId> {
        self.waiting.iter().copied()
    }

    /// The first of `order` is always unanswered.
    fn first(&self) -> Option<&Entry<C>> {
        self.order.front().and_then(|id| self.get(*id))
    }

    fn remove(&mut self, id: RequestId) -> Option<Entry<C>> {
        let entry = self.places.get_mut(place(id))?.take_if(|entry| entry.request.id == id)?;
        self.free.push(place(id) as u16);
        self.len -= 1;
        self.bytes -= data_bytes(entry.request.op, entry.request.range);
        while self.order.front().is_some_and(|first| !holds(&self.places, *first)) {
            self.order.pop_front();
        }
        Some(entry)
    }
}

fn holds<C>(places: &[Option<Entry<C>>], id: RequestId) -> bool {
    places[place(id)].as_ref().is_some_and(|entry| entry.request.id == id)
}

#[cfg(test)]
mod tests;
