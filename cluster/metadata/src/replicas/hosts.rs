//! On which host each chunkserver runs. This follows from the register of hosts and the addresses,
//! and is not stored.

use crate::MetaState;
use crate::record::Chunkserver;
use spline_types::ChunkserverId;
use spline_types::ordered::map_of;
use std::collections::{BTreeMap, BTreeSet};

impl Chunkserver {
    /// The host in its address, if it has an address.
    pub fn address_host(&self) -> Option<&str> {
        self.address.as_deref().map(host_of)
    }
}

impl MetaState {
    /// The host of each chunkserver: its [name](crate::hosts::Register::host_name), else
    /// that of another one with the same IP address, else that address. Empty if there is none of
    /// these.
    pub fn hosts_by_chunkserver(&self) -> BTreeMap<ChunkserverId, &str> {
        let living = self.chunkservers().filter(|server| !server.gone);
        let names: BTreeMap<&str, &str> = map_of(living.filter_map(|server| {
            Some((server.address_host()?, self.register.host_name(server.id)?))
        }));

        let hosts = self.chunkservers().map(|server| {
            let by_address =
                server.address_host().map(|host| names.get(host).copied().unwrap_or(host));
            (server.id, self.register.host_name(server.id).or(by_address).unwrap_or_default())
        });
        hosts.collect()
    }

    /// The names and IP addresses of the hosts whose chunkservers are all in maintenance.
    pub fn maintained_hosts(&self, now_ms: u64) -> BTreeSet<String> {
        let is_maintained = |server: &Chunkserver| server.maintained_until_ms > now_ms;
        if !self.chunkservers().any(is_maintained) {
            return BTreeSet::new();
        }

        let (mut maintained, mut working) = (BTreeSet::new(), BTreeSet::new());
        let servers = self.chunkservers().zip(self.hosts_by_chunkserver().into_values());
        for (server, host) in servers.filter(|(server, _)| !server.gone) {
            let hosts = if is_maintained(server) { &mut maintained } else { &mut working };
            hosts.extend(server.address_host().into_iter().chain([host]));
        }
        maintained.difference(&working).map(ToString::to_string).collect()
    }
}

/// The host in `host:port`.
pub fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

impl MetaState {
    /// Says that a chunkserver has shown the certificate of this host. For tests.
    #[doc(hidden)]
    pub fn set_owner(&mut self, id: u32, host: &str) {
        self.register.owners.insert(id, host.parse().expect("a host name"));
    }
}
