//! Limits the connections of confined hosts, so that neither one host nor one tenant takes all of a
//! server's (`bounded`).

use crate::{Host, HostName, VolumePrefix};
use spline_types::lock::Mutex;
use std::collections::HashMap;
use std::sync::Arc;

/// Most connections that confined hosts have to one server.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionLimits {
    /// Of one host.
    pub host: usize,
    /// Of all hosts of one tenant, or of one prefix of the role `mount`.
    pub tenant: usize,
    /// Of all confined hosts.
    pub all: usize,
}

impl ConnectionLimits {
    /// For a server of calls. Each gateway, mount and command needs a few connections.
    pub const OF_CALLS: Self = Self { host: 1024, tenant: 4096, all: 32_768 };
    /// For a file server. Each mount needs one connection.
    pub const OF_MOUNTS: Self = Self { host: 256, tenant: 1024, all: 3072 };

    /// For a server of chunks with room for `total`. A tenant gets a quarter, and a quarter is left
    /// for the cluster itself. A gateway needs one connection for each of its threads.
    pub const fn of_gateways(total: usize) -> Self {
        Self { host: 128, tenant: total / 4, all: total / 4 * 3 }
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Group {
    Host(HostName),
    Tenant(VolumePrefix),
    All,
}

type Connections = Arc<Mutex<HashMap<Group, usize>>>;

/// The open connections.
#[derive(Debug)]
pub(super) struct ConfinedHosts {
    pub(super) limits: ConnectionLimits,
    counts: Connections,
}

/// One connection, which counts until this is dropped.
#[derive(Debug)]
pub(super) struct Counted {
    groups: [Group; 3],
    counts: Connections,
}

impl ConfinedHosts {
    pub(super) fn new(limits: ConnectionLimits) -> Self {
        Self { limits, counts: Connections::default() }
    }

    /// `None` if the connection would exceed a limit.
    pub(super) fn count(&self, host: &Host, prefix: VolumePrefix) -> Option<Counted> {
        let groups = [Group::Host(host.name.clone()), Group::Tenant(prefix), Group::All];
        let limits = [self.limits.host, self.limits.tenant, self.limits.all];
        let mut counts = self.counts.lock();
        if groups.iter().zip(limits).any(|(group, limit)| counts.get(group) >= Some(&limit)) {
            return None;
        }

        groups.iter().for_each(|group| *counts.entry(group.clone()).or_default() += 1);
        Some(Counted { groups, counts: Arc::clone(&self.counts) })
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        let mut counts = self.counts.lock();
        for group in &self.groups {
            match counts.get_mut(group) {
                Some(count) if *count > 1 => *count -= 1,
                _ => _ = counts.remove(group),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_a_tenant_and_all_of_them_have_their_limits() {
        let hosts = ConfinedHosts::new(ConnectionLimits { host: 1, tenant: 2, all: 3 });
        let count = |name: &str, prefix: &str| {
            let (name, generation) = (name.parse().expect("a name"), Default::default());
            let host = Host { name, generation, roles: [].into() };
            hosts.count(&host, prefix.parse().expect("a prefix"))
        };
        let tried =
            [("a1", "a/"), ("a1", "a/"), ("a2", "a/"), ("a3", "a/"), ("b1", "b/"), ("c1", "c/")];
        let open = tried.map(|(name, prefix)| count(name, prefix));
        assert_eq!(open.each_ref().map(Option::is_some), [true, false, true, false, true, false]);

        drop(open);
        assert!(hosts.counts.lock().is_empty());
    }
}
