//! A ring in a memfd, with its two doorbells. Their descriptors travel over the link's socket.
//!
//! nebd makes it ([`NebdRing::create`]), and the gateway adopts it ([`GatewayRing::adopt`]) unless
//! the memory could be truncated. Both types forward to the ends of [`ring`](super), and ring the
//! other side's doorbell when that is needed.
//!
//! `guest_cannot_crash_us`: nothing that nebd does to a doorbell may block the gateway. The
//! gateway's doorbell is an eventfd, which the gateway only watches for edges. It neither reads nor
//! writes it, because nebd could fill it or make it blocking. nebd's doorbell is a socket pair. The
//! gateway sends to one end, and each call itself demands not to wait, whatever nebd does to the
//! descriptor. nebd watches the other end for edges too. The gateway never reads a socket of
//! nebd's, because a reader in nebd could hold the kernel's lock that a second reader waits for.

use super::{Capacity, Cells, GatewayEnd, NebdEnd, Piece, Position, RingAnswer};
use crate::error::LinkError;
use crate::shared_memory::{MemoryError, SharedMemory};
use rustix::event::EventfdFlags;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};
use spline_types::BlockRequest;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{Ordering, fence};
use thiserror::Error;

/// Why a ring cannot be made or used.
#[derive(Debug, Error)]
pub enum RingError {
    /// The memory cannot be made or mapped.
    #[error(transparent)]
    Memory(#[from] MemoryError),
    /// The other side could truncate the memory.
    #[error("memory of a ring is not sealed against shrinking")]
    NotSealed,
    /// A doorbell is not of the right kind.
    #[error("doorbell of a ring cannot be used: error={0}")]
    Doorbell(#[from] io::Error),
    /// The memory does not contain a valid ring.
    #[error(transparent)]
    Contract(#[from] LinkError),
}

/// The descriptors of a ring, in the order in which they are sent.
#[derive(Debug)]
pub struct RingFds {
    /// The memory.
    pub memory: OwnedFd,
    /// The gateway's doorbell: an eventfd.
    pub to_gateway: OwnedFd,
    /// The gateway's end of nebd's doorbell: a unix stream socket.
    pub to_nebd: OwnedFd,
}

/// The number of descriptors.
pub const RING_FDS: usize = 3;

/// A ring's memory.
#[derive(Debug)]
struct MappedCells(SharedMemory);

impl Cells for MappedCells {
    fn load(&self, cell: usize, order: Ordering) -> u64 {
        self.0.cell(cell).load(order)
    }

    fn store(&self, cell: usize, value: u64, order: Ordering) {
        self.0.cell(cell).store(value, order);
    }

    fn fence(&self) {
        fence(Ordering::SeqCst);
    }
}

/// The byte that is sent to ring nebd's doorbell.
const RUNG: u8 = b'!';
/// After so many sleeps nebd empties its doorbell. The gateway rings at most once for each sleep,
/// and the smallest socket that Linux makes has room for as many bytes.
const SLEEPS_UNTIL_EMPTIED: usize = 4;

/// nebd's end.
#[derive(Debug)]
pub struct NebdRing {
    end: NebdEnd<MappedCells>,
    to_gateway: OwnedFd,
    doorbell: OwnedFd,
    /// Number of sleeps since the doorbell was last emptied.
    sleeps: usize,
    doorbells: u64,
}

impl NebdRing {
    /// Makes a new ring. Returns nebd's end, and the descriptors for the gateway.
    ///
    /// # Errors
    /// If there is no memory or descriptor left.
    pub fn create() -> Result<(Self, RingFds), RingError> {
        let memory = SharedMemory::create("spline-ring", Capacity::REAL.bytes())?;
        let flags = EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK;
        let to_gateway = rustix::event::eventfd(0, flags).map_err(io::Error::from)?;
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let pair = rustix::net::socketpair(AddressFamily::UNIX, SocketType::STREAM, flags, None);
        let (doorbell, to_nebd) = pair.map_err(io::Error::from)?;
        let fds = RingFds {
            memory: memory.fd().try_clone_to_owned()?,
            to_gateway: to_gateway.try_clone()?,
            to_nebd,
        };
        let end = NebdEnd::new(MappedCells(memory), Capacity::REAL);
        Ok((Self { end, to_gateway, doorbell, sleeps: 0, doorbells: 0 }, fds))
    }

    /// The socket that wakes nebd. It must be watched for edges, because it is rarely emptied.
    pub fn doorbell(&self) -> BorrowedFd<'_> {
        self.doorbell.as_fd()
    }

    /// How many times the gateway had to be woken.
    pub fn doorbells(&self) -> u64 {
        self.doorbells
    }

    /// [`NebdEnd::offer_queues`].
    pub fn offer_queues(&self) {
        self.end.offer_queues();
    }

    /// [`NebdEnd::has_room`].
    ///
    /// # Errors
    /// As there.
    pub fn has_room(&mut self, pieces: usize) -> Result<bool, LinkError> {
        self.end.has_room(pieces)
    }

    /// [`NebdEnd::push`].
    pub fn push(&mut self, request: &BlockRequest, pieces: &[Piece]) {
        self.end.push(request, pieces);
    }

    /// Calls [`NebdEnd::publish`], and wakes the gateway if it sleeps.
    pub fn publish(&mut self) {
        if self.end.publish() {
            self.doorbells += 1;
            // Fails only if the counter is full, which takes longer than any process lives.
            let _ = rustix::io::write(&self.to_gateway, &1u64.to_ne_bytes());
        }
    }

    /// [`NebdEnd::has_heard`].
    pub fn has_heard(&self) -> bool {
        self.end.has_heard()
    }

    /// [`NebdEnd::unanswered`].
    pub fn unanswered(&self) -> u64 {
        self.end.unanswered()
    }

    /// [`NebdEnd::pop`].
    ///
    /// # Errors
    /// As there.
    pub fn pop(&mut self) -> Result<Option<RingAnswer>, LinkError> {
        self.end.pop()
    }

    /// [`NebdEnd::look`].
    ///
    /// # Errors
    /// As there.
    pub fn look(&mut self) -> Result<bool, LinkError> {
        self.end.look()
    }

    /// Calls [`NebdEnd::sleep`]. Empties the doorbell first, now and then.
    ///
    /// # Errors
    /// As there.
    pub fn sleep(&mut self) -> Result<bool, LinkError> {
        if self.sleeps == SLEEPS_UNTIL_EMPTIED {
            self.sleeps = 0;
            // Emptied before nebd announces that it sleeps, so that a later ring causes an event.
            // EAGAIN means that the doorbell was not rung.
            let _ = rustix::net::recv(
                &self.doorbell,
                &mut [0; SLEEPS_UNTIL_EMPTIED],
                RecvFlags::DONTWAIT,
            );
        }
        self.sleeps += 1;
        self.end.sleep()
    }

    /// [`NebdEnd::wake`].
    pub fn wake(&mut self) {
        self.end.wake();
    }
}

/// The gateway's end. The owner of the doorbell's descriptor waits for it.
#[derive(Debug)]
pub struct GatewayRing {
    end: GatewayEnd<MappedCells>,
    to_nebd: OwnedFd,
}

impl GatewayRing {
    /// Continues with a ring that nebd has made. Also returns the gateway's doorbell, which must be
    /// watched for edges and never read.
    ///
    /// # Errors
    /// If it is not a valid ring, or its memory could vanish.
    pub fn adopt(fds: RingFds, position: Position) -> Result<(Self, OwnedFd), RingError> {
        let memory = SharedMemory::map(fds.memory, 0, Capacity::REAL.bytes() as u64)?;
        if !memory.is_sealed() {
            return Err(RingError::NotSealed);
        }
        check_eventfd(&fds.to_gateway)?;
        check_socket(&fds.to_nebd)?;
        let end = GatewayEnd::new(MappedCells(memory), Capacity::REAL, position)?;
        Ok((Self { end, to_nebd: fds.to_nebd }, fds.to_gateway))
    }

    /// Copies of the descriptors, for another gateway. `doorbell` is the one that
    /// [`adopt`](Self::adopt) returned.
    ///
    /// # Errors
    /// If there is no descriptor left.
    pub fn fds(&self, doorbell: BorrowedFd<'_>) -> io::Result<RingFds> {
        Ok(RingFds {
            memory: self.end.cells.0.fd().try_clone_to_owned()?,
            to_gateway: doorbell.try_clone_to_owned()?,
            to_nebd: self.to_nebd.try_clone()?,
        })
    }

    /// [`GatewayEnd::offers_queues`].
    pub fn offers_queues(&self) -> bool {
        self.end.offers_queues()
    }

    /// [`GatewayEnd::position`].
    pub fn position(&self) -> Position {
        self.end.position()
    }

    /// [`GatewayEnd::pop`].
    ///
    /// # Errors
    /// As there.
    pub fn pop(&mut self, pieces: &mut Vec<Piece>) -> Result<Option<BlockRequest>, LinkError> {
        self.end.pop(pieces)
    }

    /// [`GatewayEnd::push`].
    ///
    /// # Errors
    /// As there.
    pub fn push(&mut self, answer: &RingAnswer) -> Result<(), LinkError> {
        self.end.push(answer)
    }

    /// Calls [`GatewayEnd::publish`], and wakes nebd if it sleeps. Returns whether it did.
    pub fn publish(&mut self) -> bool {
        let sleeps = self.end.publish();
        if sleeps {
            // EAGAIN means that nebd itself has filled the socket. Other errors mean that nebd has
            // exited.
            let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
            let _ = rustix::net::send(&self.to_nebd, &[RUNG], flags);
        }
        sleeps
    }

    /// [`GatewayEnd::look`].
    ///
    /// # Errors
    /// As there.
    pub fn look(&mut self) -> Result<bool, LinkError> {
        self.end.look()
    }

    /// [`GatewayEnd::sleep`].
    ///
    /// # Errors
    /// As there.
    pub fn sleep(&mut self) -> Result<bool, LinkError> {
        self.end.sleep()
    }

    /// [`GatewayEnd::wake`].
    pub fn wake(&mut self) {
        self.end.wake();
    }
}

/// Refuses a descriptor that is not an eventfd, because watching it could have other effects.
///
/// # Errors
/// `InvalidInput`, or those of readlink.
pub fn check_eventfd(doorbell: &OwnedFd) -> io::Result<()> {
    let link = rustix::fs::readlink(format!("/proc/self/fd/{}", doorbell.as_raw_fd()), Vec::new())?;
    if link.as_bytes() == b"anon_inode:[eventfd]" {
        Ok(())
    } else {
        Err(io::Error::new(io::ErrorKind::InvalidInput, "not an eventfd"))
    }
}

/// Refuses a descriptor that could block when the doorbell is rung, or that leads to another host.
fn check_socket(doorbell: &OwnedFd) -> io::Result<()> {
    use rustix::net::sockopt::{socket_domain, socket_type};
    match (socket_domain(doorbell)?, socket_type(doorbell)?) {
        (AddressFamily::UNIX, SocketType::STREAM) => Ok(()),
        _ => Err(io::Error::new(io::ErrorKind::InvalidInput, "not a unix stream socket")),
    }
}
