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
pub fn of(socket: BorrowedFd<'_>, peer: i32) -> i32 {
    let named = || {
        let address = SocketAddrUnix::try_from(net::getpeername(socket).ok()??).ok()?;
        parse(std::str::from_utf8(address.abstract_name()?).ok()?, peer)
    };
    named().unwrap_or(peer)
}

/// A porter that knows itself by another number is in another pid namespace, and its numbers mean
/// nothing here.
fn parse(name: &str, peer: i32) -> Option<i32> {
    name.strip_prefix(&format!("spline-nebd/{peer}/"))?.split_once('/')?.0.parse().ok()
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
    }

    #[test]
    fn golden_name() {
        assert_eq!(parse("spline-nebd/12/11/ff", 12), Some(11));
    }
}
