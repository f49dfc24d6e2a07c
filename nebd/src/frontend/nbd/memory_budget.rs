//! The memory that all clients' data may take together: open requests, incoming writes, and replies
//! that were not read yet.
//!
//! Used by the event loop and the connections. Pure. Must not know: sockets, requests.
//!
//! `bounded`: each client has a share of [`SHARE_BYTES`], which no other client can take. All
//! clients together have [`COMMON_BYTES`] more. A request that fits the rest of its client's share
//! is accepted at once. So a client that reads nothing, for example because its guest is paused,
//! does not hold up other clients' small requests, and can stay connected. Common memory is given
//! out in the order in which clients asked for it: a large request is not overtaken until it fits,
//! however busy the other clients are.
//!
//! Requests of a disconnected client stay until the gateway has answered them. All their memory
//! counts as common memory, including the client's share, because the next client gets a whole
//! share. If that exceeds the common memory, no client gets any until the gateway has answered
//! enough of these requests. So all clients together never hold more than the common memory and one
//! share for each allowed client.

use crate::frontend::connection_id::ConnectionId;
use spline_types::limits::{REQUEST_BYTES_MAX, VOLUME_INFLIGHT_BYTES};
use std::collections::VecDeque;

/// Memory for all clients together, in addition to their shares. It is as much as the volume may
/// have in flight, so that two busy clients keep the link full.
pub const COMMON_BYTES: u64 = VOLUME_INFLIGHT_BYTES;
/// Memory that each client always has. Enough for a deep queue of small requests, or for the
/// largest request that usual clients send (1.25 MiB by the Linux kernel, 2 MiB by qemu-img).
pub const SHARE_BYTES: u64 = 2 << 20;
/// Most memory that one client may hold: its share and the largest request. Half of the common
/// memory is left to other clients.
pub const CLIENT_BYTES: u64 = REQUEST_BYTES_MAX as u64 + SHARE_BYTES;

const _: () = assert!(2 * (CLIENT_BYTES - SHARE_BYTES) <= COMMON_BYTES);

/// The budget.
#[derive(Debug, Default)]
pub struct Budget {
    /// Common memory that is taken.
    taken: u64,
    /// The part of it held by requests of disconnected clients.
    orphaned: u64,
    /// Clients whose request did not fit the budget, the longest waiting first.
    waiting: VecDeque<ConnectionId>,
    /// Clients whose request found no free entry in the in-flight table, the longest waiting first.
    parked: VecDeque<ConnectionId>,
    /// Since the last call of [`settle`](Self::settle), something has changed that may let a
    /// waiting client continue.
    moved: bool,
}

/// The part of `held` bytes that exceeds the share.
fn beyond_share(held: u64) -> u64 {
    held.saturating_sub(SHARE_BYTES)
}

impl Budget {
    /// Bytes that a client may take in addition to the `held` bytes that it has.
    pub fn room(&self, id: ConnectionId, held: u64) -> u64 {
        // Only disconnected clients' requests can exceed the common memory, apart from the headers
        // of replies.
        if self.orphaned > 0 && self.taken > COMMON_BYTES {
            return 0;
        }
        let its_turn = self.waiting.front().is_none_or(|first| *first == id);
        let common = if its_turn { COMMON_BYTES.saturating_sub(self.taken) } else { 0 };
        SHARE_BYTES.saturating_sub(held) + common
    }

    /// Records that a client which held `before` bytes now holds `now`.
    pub fn took(&mut self, before: u64, now: u64) {
        self.taken += beyond_share(now).saturating_sub(beyond_share(before));
    }

    /// Records that a client's request did not fit. No client that asks later gets common memory
    /// before it.
    pub fn wait(&mut self, id: ConnectionId) {
        if !self.waiting.contains(&id) {
            self.waiting.push_back(id);
        }
    }

    /// Records that a client no longer waits: its request fitted, it has disconnected, or it must
    /// read its replies first.
    pub fn leave(&mut self, id: ConnectionId) {
        self.moved |= remove(&mut self.waiting, id);
    }

    /// Whether a client's request may enter the in-flight table, if the table has a free entry.
    pub fn may_enter(&self, id: ConnectionId) -> bool {
        self.parked.front().is_none_or(|first| *first == id)
    }

    /// Records that a client's request found no free entry in the table. No other request enters
    /// before it.
    pub fn park(&mut self, id: ConnectionId) {
        if !self.parked.contains(&id) {
            self.parked.push_back(id);
        }
    }

    /// Records that the client's request has entered the table, or that the client has
    /// disconnected.
    pub fn unpark(&mut self, id: ConnectionId) {
        self.moved |= remove(&mut self.parked, id);
    }

    /// Records that a client has disconnected and leaves unanswered requests that hold `bytes`.
    pub fn abandon(&mut self, id: ConnectionId, bytes: u64) {
        self.leave(id);
        self.unpark(id);
        self.orphaned += bytes;
        self.taken += bytes;
    }

    /// Records that a disconnected client's request, which held `bytes`, was answered.
    pub fn release_abandoned(&mut self, bytes: u64) {
        self.orphaned = self.orphaned.saturating_sub(bytes);
        self.taken = self.taken.saturating_sub(bytes);
        self.moved = true;
    }

    /// Whether a request waits for memory that other clients hold.
    pub fn is_short(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// The waiting clients, in the order in which they should try again.
    pub fn queue(&self) -> impl Iterator<Item = ConnectionId> {
        self.parked.iter().chain(&self.waiting).copied()
    }

    /// Updates the budget with what each client holds now. Returns whether a waiting client may be
    /// able to continue.
    pub fn settle(&mut self, held: impl Iterator<Item = u64>) -> bool {
        let taken = self.orphaned + held.map(beyond_share).sum::<u64>();
        let moved = std::mem::take(&mut self.moved) || taken < self.taken;
        self.taken = taken;
        moved && !(self.waiting.is_empty() && self.parked.is_empty())
    }
}

/// Removes a client. Returns whether another one is first now.
fn remove(queue: &mut VecDeque<ConnectionId>, id: ConnectionId) -> bool {
    let was_first = queue.front() == Some(&id);
    if !queue.is_empty() {
        queue.retain(|other| *other != id);
    }
    was_first && !queue.is_empty()
}

#[cfg(test)]
mod tests;
