//! Sockets and epoll.

use super::is_simulated;
use crate::kernel::descriptors::Descriptor;
use crate::kernel::network::{Network, SocketId};
use crate::kernel::scheduler::Event;
use crate::kernel::{self, Errno, Kernel};
use libc::{c_char, c_int, c_void, epoll_event, sockaddr_in, socklen_t};
use std::hash::Hash;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

fn add(descriptor: Descriptor) -> c_int {
    kernel::with(|kernel| kernel.descriptors.add(kernel.scheduler.process(), descriptor))
}

/// Calls `work` with the network, the socket of a descriptor, and the time.
pub(super) fn on_socket<T>(
    descriptor: c_int,
    work: impl FnOnce(&mut Network, SocketId, Duration) -> Result<T, Errno>,
) -> Result<T, Errno> {
    kernel::with(|kernel| {
        let socket = kernel.descriptors.socket(descriptor)?;
        kernel.on_network(|network, now| work(network, socket, now))
    })
}

pub(super) fn send_parts(descriptor: c_int, parts: &[&[u8]]) -> Result<isize, Errno> {
    /// So much of each packet counts for the hash of the trace. All would cost too much time.
    const HASHED_BYTES: usize = 128;

    let sent = on_socket(descriptor, |network, socket, now| network.send(socket, parts, now))?;
    let hashed = (sent.len(), &sent[..sent.len().min(HASHED_BYTES)]);
    kernel::with(|kernel| hashed.hash(&mut kernel.hash));
    Ok(sent.len() as isize)
}

fn decode(address: &sockaddr_in) -> SocketAddrV4 {
    let ip = Ipv4Addr::from_bits(u32::from_be(address.sin_addr.s_addr));
    SocketAddrV4::new(ip, u16::from_be(address.sin_port))
}

/// Returns the address of a socket's own end (0), or of its peer (1).
fn address_of(descriptor: c_int, end: usize) -> Result<(sockaddr_in, socklen_t), Errno> {
    let address = on_socket(descriptor, |network, socket, _| Ok(network.addresses(socket)[end]))?;
    let encoded = sockaddr_in {
        sin_family: libc::AF_INET as _,
        sin_port: address.port().to_be(),
        sin_addr: libc::in_addr { s_addr: address.ip().to_bits().to_be() },
        sin_zero: [0; 8],
    };
    Ok((encoded, size_of::<sockaddr_in>() as _))
}

/// Takes the events that an epoll instance has, and returns their number.
fn collect(kernel: &mut Kernel, epoll: c_int, into: &mut [epoll_event]) -> usize {
    let mut count = 0;
    while count < into.len()
        && let Some((descriptor, token)) = kernel.descriptors.take_ready(epoll)
    {
        let events = match kernel.descriptors.get(descriptor) {
            Ok(Descriptor::Socket(socket)) => kernel.network.readiness(*socket),
            Ok(Descriptor::Doorbell) => libc::EPOLLIN,
            _ => 0,
        };
        into[count] = epoll_event { events: events as u32, u64: token };
        count += usize::from(events != 0);
    }
    count
}

/// As epoll_wait(2). A call that may not wait takes a moment too, or a thread that polls would
/// stop the time.
fn wait_for_events(epoll: c_int, into: &mut [epoll_event], millis: c_int) -> usize {
    let limit = u64::try_from(millis).ok().map(Duration::from_millis);
    let end = kernel::with(|kernel| {
        limit.map(|limit| kernel.scheduler.now() + kernel.host().clock.time_for(limit))
    });

    let mut count = kernel::with(|kernel| collect(kernel, epoll, into));
    let mut is_in_time = true;
    while count == 0 && is_in_time {
        let left = end.map(|end| end.saturating_sub(kernel::now()));
        is_in_time = kernel::wait(Event::Epoll(epoll), left);
        count = kernel::with(|kernel| collect(kernel, epoll, into));
    }
    count
}

interpose!(
    fn socket(family: c_int, kind: c_int, protocol: c_int) -> c_int {
        if family != libc::AF_INET || kind & 0xf != libc::SOCK_STREAM {
            return Err(libc::EAFNOSUPPORT);
        }
        Ok(add(Descriptor::Socket(kernel::with(|kernel| {
            kernel.network.open(kernel.host().machine, Some(kernel.descriptors.next_number()))
        }))))
    }

    fn socketpair(family: c_int, kind: c_int, protocol: c_int, pair: *mut [c_int; 2]) -> c_int {
        *pair = [add(Descriptor::Silent), add(Descriptor::Silent)];
        Ok(0)
    }

    #[when(is_simulated(fd))]
    fn bind(fd: c_int, address: *const sockaddr_in, bytes: socklen_t) -> c_int {
        on_socket(fd, |network, socket, _| network.bind(socket, decode(&*address))).map(|()| 0)
    }

    #[when(is_simulated(fd))]
    fn listen(fd: c_int, backlog: c_int) -> c_int {
        Ok(0)
    }

    #[when(is_simulated(fd))]
    fn connect(fd: c_int, to: *const sockaddr_in, bytes: socklen_t) -> c_int {
        on_socket(fd, |network, socket, now| Err(network.connect(socket, decode(&*to), now)))
    }

    #[when(is_simulated(fd))]
    fn accept4(fd: c_int, from: *mut sockaddr_in, bytes: *mut socklen_t, flags: c_int) -> c_int {
        let next = kernel::with(|kernel| kernel.descriptors.next_number());
        add(Descriptor::Socket(on_socket(fd, |network, socket, _| network.accept(socket, next))?));
        (*from, *bytes) = address_of(next, 1)?;
        Ok(next)
    }

    #[when(is_simulated(fd))]
    fn getsockname(fd: c_int, into: *mut sockaddr_in, bytes: *mut socklen_t) -> c_int {
        (*into, *bytes) = address_of(fd, 0)?;
        Ok(0)
    }

    #[when(is_simulated(fd))]
    fn getpeername(fd: c_int, into: *mut sockaddr_in, bytes: *mut socklen_t) -> c_int {
        (*into, *bytes) = address_of(fd, 1)?;
        Ok(0)
    }

    #[when(is_simulated(fd))]
    fn setsockopt(
        fd: c_int,
        level: c_int,
        name: c_int,
        value: *const c_void,
        bytes: socklen_t,
    ) -> c_int {
        Ok(0)
    }

    #[when(is_simulated(fd))]
    fn getsockopt(
        fd: c_int,
        level: c_int,
        name: c_int,
        value: *mut c_int,
        bytes: *mut socklen_t,
    ) -> c_int {
        if (level, name) == (libc::IPPROTO_TCP, libc::TCP_INFO) {
            let time = on_socket(fd, |network, socket, _| Ok(network.round_trip(socket)))?;
            value.cast::<u8>().write_bytes(0, *bytes as usize);
            (*value.cast::<libc::tcp_info>()).tcpi_rtt = time.as_micros() as u32;
            return Ok(0);
        }
        if (level, name) != (libc::SOL_SOCKET, libc::SO_ERROR) {
            return Err(libc::ENOPROTOOPT);
        }
        *value = on_socket(fd, |network, socket, _| network.error(socket)).err().unwrap_or(0);
        Ok(0)
    }

    #[when(is_simulated(fd))]
    fn shutdown(fd: c_int, how: c_int) -> c_int {
        on_socket(fd, |network, socket, now| {
            network.shut_down(socket, now);
            Ok(0)
        })
    }

    // No host has a name, and none reports its interfaces.
    fn getaddrinfo(
        name: *const c_char,
        port: *const c_char,
        hints: *const c_void,
        found: *mut c_void,
    ) -> c_int {
        Ok(libc::EAI_NONAME)
    }

    fn getifaddrs(found: *mut c_void) -> c_int {
        Err(libc::ENOSYS)
    }

    fn eventfd(value: u32, flags: c_int) -> c_int {
        Ok(add(Descriptor::Doorbell))
    }

    fn epoll_create1(flags: c_int) -> c_int {
        Ok(add(Descriptor::Epoll(Default::default())))
    }

    #[when(is_simulated(epoll))]
    fn epoll_ctl(epoll: c_int, operation: c_int, fd: c_int, event: *mut epoll_event) -> c_int {
        let watch = (operation != libc::EPOLL_CTL_DEL).then(|| (epoll, (*event).u64));
        kernel::with(|kernel| {
            kernel.descriptors.watch(fd, watch)?;
            kernel.notify(fd);
            Ok(0)
        })
    }

    #[when(is_simulated(epoll))]
    fn epoll_wait(epoll: c_int, events: *mut epoll_event, most: c_int, millis: c_int) -> c_int {
        Ok(wait_for_events(epoll, std::slice::from_raw_parts_mut(events, most as usize), millis)
            as c_int)
    }
);
