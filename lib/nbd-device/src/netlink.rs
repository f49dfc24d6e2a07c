//! The kernel's interface for NBD devices: the generic netlink family `nbd`, version 1
//! (linux/nbd-netlink.h).

use crate::{Device, DeviceError};
use rustix::io::Errno;
use rustix::net::netlink::{GENERIC, SocketAddrNetlink};
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, connect, recv, send, socket_with,
};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

/// The type of messages to the kernel's directory of families.
const CONTROL: u16 = 16;
const GET_FAMILY: u8 = 3;
const FAMILY_ID: u16 = 1;
const FAMILY_NAME: u16 = 2;

const CONNECT: u8 = 1;
const DISCONNECT: u8 = 2;
const RECONFIGURE: u8 = 3;

const INDEX: u16 = 1;
const SIZE_BYTES: u16 = 2;
const BLOCK_SIZE_BYTES: u16 = 3;
const TIMEOUT: u16 = 4;
const SERVER_FLAGS: u16 = 5;
const SOCKETS: u16 = 7;
const DEAD_CONN_TIMEOUT: u16 = 8;
const BACKEND_IDENTIFIER: u16 = 10;
const SOCK_ITEM: u16 = 1;
const SOCK_FD: u16 = 1;

/// Marks an attribute that contains attributes.
const NESTED: u16 = 1 << 15;
/// A request that the kernel must acknowledge.
const REQUEST_AND_ACK: u16 = 1 | 4;
/// The type of an acknowledgement, which holds an error number or 0.
const ERROR: u16 = 2;
/// Bytes of both headers of a message.
const HEADERS: usize = 16 + 4;
/// More than the longest answer.
const ANSWER_BYTES: usize = 8 << 10;

/// What a device is when it is connected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DeviceGeometry {
    /// Bytes.
    pub size: u64,
    /// Bytes of a block, 512 to 4096.
    pub block: u32,
    /// The protocol's transmission flags.
    pub flags: u16,
}

/// What changes about a connected device.
#[derive(Clone, Copy, Debug)]
pub enum Change<'a> {
    /// A new socket instead of one that has died.
    Socket(BorrowedFd<'a>),
    /// A new size, bytes. May wait until no request is under way.
    Size(u64),
    /// For how many seconds new requests wait while no socket lives.
    DeadTimeout(u64),
}

/// A connection to the kernel's NBD driver.
#[derive(Debug)]
pub struct Kernel {
    socket: OwnedFd,
    family: u16,
}

impl Kernel {
    /// Finds the driver.
    ///
    /// # Errors
    /// If it is not loaded, or this process may not use it.
    pub fn open() -> Result<Self, DeviceError> {
        let opened = || {
            let socket = generic_socket()?;
            let mut message = Message::new(CONTROL, GET_FAMILY);
            message.attribute(FAMILY_NAME, b"nbd\0");
            let answer = message.exchange(&socket)?;
            let family =
                answer.and_then(|answer| attribute(&answer, FAMILY_ID)).ok_or(Errno::NOENT)?;
            let family =
                family.first_chunk().map(|bytes| u16::from_ne_bytes(*bytes)).ok_or(Errno::NOENT)?;
            Ok(Self { socket, family })
        };
        opened().map_err(|error| match error {
            Errno::PERM | Errno::ACCESS => DeviceError::NotAllowed,
            _ => DeviceError::NoDriver,
        })
    }

    /// Connects a device to a socket, whose other end serves it. Requests wait for `dead_seconds`
    /// while no socket lives. `backend` names the device for people and for later changes.
    ///
    /// # Errors
    /// [`DeviceError::Busy`] if it is connected already. The socket is of no use afterwards.
    pub fn connect(
        &self,
        device: Device,
        shape: DeviceGeometry,
        dead_seconds: u64,
        backend: &str,
        socket: BorrowedFd<'_>,
    ) -> Result<(), DeviceError> {
        let mut message = self.message(CONNECT, device);
        message.number(SIZE_BYTES, shape.size);
        message.number(BLOCK_SIZE_BYTES, shape.block.into());
        message.number(TIMEOUT, 0);
        message.number(SERVER_FLAGS, shape.flags.into());
        message.number(DEAD_CONN_TIMEOUT, dead_seconds);
        message.attribute(BACKEND_IDENTIFIER, &with_end(backend));
        message.socket(socket);
        self.execute("connect", device, &message)
    }

    /// Changes a connected device. `backend` is its name.
    ///
    /// # Errors
    /// If it is not connected, or has another name.
    pub fn change(
        &self,
        device: Device,
        backend: &str,
        change: Change<'_>,
    ) -> Result<(), DeviceError> {
        let mut message = self.message(RECONFIGURE, device);
        message.attribute(BACKEND_IDENTIFIER, &with_end(backend));
        match change {
            Change::Socket(socket) => message.socket(socket),
            Change::Size(size) => message.number(SIZE_BYTES, size),
            Change::DeadTimeout(seconds) => message.number(DEAD_CONN_TIMEOUT, seconds),
        }
        self.execute("change", device, &message)
    }

    /// Disconnects a device. All requests that wait for it fail.
    ///
    /// # Errors
    /// If it is not connected.
    pub fn disconnect(&self, device: Device) -> Result<(), DeviceError> {
        let done = self.execute("disconnect", device, &self.message(DISCONNECT, device));
        device.untune();
        done
    }

    fn message(&self, command: u8, device: Device) -> Message {
        let mut message = Message::new(self.family, command);
        message.attribute(INDEX, &device.0.to_ne_bytes());
        message
    }

    fn execute(
        &self,
        what: &'static str,
        device: Device,
        message: &Message,
    ) -> Result<(), DeviceError> {
        message.exchange(&self.socket).map(drop).map_err(|error| match error {
            Errno::PERM => DeviceError::NotAllowed,
            Errno::BUSY => DeviceError::Busy(device),
            error => DeviceError::Failed { what, device, error },
        })
    }
}

/// A socket of generic netlink that is connected to the kernel.
fn generic_socket() -> Result<OwnedFd, Errno> {
    let socket =
        socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, Some(GENERIC))?;
    connect(&socket, &SocketAddrNetlink::new(0, 0))?;
    Ok(socket)
}

fn with_end(text: &str) -> Vec<u8> {
    [text.as_bytes(), &[0]].concat()
}

/// A message to the kernel.
struct Message(Vec<u8>);

impl Message {
    fn new(kind: u16, command: u8) -> Self {
        let mut bytes = vec![0; HEADERS];
        bytes[4..6].copy_from_slice(&kind.to_ne_bytes());
        bytes[6..8].copy_from_slice(&REQUEST_AND_ACK.to_ne_bytes());
        // The family's version follows the command.
        (bytes[16], bytes[17]) = (command, 1);
        Self(bytes)
    }

    fn attribute(&mut self, kind: u16, value: &[u8]) {
        // The longest value is a volume's name.
        self.0.extend_from_slice(&(4 + value.len() as u16).to_ne_bytes());
        self.0.extend_from_slice(&kind.to_ne_bytes());
        self.0.extend_from_slice(value);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
    }

    fn number(&mut self, kind: u16, value: u64) {
        self.attribute(kind, &value.to_ne_bytes());
    }

    fn socket(&mut self, socket: BorrowedFd<'_>) {
        let nested = |kind, inner: &dyn Fn(&mut Self)| {
            let mut list = Self(Vec::new());
            inner(&mut list);
            (kind | NESTED, list.0)
        };
        let (item, fd) =
            nested(SOCK_ITEM, &|list| list.attribute(SOCK_FD, &socket.as_raw_fd().to_ne_bytes()));
        let (sockets, items) = nested(SOCKETS, &|list| list.attribute(item, &fd));
        self.attribute(sockets, &items);
    }

    /// Sends the message and waits for the acknowledgement. Returns the attributes of the answer
    /// before it, if there is one.
    fn exchange(&self, socket: &OwnedFd) -> Result<Option<Vec<u8>>, Errno> {
        let mut bytes = self.0.clone();
        let length = bytes.len() as u32;
        bytes[..4].copy_from_slice(&length.to_ne_bytes());
        // The kernel executes most requests before this returns.
        send(socket.as_fd(), &bytes, SendFlags::empty())?;

        let mut answer = None;
        loop {
            let mut space = vec![0; ANSWER_BYTES];
            let (_, came) = match recv(socket.as_fd(), &mut space[..], RecvFlags::empty()) {
                Err(Errno::INTR) => continue,
                received => received?,
            };
            let mut rest = &space[..came.min(ANSWER_BYTES)];
            while let Some((kind, payload, next)) = split(rest, 16, 4) {
                rest = next;
                if kind == ERROR {
                    let code = payload.first_chunk().map_or(0, |bytes| i32::from_ne_bytes(*bytes));
                    return if code == 0 {
                        Ok(answer)
                    } else {
                        Err(Errno::from_raw_os_error(-code))
                    };
                }
                answer = payload.get(4..).map(<[u8]>::to_vec);
            }
        }
    }
}

/// Splits the first message, or attribute, from `bytes`: its type, its payload, and what follows.
/// `header` is the length of its header, which begins with a length of `width` bytes.
fn split(bytes: &[u8], header: usize, width: usize) -> Option<(u16, &[u8], &[u8])> {
    let length = match width {
        4 => u32::from_ne_bytes(*bytes.first_chunk()?) as usize,
        _ => u16::from_ne_bytes(*bytes.first_chunk()?).into(),
    };
    let kind = u16::from_ne_bytes(*bytes.get(width..)?.first_chunk()?);
    let payload = bytes.get(header..length)?;
    Some((kind, payload, bytes.get(length.next_multiple_of(4)..).unwrap_or_default()))
}

/// The value of an attribute.
fn attribute(mut attributes: &[u8], wanted: u16) -> Option<Vec<u8>> {
    while let Some((kind, value, next)) = split(attributes, 4, 2) {
        if kind & !NESTED == wanted {
            return Some(value.to_vec());
        }
        attributes = next;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes_of_a_message() {
        let mut message = Message::new(0x1b, RECONFIGURE);
        message.attribute(INDEX, &7u32.to_ne_bytes());
        message.attribute(BACKEND_IDENTIFIER, &with_end("a/b"));
        let zero = rustix::stdio::stdin();
        message.socket(zero);
        let expected: [&[u8]; 5] = [
            &[0, 0, 0, 0, 0x1b, 0, 5, 0, 0, 0, 0, 0, 0, 0, 0, 0, 3, 1, 0, 0],
            &[8, 0, 1, 0, 7, 0, 0, 0],
            &[8, 0, 10, 0, b'a', b'/', b'b', 0],
            &[16, 0, 7, 0x80, 12, 0, 1, 0x80],
            &[8, 0, 1, 0, 0, 0, 0, 0],
        ];
        assert_eq!(message.0, expected.concat());
    }

    #[test]
    fn the_kernel_s_directory_answers() {
        let socket = generic_socket().expect("connects");
        let ask = |name: &[u8]| {
            let mut message = Message::new(CONTROL, GET_FAMILY);
            message.attribute(FAMILY_NAME, name);
            message.exchange(&socket)
        };
        let answer = ask(b"nlctrl\0").expect("is always there").expect("an answer");
        assert_eq!(attribute(&answer, FAMILY_ID), Some(CONTROL.to_ne_bytes().to_vec()));
        assert_eq!(ask(b"no-such-one\0").expect_err("is not there"), Errno::NOENT);
    }

    #[test]
    fn broken_answers_are_no_answers() {
        for bytes in [&[][..], &[1], &[3, 0, 1, 0], &[200, 0, 1, 0, 5]] {
            assert_eq!(attribute(bytes, 1), None, "{bytes:?}");
        }
    }
}
