//! Chooses the address at which other hosts reach this one.

use crate::ui::output::list;
use anyhow::{Context, bail, ensure};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// The `given` address if this host has it, or else its only one.
pub(crate) fn own(given: Option<IpAddr>) -> anyhow::Result<IpAddr> {
    choose(spline_trust::socket_owner::addresses(), given)
}

fn choose(mut all: Vec<IpAddr>, given: Option<IpAddr>) -> anyhow::Result<IpAddr> {
    all.retain(|address| match address {
        IpAddr::V4(address) => !address.is_loopback() && !address.is_link_local(),
        IpAddr::V6(address) => !address.is_loopback() && !address.is_unicast_link_local(),
    });
    if let Some(given) = given {
        ensure!(
            all.contains(&given),
            "other hosts can not reach this one at {given}, name one of its addresses: \
             addresses={}",
            list(&all)
        );
        return Ok(given);
    }

    // IPv6 addresses often come and go by themselves.
    if all.iter().any(IpAddr::is_ipv4) {
        all.retain(IpAddr::is_ipv4);
    }
    match all[..] {
        [only] => Ok(only),
        [] => bail!("this host has no address that others reach, set up its network first"),
        _ => bail!(
            "this host has several addresses, name the cluster's with --address: addresses={}",
            list(&all)
        ),
    }
}

/// The address from which this host calls the metadata servers. Sends nothing.
pub(crate) fn towards(servers: &[String]) -> anyhow::Result<IpAddr> {
    let sources = servers.iter().filter_map(|server| socket_to(server.parse().ok()?).ok());
    let mut sources = sources.filter_map(|socket| Some(socket.local_addr().ok()?.ip()));
    sources.find(|source| !source.is_loopback()).with_context(|| {
        format!(
            "no network leads from this host to the metadata servers, see spline doctor: mds={}",
            list(servers)
        )
    })
}

/// A UDP socket for which the kernel has chosen the route to `peer`.
pub(crate) fn socket_to(peer: SocketAddr) -> std::io::Result<UdpSocket> {
    let any: IpAddr =
        if peer.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(peer)?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_chosen_only_if_there_is_no_doubt() {
        for (all, given, wanted) in [
            ("127.0.0.1 ::1 fe80::1 192.0.2.1 2001:db8::1", "", "192.0.2.1"),
            ("127.0.0.1 169.254.0.7 2001:db8::1", "", "2001:db8::1"),
            ("192.0.2.1 192.0.2.2", "", "--address: addresses=192.0.2.1,192.0.2.2"),
            ("192.0.2.1 192.0.2.2", "192.0.2.2", "192.0.2.2"),
            ("127.0.0.1 192.0.2.1", "127.0.0.1", "one of its addresses: addresses=192.0.2.1"),
            ("127.0.0.1", "", "set up its network first"),
        ] {
            let all = all.split(' ').map(|address| address.parse().expect("an address"));
            let said = choose(all.collect(), given.parse().ok())
                .map_or_else(|error| error.to_string(), |address| address.to_string());
            assert!(said.ends_with(wanted), "{said}");
        }
    }
}
