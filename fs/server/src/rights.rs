//! What the peer of a connection may ask of a file system.

use crate::memory_shares::MemoryShare;
use futures_util::future::BoxFuture;
use spline_trust::{Peer, Role, VolumePrefix};

/// The rights of one connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rights {
    /// Everything. Its host reaches the chunkservers anyway.
    Gateway,
    /// The requests of operators.
    Mds,
    /// It mounts the file systems of a prefix or of its tenant, and all its data passes the server.
    Mount(VolumePrefix),
}

impl Rights {
    /// `None` if the peer may not connect.
    pub(crate) fn of(peer: &Peer) -> Option<Self> {
        match peer.host().and_then(|host| host.prefix()) {
            Some(prefix) => Some(Self::Mount(prefix)),
            None if peer.may_act_as(Role::Gateway) => Some(Self::Gateway),
            None => peer.may_act_as(Role::Mds).then_some(Self::Mds),
        }
    }

    /// Whether it may use the file system or snapshot of this name.
    pub(crate) fn covers(self, name: &str) -> bool {
        if let Self::Mount(prefix) = self { name.starts_with(prefix.as_str()) } else { true }
    }

    pub(crate) fn is_confined(self) -> bool {
        matches!(self, Self::Mount(_))
    }
}

/// The terms on which a connection is passed to a file system.
pub struct Admission {
    /// What it may ask.
    pub rights: Rights,
    /// Ends when those rights cover the file system no more, as after a rename.
    pub revoked: BoxFuture<'static, ()>,
    /// Set for a confined host.
    pub share: Option<MemoryShare>,
}

impl From<Rights> for Admission {
    fn from(rights: Rights) -> Self {
        Self { rights, revoked: Box::pin(std::future::pending()), share: None }
    }
}
