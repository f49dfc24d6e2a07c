//! nebd's side of a device: what it has asked of the [supervisor](super::supervisor), and what the
//! kernel knows of the volume.
//!
//! Owned by the event loop of the NBD server. Must not know: requests, the gateway.

use super::{DATAGRAM_BYTES, Reply, Request};
use crate::frontend::connection_id::ConnectionId;
use crate::sys::socket;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use spline_link::fd_passing;
use spline_nbd_device::Device;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

/// Pause before the kernel is offered another socket. It accepts one only after it has noticed that
/// the last one died.
const PAUSE: Duration = Duration::from_millis(20);
/// Pause after an error of the supervisor.
const LONG_PAUSE: Duration = Duration::from_secs(1);

/// The device, as far as nebd knows it.
#[derive(Debug)]
pub struct Attachment {
    /// The device.
    pub device: Device,
    supervisor: OwnedFd,
    /// The connection whose other end was given to the kernel.
    client: Option<ConnectionId>,
    asked: Option<Request>,
    /// The size that the kernel knows. `None` until the device was connected once.
    size: Option<u64>,
    /// When to offer the next socket.
    again_at: Option<Instant>,
    /// nebd must stop as soon as the device is not being resized.
    pub ends: bool,
}

/// The supervisor's answer, as the event loop needs it.
#[derive(Debug)]
pub enum AttachResult {
    /// The device is there for the first time.
    Attached,
    /// It can not be connected.
    Refused(String),
    /// Nothing to do.
    Nothing,
}

impl Attachment {
    /// `supervisor` leads to the supervisor.
    pub fn new(device: Device, supervisor: OwnedFd) -> Self {
        Self {
            device,
            supervisor,
            client: None,
            asked: None,
            size: None,
            again_at: None,
            ends: false,
        }
    }

    /// Connects the device as soon as possible, if nothing was tried yet.
    pub fn begin(&mut self, now: Instant) {
        if self.size.is_none() && self.asked.is_none() {
            self.again_at = Some(now);
        }
    }

    /// To be watched for answers.
    pub fn supervisor(&self) -> BorrowedFd<'_> {
        self.supervisor.as_fd()
    }

    /// When [`is_due`](Self::is_due) may become true.
    pub fn deadline(&self) -> Option<Instant> {
        self.again_at
    }

    /// Whether the kernel needs another socket now.
    pub fn is_due(&self, now: Instant) -> bool {
        self.asked.is_none() && self.again_at.is_some_and(|at| at <= now)
    }

    /// Gives the kernel a socket. Returns its other end, for the connection `client`.
    ///
    /// # Errors
    /// If there is no descriptor left, or the supervisor has ended.
    pub fn attach(&mut self, client: ConnectionId, ask: Request) -> io::Result<OwnedFd> {
        let (ours, kernels) =
            socketpair(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
        rustix::io::ioctl_fionbio(&ours, true)?;
        socket::widen(kernels.as_fd());
        self.again_at = None;
        self.tell(ask, &[kernels.as_fd()])?;
        self.client = Some(client);
        Ok(ours)
    }

    /// Tells the kernel the volume's size, if that has grown and nothing else was asked. From Linux
    /// 6.12 on this waits until all requests are answered, so call it only while they are.
    pub fn resize(&mut self, size: u64) {
        if self.asked.is_none()
            && self.client.is_some()
            && self.size.is_some_and(|known| known < size)
            && let Err(error) = self.tell(Request::Resize(size), &[])
        {
            tracing::warn!(
                device = %self.device,
                %error,
                "device keeps its size until the volume is mapped again"
            );
            self.size = Some(size);
        }
    }

    /// Whether the kernel may be about to change the device's size. If the socket dies meanwhile,
    /// the device may hang until a reboot.
    pub fn is_resizing(&self) -> bool {
        matches!(self.asked, Some(Request::Resize(_)))
    }

    fn tell(&mut self, ask: Request, sockets: &[BorrowedFd<'_>]) -> io::Result<()> {
        fd_passing::send(self.supervisor.as_fd(), &serde_json::to_vec(&ask)?, sockets)?;
        self.asked = Some(ask);
        Ok(())
    }

    /// Records that a connection has ended. Returns true if it was the kernel's. `now` is `None` if
    /// the kernel has disconnected the device.
    pub fn lost(&mut self, client: ConnectionId, now: Option<Instant>) -> bool {
        let is_kernels = self.client == Some(client);
        if is_kernels {
            self.client = None;
            self.again_at = now.map(|now| self.again_at.unwrap_or(now).max(now + PAUSE));
        }
        is_kernels
    }

    /// Takes the supervisor's answer.
    ///
    /// # Errors
    /// If the supervisor has ended. The device works on without it, but can not be resized.
    pub fn answered(&mut self, now: Instant) -> io::Result<AttachResult> {
        let mut bytes = [0; DATAGRAM_BYTES];
        let length = match fd_passing::receive(self.supervisor.as_fd(), &mut bytes, &mut Vec::new())
        {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                return Ok(AttachResult::Nothing);
            }
            received => received?,
        };
        let told: Reply = serde_json::from_slice(&bytes[..length])?;

        let is_new = self.size.is_none();
        Ok(match (self.asked.take(), told.error) {
            (Some(Request::Attach { .. }), None) => {
                self.size = Some(told.size);
                if is_new { AttachResult::Attached } else { AttachResult::Nothing }
            }
            (Some(Request::Attach { .. }), Some(error)) if is_new => AttachResult::Refused(error),
            (Some(Request::Resize(size)), error) => {
                // Not tried twice.
                self.size = Some(size);
                if let Some(error) = error {
                    tracing::warn!(
                        device = %self.device,
                        error,
                        "device keeps its size until the volume is mapped again"
                    );
                }
                AttachResult::Nothing
            }
            (_, error) => {
                tracing::warn!(
                    device = %self.device,
                    error,
                    "kernel does not take the device's new socket, trying again"
                );
                self.again_at = Some(now + LONG_PAUSE);
                AttachResult::Nothing
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::os::unix::net::UnixStream;

    const DEVICE: Device = Device(0);

    /// An attachment, and the supervisor's end of its socket.
    fn pair() -> (Attachment, OwnedFd) {
        let pair =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None);
        let (ours, supervisors) = pair.expect("pair");
        (Attachment::new(DEVICE, ours), supervisors)
    }

    /// What the supervisor hears, with the socket that comes with it.
    fn heard(supervisor: &OwnedFd) -> (Request, Option<OwnedFd>) {
        let mut bytes = [0; DATAGRAM_BYTES];
        let mut sockets = Vec::new();
        let length =
            fd_passing::receive(supervisor.as_fd(), &mut bytes, &mut sockets).expect("an ask");
        (serde_json::from_slice(&bytes[..length]).expect("json"), sockets.pop())
    }

    fn tell(supervisor: &OwnedFd, error: Option<&str>, size: u64) {
        let told = Reply { error: error.map(str::to_owned), size };
        fd_passing::send(supervisor.as_fd(), &serde_json::to_vec(&told).expect("json"), &[])
            .expect("sends");
    }

    const ATTACH: Request =
        Request::Attach { size: 4096, block: 512, flags: 1, dead_seconds: 30, known: None };

    #[test]
    fn the_kernel_gets_a_new_socket_when_one_has_died() {
        let (mut attachment, supervisor) = pair();
        let now = Instant::now();
        assert!(!attachment.is_due(now), "the gateway has not accepted the volume yet");
        attachment.begin(now);
        assert!(attachment.is_due(now));
        let ours = attachment.attach(ConnectionId(7), ATTACH).expect("asks");
        assert!(!attachment.is_due(now + LONG_PAUSE), "one at a time");
        let (ask, kernels) = heard(&supervisor);
        assert_eq!(ask, ATTACH);
        drop(ours);
        let mut kernels = UnixStream::from(kernels.expect("a socket"));
        assert_eq!(kernels.read(&mut [0; 1]).expect("the other end is ours"), 0);
        tell(&supervisor, None, 4096);
        assert!(matches!(attachment.answered(now), Ok(AttachResult::Attached)));

        assert!(!attachment.lost(ConnectionId(3), Some(now)), "another client");
        assert!(attachment.lost(ConnectionId(7), Some(now)));
        assert!(!attachment.is_due(now) && attachment.is_due(now + PAUSE));
        attachment.attach(ConnectionId(8), ATTACH).expect("asks");
        heard(&supervisor);
        tell(&supervisor, Some("busy"), 4096);
        assert!(
            matches!(attachment.answered(now), Ok(AttachResult::Nothing)),
            "an error is not the end any more"
        );
        assert!(!attachment.is_due(now + PAUSE) && attachment.is_due(now + LONG_PAUSE));
        assert!(
            attachment.lost(ConnectionId(8), None) && attachment.deadline().is_none(),
            "disconnected on purpose"
        );
    }

    #[test]
    fn a_device_that_can_not_be_connected_at_first_is_refused() {
        let (mut attachment, supervisor) = pair();
        attachment.begin(Instant::now());
        attachment.attach(ConnectionId(7), ATTACH).expect("asks");
        tell(&supervisor, Some("in use"), 0);
        let result = attachment.answered(Instant::now());
        assert!(matches!(result, Ok(AttachResult::Refused(why)) if why == "in use"));
    }

    #[test]
    fn the_kernel_hears_of_growth_once() {
        let (mut attachment, supervisor) = pair();
        let now = Instant::now();
        attachment.resize(8192);
        attachment.begin(now);
        attachment.attach(ConnectionId(7), ATTACH).expect("asks");
        assert_eq!(heard(&supervisor).0, ATTACH, "not before it is connected");
        // The device is from before, when the volume was smaller.
        tell(&supervisor, None, 2048);
        attachment.answered(now).expect("told");
        attachment.resize(4096);
        attachment.resize(8192);
        assert_eq!(heard(&supervisor).0, Request::Resize(4096));
        assert!(attachment.is_resizing());
        tell(&supervisor, None, 4096);
        attachment.answered(now).expect("told");
        attachment.resize(4096);
        attachment.resize(1024);
        assert!(!attachment.is_resizing());
        drop(supervisor);
        assert!(attachment.answered(now).is_err(), "the supervisor has ended");
    }
}
