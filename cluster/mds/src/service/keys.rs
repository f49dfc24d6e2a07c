//! How the keys of the authorities pass between metadata servers.

use crate::ops::hosts::Hosts;
use crate::ops::hosts::keyring::{self, Keys};
use spline_rpc::caller::Who;
use spline_rpc::leader::{Call, Leader, Repeat};
use spline_rpc::mds::{self as pb, hosts_client::HostsClient};
use spline_trust::{Authority, Fingerprint, Role};
use std::net::SocketAddr;
use std::time::Duration;

/// Longest wait for an answer. The next round is due then.
const LIMIT: Duration = Duration::from_secs(1);

/// The connection to another server that may have keys.
pub(crate) struct Holder(Leader);

impl Holder {
    pub(crate) fn new(address: SocketAddr) -> Self {
        // Its answers list no addresses, so calls stay with this server.
        Self(Leader::new(vec![address.to_string()], LIMIT))
    }

    /// The wanted keys that it gives, and all that it has. `None` if it does not answer.
    pub(crate) async fn ask(&self, wanted: &[Fingerprint]) -> Option<(Keys, Vec<Fingerprint>)> {
        let request = pb::FetchKeysRequest { authorities: wanted.iter().map(ToString::to_string).collect() };
        let call = Call { cluster: None, repeat: Repeat::Harmless };
        let asked = self.0.ask(call, request, |channel, request| async move {
            HostsClient::new(channel).fetch_keys(request).await
        });
        let reply = tokio::time::timeout(LIMIT, asked).await.ok()?.ok()?.message;
        let keys = reply.keys.values().filter_map(|text| Authority::decode(text).ok()).map(keyring::entry);
        let held = reply.held.iter().filter_map(|text| text.parse().ok()).collect();
        Some((keys.filter(|(authority, _)| wanted.contains(authority)).collect(), held))
    }
}

/// A caller that may not have keys only learns which there are.
pub(super) fn reply(hosts: &Hosts, who: &Who, asked: &pb::FetchKeysRequest) -> pb::FetchKeysReply {
    let (may, keys) = (hosts.may_have_keys(who, Role::Mds), hosts.keyring.keys());
    let given = keys.iter().filter(|(name, _)| may && asked.authorities.contains(&name.to_string()));
    let given = given
        .inspect(|(authority, _)| tracing::info!(%authority, to = %who, "the authority's key is passed on"));
    pb::FetchKeysReply {
        keys: given.map(|(name, authority)| (name.to_string(), authority.encode())).collect(),
        held: keys.keys().map(ToString::to_string).collect(),
    }
}

/// The key file for a backup. Empty if the caller may not have it.
pub(super) fn for_backup(hosts: &Hosts, who: &Who) -> Vec<u8> {
    let (may, keys) = (hosts.may_have_keys(who, Role::Admin), hosts.keyring.keys());
    if may && !keys.is_empty() { keyring::encode(&keys) } else { Vec::new() }
}
