//! Asks another metadata server for the keys of the authorities.

use crate::ops::hosts::keyring::{self, Keys};
use spline_rpc::mds as pb;
use spline_rpc::metadata_leader::{Call, Leader, Repeat};
use spline_trust::{Authority, Fingerprint};
use std::net::SocketAddr;
use std::time::Duration;

/// Longest wait for an answer. The next round is due then.
const LIMIT: Duration = Duration::from_secs(1);

/// The connection to another server that may have keys.
pub(crate) struct KeyClient(Leader);

impl KeyClient {
    pub(crate) fn new(address: SocketAddr) -> Self {
        // Its answers list no addresses, so calls stay with this server.
        Self(Leader::new(vec![address.to_string()], LIMIT))
    }

    /// The wanted keys that it gives, and all that it has. `None` if it does not answer.
    pub(crate) async fn ask(&self, wanted: &[Fingerprint]) -> Option<(Keys, Vec<Fingerprint>)> {
        let request =
            pb::FetchKeysRequest { authorities: wanted.iter().map(ToString::to_string).collect() };
        let call = Call { cluster: None, repeat: Repeat::Harmless };
        let asked = self.0.ask(call, pb::hosts::FetchKeys, request);
        let reply = tokio::time::timeout(LIMIT, asked).await.ok()?.ok()?.message;
        let keys =
            reply.keys.values().filter_map(|text| Authority::decode(text).ok()).map(keyring::entry);
        let held = reply.held.iter().filter_map(|text| text.parse().ok()).collect();
        Some((keys.filter(|(authority, _)| wanted.contains(authority)).collect(), held))
    }
}
