//! The rows of the metadata servers and their common settings. Raft keeps who votes.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// The id of a metadata server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MemberId(pub u32);

impl MemberId {
    /// The server that founded or restored the cluster.
    pub const FIRST: Self = Self(1);
}

impl std::fmt::Display for MemberId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

/// The metadata servers. Empty until a second one joins.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roster {
    /// The last assigned id. Ids are not reused.
    pub last: MemberId,
    /// The servers.
    pub servers: BTreeMap<MemberId, Member>,
}

/// A metadata server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The uuid of its directory.
    pub store: String,
    /// Where others reach it.
    pub address: SocketAddr,
    /// An operator has removed it, and it may still have a vote.
    pub leaving: bool,
}

impl Roster {
    /// Whether there has been only one server so far.
    pub fn is_empty(&self) -> bool {
        self.servers.is_empty()
    }

    /// Whether a server has this address.
    pub fn is_at(&self, address: std::net::IpAddr) -> bool {
        self.servers
            .values()
            .any(|member| member.address.ip().to_canonical() == address.to_canonical())
    }

    /// The server with this directory.
    pub fn id_of(&self, store: &str) -> Option<MemberId> {
        self.servers.iter().find(|(_, member)| member.store == store).map(|(id, _)| *id)
    }

    /// Whether a server was a member, and will never be one again.
    pub fn has_removed(&self, id: MemberId) -> bool {
        (MemberId::FIRST..=self.last).contains(&id) && !self.servers.contains_key(&id)
    }
}

/// Values by key, as people write them.
pub type Settings = BTreeMap<String, String>;
