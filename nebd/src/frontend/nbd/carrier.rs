//! The way of NBD clients' requests over one link: its ring. There is none if the gateway has lent
//! the volume's file.
//!
//! Called by the event loop. Hands requests to [`ring_transport`](super::ring_transport), and
//! watches the link's socket while frames wait for room in it. Must not know: NBD.

use super::ring_transport::RingStream;
use super::volume::{Answer, Origin, Volume};
use crate::backend::link::lent_file::LentLink;
use crate::backend::link::{Link, LinkDown};
use crate::sys::poller::Poller;
use rustix::event::epoll::EventFlags;
use spline_link::{LinkVersion, Message};
use spline_types::Fault;
use std::io;

#[derive(Debug, Default)]
enum Means {
    /// There is no link.
    #[default]
    None,
    Ring(RingStream),
    Lent(LentLink),
}

/// The carrier of one link.
#[derive(Debug, Default)]
pub struct Carrier {
    means: Means,
    watching_out: bool,
}

impl Carrier {
    /// For a link that has just come up. Events of the ring's doorbell carry the token `doorbell`.
    ///
    /// # Errors
    /// Those of epoll_ctl.
    pub fn new(
        link: &mut Link,
        poller: &Poller,
        doorbell: u64,
        version: LinkVersion,
    ) -> io::Result<Self> {
        let left_over = link.left_over();
        let means = match link.take_ring() {
            Some(ring) => Means::Ring(RingStream::new(ring, left_over, poller, doorbell)?),
            None => Means::Lent(LentLink::new(left_over, version)),
        };
        Ok(Self { means, watching_out: false })
    }

    /// The link is gone.
    pub fn close(&mut self, poller: &Poller) {
        if let Means::Ring(ring) = &mut self.means {
            ring.link().close(poller);
        }
        *self = Self::default();
    }

    /// Whether the gateway maps this process's memory.
    pub fn is_shared(&self) -> bool {
        matches!(self.means, Means::Ring(_))
    }

    /// The frames of a link whose volume's file is lent.
    pub fn lent(&mut self) -> Option<&mut LentLink> {
        match &mut self.means {
            Means::Lent(frames) => Some(frames),
            _ => None,
        }
    }

    /// Reads frames from the socket. Each answered request goes to `answer` exactly once
    /// (`complete_once`).
    ///
    /// # Errors
    /// The link ended; the caller calls [`Link::fail`].
    pub fn receive(
        &mut self,
        link: &mut Link,
        volume: &mut Volume,
        scratch: &mut [u8],
        mut answer: impl FnMut(&mut Volume, Origin, Result<Answer, Fault>),
    ) -> Result<(), LinkDown> {
        match &mut self.means {
            Means::None | Means::Lent(_) => Ok(()),
            Means::Ring(ring) => ring.receive_frames(link, volume, scratch, &mut answer),
        }
    }

    /// Takes completions out of the ring, if there is one.
    ///
    /// # Errors
    /// As above.
    pub fn take_answers(
        &mut self,
        volume: &mut Volume,
        mut answer: impl FnMut(&mut Volume, Origin, Result<Answer, Fault>),
    ) -> Result<(), LinkDown> {
        match &mut self.means {
            Means::Ring(ring) => {
                ring.link().ring.wake();
                ring.receive(volume, &mut answer)
            }
            Means::None | Means::Lent(_) => Ok(()),
        }
    }

    /// Sends unsent requests, oldest first, as far as there is room.
    ///
    /// # Errors
    /// As above.
    pub fn flush(
        &mut self,
        link: &Link,
        volume: &mut Volume,
        poller: &Poller,
        token: u64,
    ) -> Result<(), LinkDown> {
        match &mut self.means {
            Means::None | Means::Lent(_) => {}
            Means::Ring(ring) => ring.flush(link, volume)?,
        }
        let full = match &self.means {
            Means::None | Means::Lent(_) => false,
            Means::Ring(ring) => ring.is_full(),
        };
        if full != self.watching_out
            && let Some(socket) = link.socket()
        {
            let flags = if full { EventFlags::IN | EventFlags::OUT } else { EventFlags::IN };
            poller.modify(socket, token, flags)?;
            self.watching_out = full;
        }
        Ok(())
    }

    /// Whether a completion is in the ring.
    pub fn has_answers(&mut self) -> bool {
        match &mut self.means {
            Means::Ring(ring) => ring.link().has_answers(),
            Means::None | Means::Lent(_) => false,
        }
    }

    /// How many times the gateway had to be woken since the last call.
    pub fn new_doorbells(&mut self) -> u64 {
        match &mut self.means {
            Means::Ring(ring) => ring.link().new_doorbells(),
            Means::None | Means::Lent(_) => 0,
        }
    }

    /// Announces that the thread is about to sleep. Returns false if a completion has come and it
    /// must not.
    pub fn sleep(&mut self) -> bool {
        match &mut self.means {
            Means::Ring(ring) => ring.link().sleep(),
            Means::None | Means::Lent(_) => true,
        }
    }

    /// Says goodbye, so that the gateway may close the session. Does not wait for room in the
    /// socket.
    pub fn detach(&mut self, link: &mut Link) {
        let said = match &mut self.means {
            Means::None => Ok(()),
            Means::Lent(frames) => frames.say(&Message::Detach, link),
            Means::Ring(ring) => ring.say(Message::Detach, link),
        };
        match said {
            Ok(()) => link.end(),
            Err(error) => tracing::debug!(%error, "goodbye to the gateway not sent"),
        }
    }

    /// Gives memory back while nothing happens.
    ///
    /// # Errors
    /// The link ended; the caller calls [`Link::fail`].
    pub fn rest(&mut self, link: &Link) -> Result<(), LinkDown> {
        match &mut self.means {
            Means::None | Means::Lent(_) => Ok(()),
            Means::Ring(ring) => ring.forget_areas(link),
        }
    }
}
