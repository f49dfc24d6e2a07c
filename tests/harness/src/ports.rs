//! Free addresses: on loopback, or in the [namespace](crate::network) that the thread has entered.
//!
//! Tests run side by side, and a port looks free while its server is down. So each port stays bound
//! to a socket that never listens, until the test's process ends. The kernel then gives it to
//! nobody else, and lets a server with `SO_REUSEADDR` listen on it.

use crate::network::ADDRESS;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::io;
use std::net::SocketAddr;
use std::os::fd::IntoRawFd;

/// Half of the usual limit on open files. Only long runs reserve so many ports.
const MANY_FILES: i32 = 512;

/// Reserves `count` different addresses for this process.
///
/// # Errors
/// If there are none left.
pub fn free(count: usize) -> io::Result<Vec<SocketAddr>> {
    (0..count).map(|_| reserve()).collect()
}

fn reserve() -> io::Result<SocketAddr> {
    let socket = rustix::net::socket_with(
        AddressFamily::INET,
        SocketType::STREAM,
        SocketFlags::CLOEXEC,
        None,
    )?;
    rustix::net::bind(&socket, &SocketAddr::from((ADDRESS.get(), 0)))?;
    // Only now, so that the kernel has chosen a port that no other socket has.
    sockopt::set_socket_reuseaddr(&socket, true)?;
    let address = rustix::net::getsockname(&socket)?.try_into()?;

    if socket.into_raw_fd() > MANY_FILES {
        let files = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;
    }
    Ok(address)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn addresses_are_distinct_and_never_given_twice() {
        // Without the reservation, the kernel would repeat some of so many.
        let (first, second) = (free(400).expect("free"), free(400).expect("free"));
        let mut all = [first, second].concat();
        all.sort();
        all.dedup();
        assert_eq!(all.len(), 800);
    }

    #[test]
    fn a_reserved_address_refuses_connections_until_a_server_listens() {
        let address = free(1).expect("free")[0];
        for _ in 0..2 {
            assert_eq!(
                TcpStream::connect(address).expect_err("refused").kind(),
                io::ErrorKind::ConnectionRefused
            );
            let _server = TcpListener::bind(address).expect("listens");
            TcpStream::connect(address).expect("connects");
        }
    }
}
