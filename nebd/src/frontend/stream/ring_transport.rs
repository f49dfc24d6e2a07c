//! Clients' requests over a link's ring. Requests and completions are in shared memory; their
//! data is in an area that the gateway maps.
//!
//! Called by an event loop once the link is up. An area is shared as a region
//! before the first request that names it. That may be the area of an earlier link too, if it holds
//! the data of unanswered writes. Must not know: protocols, clients.

use super::buffer_area::{Area, Buffer};
use crate::backend::Transport;
use crate::backend::inflight::Inflight;
use crate::backend::link::frames::LinkRing;
use crate::backend::link::{Link, LinkDown};
use spline_link::ring::Piece;
use spline_link::{Header, Message};
use std::os::fd::BorrowedFd;
use std::rc::Rc;

/// A ring, and the regions that the gateway knows.
#[derive(Debug)]
pub(crate) struct RingTransport {
    link: LinkRing,
    /// Areas that were shared, with the numbers of their regions; few.
    known: Vec<(u32, Rc<Area>)>,
    next_number: u32,
    pieces: Vec<Piece>,
}

impl Transport for RingTransport {
    fn new(link: LinkRing) -> Self {
        Self { link, known: Vec::new(), next_number: 0, pieces: Vec::new() }
    }

    fn link(&mut self) -> &mut LinkRing {
        &mut self.link
    }
}

impl RingTransport {
    /// Puts unsent requests into the ring, oldest first, as far as there is room, and shows them to
    /// the gateway.
    ///
    /// # Errors
    /// The link ended; the caller calls [`Link::fail`].
    pub(crate) fn flush<C>(
        &mut self,
        link: &Link,
        inflight: &mut Inflight<C>,
        data_of: impl Fn(&C) -> Option<&Buffer>,
    ) -> Result<(), LinkDown> {
        self.link.frames.full = false;
        while let Some(window) = link.window() {
            let Some(entry) = inflight.peek_to_send(window) else { break };
            let request = entry.request;
            let data = data_of(&entry.context);
            self.pieces.clear();
            if let Some(data) = data {
                let Some(number) = self.number_of(data.area(), link)? else { break };
                data.pieces(number, &mut self.pieces);
            }
            if !self.link.ring.has_room(self.pieces.len())? {
                break;
            }
            self.link.ring.push(&request, &self.pieces);
            inflight.next_to_send(window);
        }
        self.link.ring.publish();
        Ok(())
    }

    /// The number of an area's region. Shares the area if the gateway does not know it yet; `None`
    /// if the socket has no room for that.
    fn number_of(&mut self, area: &Rc<Area>, link: &Link) -> Result<Option<u32>, LinkDown> {
        let known = self.known.iter().rev().find(|(_, known)| Rc::ptr_eq(known, area));
        if let Some((number, _)) = known {
            return Ok(Some(*number));
        }
        let number = self.next_number;
        let memory = area.memory();
        let offset = memory.offset();
        let length = memory.length() as u64;
        let region = Message::Region { number, offset, length };
        if !self.tell(region, &[memory.fd()], link)? {
            return Ok(None);
        }
        self.next_number += 1;
        self.known.push((number, Rc::clone(area)));
        Ok(Some(number))
    }

    /// Withdraws areas that hold no data any more.
    ///
    /// # Errors
    /// The link ended; the caller calls [`Link::fail`].
    pub(crate) fn forget_areas(&mut self, link: &Link) -> Result<(), LinkDown> {
        while let Some(at) = self.known.iter().position(|(_, area)| Rc::strong_count(area) == 1) {
            let number = self.known[at].0;
            if !self.tell(Message::RegionGone { number }, &[], link)? {
                break;
            }
            self.known.remove(at);
        }
        Ok(())
    }

    /// Sends a frame. Returns false if the socket has no room.
    fn tell(
        &mut self,
        message: Message,
        fds: &[BorrowedFd<'_>],
        link: &Link,
    ) -> Result<bool, LinkDown> {
        self.link.frames.tell(link, &Header::bare(message).encode(), fds)
    }
}
