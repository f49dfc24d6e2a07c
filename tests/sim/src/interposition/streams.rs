//! The calls that take descriptors of any kind.

use super::sockets::{on_socket, send_parts};
use super::{file_io, is_simulated};
use crate::kernel::descriptors::Descriptor;
use crate::kernel::{self, Errno};
use libc::{c_int, c_ulong, iovec};
use std::slice::{from_raw_parts, from_raw_parts_mut};

#[derive(Clone, Copy)]
enum Kind {
    /// With its position.
    File(u64),
    Socket,
    Other,
}

fn kind_of(descriptor: c_int) -> Result<Kind, Errno> {
    kernel::with(|kernel| match kernel.descriptors.get(descriptor)? {
        Descriptor::File(file) if file.flags & libc::O_APPEND != 0 => {
            Ok(Kind::File(kernel.hosts[file.host.0].disk.file(file.inode).length))
        }
        Descriptor::File(file) => Ok(Kind::File(file.position)),
        Descriptor::Socket(_) => Ok(Kind::Socket),
        _ => Ok(Kind::Other),
    })
}

fn advance(descriptor: c_int, from: u64, bytes: isize) -> Result<isize, Errno> {
    kernel::with(|kernel| {
        kernel.descriptors.file(descriptor)?.position = from + bytes as u64;
        Ok(bytes)
    })
}

fn read_any(descriptor: c_int, into: &mut [u8], peeks: bool) -> Result<isize, Errno> {
    match kind_of(descriptor)? {
        Kind::File(at) => advance(descriptor, at, file_io::read_at(descriptor, into, at)?),
        Kind::Socket => {
            on_socket(descriptor, |network, id, _| Ok(network.receive(id, into, peeks)? as isize))
        }
        Kind::Other => Err(libc::EAGAIN),
    }
}

fn write_any(descriptor: c_int, parts: &[&[u8]]) -> Result<isize, Errno> {
    match kind_of(descriptor)? {
        Kind::File(at) => {
            advance(descriptor, at, file_io::write_at(descriptor, &parts.concat(), at, false)?)
        }
        Kind::Socket => send_parts(descriptor, parts),
        Kind::Other => {
            kernel::with(|kernel| kernel.notify(descriptor));
            Ok(parts.iter().map(|part| part.len() as isize).sum())
        }
    }
}

/// As fcntl(2). Locks are always granted: no two processes use one file.
fn control(descriptor: c_int, command: c_int) -> Result<c_int, Errno> {
    kernel::with(|kernel| {
        let copy = match (command, kernel.descriptors.get(descriptor)?) {
            (libc::F_GETFL, Descriptor::File(file)) => return Ok(file.flags),
            (libc::F_GETFL, Descriptor::Socket(_)) => return Ok(libc::O_NONBLOCK),
            (libc::F_DUPFD_CLOEXEC, Descriptor::File(file)) => Descriptor::File(file.clone()),
            (libc::F_DUPFD_CLOEXEC, Descriptor::Silent) => Descriptor::Silent,
            (libc::F_DUPFD_CLOEXEC, Descriptor::Epoll(_)) => return Ok(descriptor),
            (libc::F_DUPFD_CLOEXEC, _) => return Err(libc::EINVAL),
            _ => return Ok(0),
        };
        Ok(kernel.descriptors.add(kernel.scheduler.process(), copy))
    })
}

interpose!(
    #[when(is_simulated(fd))]
    fn read(fd: c_int, into: *mut libc::c_void, bytes: usize) -> isize {
        read_any(fd, from_raw_parts_mut(into.cast(), bytes), false)
    }

    #[when(is_simulated(fd))]
    fn recv(fd: c_int, into: *mut u8, bytes: usize, flags: c_int) -> isize {
        read_any(fd, from_raw_parts_mut(into, bytes), flags & libc::MSG_PEEK != 0)
    }

    #[when(is_simulated(fd))]
    fn write(fd: c_int, data: *const libc::c_void, bytes: usize) -> isize {
        write_any(fd, &[from_raw_parts(data.cast(), bytes)])
    }

    #[when(is_simulated(fd))]
    fn send(fd: c_int, data: *const u8, bytes: usize, flags: c_int) -> isize {
        write_any(fd, &[from_raw_parts(data, bytes)])
    }

    #[when(is_simulated(fd))]
    fn writev(fd: c_int, parts: *const iovec, count: c_int) -> isize {
        let parts = from_raw_parts(parts, count as usize).iter();
        let parts: Vec<_> =
            parts.map(|it| from_raw_parts(it.iov_base.cast(), it.iov_len)).collect();
        write_any(fd, &parts)
    }

    #[when(is_simulated(fd))]
    fn close(fd: c_int) -> c_int {
        kernel::with(|kernel| kernel.close(fd));
        Ok(0)
    }

    #[when(is_simulated(fd))]
    fn fcntl(fd: c_int, command: c_int, argument: usize) -> c_int {
        control(fd, command)
    }

    #[when(is_simulated(fd))]
    fn ioctl(fd: c_int, request: c_ulong, argument: usize) -> c_int {
        if request == libc::FIONBIO { Ok(0) } else { Err(libc::ENOTTY) }
    }
);
