//! Probes of the way to another host. They send its servers nothing that they would read.

use super::findings::Finding;
use crate::setup::address::socket_to;
use anyhow::ensure;
use rustix::net::sockopt;
use std::io::ErrorKind;
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

/// Covers two lost packets.
const CONNECT_LIMIT: Duration = Duration::from_secs(4);
/// Linux answers one probe a second, after the first few.
const ANSWER_LIMIT: Duration = Duration::from_millis(1100);
const PROBES: usize = 3;
/// The headers of IP and UDP.
const HEADERS_V4_BYTES: usize = 28;
const HEADERS_V6_BYTES: usize = 48;
const PACKET_BYTES_MAX: usize = 65_535;

/// Why a port can not be reached, if so.
pub(super) async fn port(server: &str, address: &str) -> Option<Finding> {
    let connect = tokio::net::TcpStream::connect(address);
    let firewall =
        format!("check that its host is up, and that firewalls let this one reach TCP {address}");
    let (why, remedy) = match tokio::time::timeout(CONNECT_LIMIT, connect).await {
        Ok(Ok(_)) => return None,
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => {
            ("refuses connections".to_owned(), "start it, or open the port in the firewall".into())
        }
        Ok(Err(error)) => (format!("is out of reach: {error}"), firewall),
        Err(_) => (format!("does not answer within {CONNECT_LIMIT:?}"), firewall),
    };
    Some(Finding::problem(format!("{server} at {address} {why}"), remedy))
}

/// Whether packets as large as the route allows get to a host. Nobody listens for UDP on a
/// server's port, so the kernel there answers each packet with "port unreachable". Blocks.
pub(super) fn packet_size(server: SocketAddr) -> anyhow::Result<Finding> {
    let (socket, host) = (socket_to(server)?, server.ip());
    socket.set_read_timeout(Some(ANSWER_LIMIT))?;
    ensure!(
        (0..PROBES).any(|_| arrives(&socket, 1)),
        "{host} does not answer UDP with ICMP, so try: ping -M do -s SIZE {host}"
    );

    let mut mtu = 0;
    for _ in 0..PROBES {
        // A router may have lowered it meanwhile.
        let (most, headers) = match server {
            SocketAddr::V4(_) => (sockopt::ip_mtu(&socket)?, HEADERS_V4_BYTES),
            SocketAddr::V6(_) => (sockopt::ipv6_mtu(&socket)?, HEADERS_V6_BYTES),
        };
        mtu = PACKET_BYTES_MAX.min(most as usize);
        if arrives(&socket, mtu.saturating_sub(headers)) {
            return Ok(Finding::ok(format!("packets of {mtu} bytes reach {host}")));
        }
    }
    Ok(Finding::problem(
        format!("small packets reach {host}, but those of {mtu} bytes do not"),
        "give both hosts and the switches between them the same MTU",
    ))
}

fn arrives(socket: &UdpSocket, bytes: usize) -> bool {
    // A late answer to an earlier packet says nothing about this one.
    _ = socket.take_error();
    socket.send(&vec![0; bytes]).is_ok()
        && socket.recv(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
}
