//! Which process a link belongs to, if another one has connected it.
//!
//! The kernel names the process that connected, and for a confined nebd that is its porter. So the
//! porter binds its end to the abstract name `spline-nebd/PORTER/NEBD/NUMBER`. The name stays with
//! the connection, also through an upgrade of the gateway, and gateways that do not know of it lose
//! nothing but the right number in a message.

use rustix::net::{self, SocketAddrUnix};
use std::io;
use std::os::fd::BorrowedFd;

/// Says that this process connects `socket` for process `nebd`. `unique` is a random number.
///
/// # Errors
/// Those of bind(2).
pub fn name(socket: BorrowedFd<'_>, nebd: u32, unique: u64) -> io::Result<()> {
    let name = format!("spline-nebd/{}/{nebd}/{unique:x}", std::process::id());
    Ok(net::bind(socket, &SocketAddrUnix::new_abstract_name(name.as_bytes())?)?)
}

/// The process for which process `peer` has connected to `socket`; `peer` itself if it names none.
/// A porter that knows itself by another number is in another pid namespace, and its numbers mean
/// nothing here.
pub fn of(socket: BorrowedFd<'_>, peer: i32) -> i32 {
    named(socket).filter(|names| names.porter == peer).map_or(peer, |names| names.nebd)
}

/// The number that the nebd at the other end has in its own pid namespace, if its porter tells it.
pub fn in_own_namespace(socket: BorrowedFd<'_>) -> Option<i32> {
    named(socket).map(|names| names.nebd)
}

/// The processes in the name of a socket.
#[derive(PartialEq, Eq, Debug)]
struct Processes {
    porter: i32,
    nebd: i32,
}

fn named(socket: BorrowedFd<'_>) -> Option<Processes> {
    let address = SocketAddrUnix::try_from(net::getpeername(socket).ok()??).ok()?;
    parse(std::str::from_utf8(address.abstract_name()?).ok()?)
}

fn parse(name: &str) -> Option<Processes> {
    let (porter, rest) = name.strip_prefix("spline-nebd/")?.split_once('/')?;
    Some(Processes { porter: porter.parse().ok()?, nebd: rest.split_once('/')?.0.parse().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;

    #[test]
    fn a_link_belongs_to_the_process_that_its_porter_names() {
        let own = std::process::id() as i32;
        let (porter, gateway) = UnixStream::pair().expect("opens");
        assert_eq!(of(gateway.as_fd(), own), own);
        name(porter.as_fd(), 7, 1).expect("binds");
        assert_eq!(of(gateway.as_fd(), own), 7);
        assert_eq!(of(gateway.as_fd(), own + 1), own + 1, "another pid namespace");
        assert_eq!(in_own_namespace(gateway.as_fd()), Some(7));
    }

    #[test]
    fn golden_name() {
        assert_eq!(parse("spline-nebd/12/11/ff"), Some(Processes { porter: 12, nebd: 11 }));
    }
}
