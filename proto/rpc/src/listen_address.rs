//! The address of a server without a disk, which it tells the metadata servers. Called by the
//! worker and the file server. Must never know what is served there.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

/// Longest wait for the address of a metadata server's name.
const LOOKUP_LIMIT: Duration = Duration::from_secs(5);

/// Checks that others can connect to the address that they will be told.
///
/// # Errors
/// The key, its value and what would be right.
pub fn ensure_reachable(
    listen: Option<SocketAddr>,
    advertise: Option<SocketAddr>,
) -> Result<(), String> {
    let Some(told) = advertise.or(listen) else { return Ok(()) };
    if told.ip().to_canonical().is_unspecified() || advertise.is_some_and(|it| it.port() == 0) {
        return Err(format!(
            "advertise: others can not connect to this address, name one of this host with its \
             port: value={told}"
        ));
    }
    Ok(())
}

/// Where to listen if the configuration does not say. On a host that has joined, the address from
/// which it calls the metadata servers. Otherwise loopback: without a certificate, nothing may be
/// offered to the network unasked.
pub async fn usual(mds: &[String], advertise: Option<SocketAddr>, port: u16) -> SocketAddr {
    usual_address(spline_trust::current().credentials().is_some(), mds, advertise, port).await
}

async fn usual_address(
    has_joined: bool,
    mds: &[String],
    advertise: Option<SocketAddr>,
    port: u16,
) -> SocketAddr {
    let ip = match advertise {
        _ if !has_joined => None,
        // It may be that of a router or a proxy.
        Some(advertise) => (!advertise.ip().is_loopback()).then(|| any(advertise.ip())),
        None => towards(mds).await,
    };
    (ip.unwrap_or(Ipv4Addr::LOCALHOST.into()), port).into()
}

async fn towards(mds: &[String]) -> Option<IpAddr> {
    for server in mds {
        let found = tokio::time::timeout(LOOKUP_LIMIT, tokio::net::lookup_host(server)).await;
        let mut sources = found.ok().and_then(Result::ok).into_iter().flatten().filter_map(source);
        if let Some(ip) = sources.find(|ip| !ip.is_loopback()) {
            return Some(ip);
        }
    }
    None
}

/// This host's address on the route to `to`. Nothing is sent.
fn source(to: SocketAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind((any(to.ip()), 0)).ok()?;
    socket.connect(to).ok()?;
    Some(socket.local_addr().ok()?.ip().to_canonical())
}

/// All addresses of the same family.
fn any(like: IpAddr) -> IpAddr {
    if like.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_host_that_has_joined_listens_to_others() {
        let at = async |has_joined, advertise: &str| {
            usual_address(has_joined, &["127.0.0.1:6700".into()], advertise.parse().ok(), 6720)
                .await
                .to_string()
        };
        assert_eq!(at(false, "192.0.2.1:6720").await, "127.0.0.1:6720");
        assert_eq!(at(true, "192.0.2.1:6720").await, "0.0.0.0:6720");
        assert_eq!(at(true, "127.0.0.1:1").await, "127.0.0.1:6720");
        assert_eq!(at(true, "").await, "127.0.0.1:6720", "the cluster is on this machine");
    }
}
