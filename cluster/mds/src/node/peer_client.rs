//! Calls of other metadata servers, and the message for peer info.

use crate::grpc_status::status_of;
use crate::node::identity::Identity;
use crate::node::peer_info::{PeerInfo, Receiver};
use crate::storage::meta_log::Revision;
use spline_metadata::record::members::MemberId;
use spline_metadata::refusal::Refusal;
use spline_rpc::cluster_id::ClusterId;
use spline_rpc::mds as pb;
use spline_rpc::metadata_leader::{Call, Failure, Leader, Repeat};
use spline_types::Level;
use std::net::SocketAddr;
use std::time::Duration;

/// Longest wait for peer info. The next greeting is due then.
const GREET_LIMIT: Duration = Duration::from_secs(1);
/// Longest wait for an id. A leader that has just started first waits for its chunkservers.
const JOIN_LIMIT: Duration = Duration::from_secs(10);
/// Longest uuid and version in peer info, bytes.
const TEXT_BYTES_MAX: usize = 64;

/// The connection to one other server.
#[derive(Debug)]
pub(crate) struct Peer(Leader);

impl Peer {
    /// Connects when it is used.
    pub(crate) fn new(address: &str) -> Self {
        // Answers to greetings list no addresses, so calls stay with this server.
        Self(Leader::new(vec![address.to_owned()], GREET_LIMIT))
    }

    /// Exchanges peer info.
    ///
    /// # Errors
    /// If no server of this cluster answers there.
    pub(crate) async fn greet(
        &self,
        cluster: Option<&ClusterId>,
        peer_info: PeerInfo,
    ) -> Result<PeerInfo, Failure> {
        let call = Call { cluster, repeat: Repeat::Harmless };
        let asked = self.0.ask(call, pb::members::Greet, message_of(peer_info));
        let late = |_| Failure::Unreachable { tried: "no answer in time".to_owned() };
        let answer = tokio::time::timeout(GREET_LIMIT, asked).await.map_err(late)??;
        peer_info_of(answer.message).map_err(|refusal| Failure::Refused {
            address: answer.address,
            status: status_of(refusal),
        })
    }
}

/// Asks the leader of the servers at `others` for an id, and completes `identity`.
///
/// # Errors
/// If the leader refuses, or is not found.
pub(crate) async fn join(
    others: Vec<String>,
    identity: &mut Identity,
    address: SocketAddr,
) -> Result<(), Failure> {
    let peer_info = message_of(PeerInfo::of_outsider(identity.store.clone(), address));
    let call = Call { cluster: None, repeat: Repeat::Harmless };
    let leader = Leader::new(others, JOIN_LIMIT);
    let reply = leader.ask(call, pb::members::Join, peer_info).await?.message;
    (identity.id, identity.cluster, identity.history) =
        (Some(MemberId(reply.id)), reply.cluster_id, reply.history);
    Ok(())
}

pub(crate) fn message_of(peer_info: PeerInfo) -> pb::MemberCard {
    pb::MemberCard {
        id: peer_info.id.0,
        store_uuid: peer_info.store,
        address: peer_info.address.to_string(),
        version: peer_info.version,
        newest_level: peer_info.newest_level.get(),
        history: peer_info.revision.history,
        revision: peer_info.revision.index,
        leads: peer_info.leads,
        confirmed: peer_info.is_confirmed,
        unreached_leader: peer_info.unreached_leader.unwrap_or_default().0,
        to_store_uuid: peer_info.to.store,
        to_is_removed: peer_info.to.is_removed,
        to_has_index: peer_info.to.has_index,
    }
}

pub(crate) fn peer_info_of(peer_info: pb::MemberCard) -> Result<PeerInfo, Refusal> {
    if [&peer_info.store_uuid, &peer_info.version]
        .iter()
        .any(|text| text.len() > TEXT_BYTES_MAX || text.contains(char::is_control))
    {
        return Err(Refusal::invalid(format!(
            "store_uuid and version must have at most {TEXT_BYTES_MAX} printable bytes"
        )));
    }
    let wrong =
        |_| Refusal::invalid(format!("address must be ip:port: address={:?}", peer_info.address));
    Ok(PeerInfo {
        address: peer_info.address.parse().map_err(wrong)?,
        id: MemberId(peer_info.id),
        store: peer_info.store_uuid,
        version: peer_info.version,
        newest_level: Level::new(peer_info.newest_level),
        revision: Revision { history: peer_info.history, index: peer_info.revision },
        leads: peer_info.leads,
        is_confirmed: peer_info.confirmed,
        unreached_leader: Some(MemberId(peer_info.unreached_leader))
            .filter(|id| *id >= MemberId::FIRST),
        to: Receiver {
            store: peer_info.to_store_uuid,
            is_removed: peer_info.to_is_removed,
            has_index: peer_info.to_has_index,
        },
    })
}
