//! Who is at the other end of a connection.

use crate::socket_owner::is_privileged;
use crate::{Host, Refusal, Role};
use spline_types::TenantId;
use std::fmt;
use std::net::SocketAddr;

/// The other end of a connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Peer {
    /// Its address.
    pub address: SocketAddr,
    /// What is known of it.
    pub kind: PeerKind,
}

/// How a peer is known.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PeerKind {
    /// A process on this host, with the id of its user.
    Local(u32),
    /// A host that has proved to have the key of a certificate.
    Certified(Host),
    /// Another host, in plain text, which the policy allows.
    Plain,
    /// A caller without any right. It may join, or be told why it is refused. Its connection ends
    /// within seconds.
    Nobody,
}

impl Peer {
    /// The host in its certificate.
    pub fn host(&self) -> Option<&Host> {
        if let PeerKind::Certified(host) = &self.kind { Some(host) } else { None }
    }

    /// The tenant in its certificate.
    pub fn tenant(&self) -> Option<TenantId> {
        Some(self.host()?.tenant()?.id)
    }

    /// Whether it has the role. Root, this process's user and those who may speak plain text have
    /// all roles.
    pub fn may_act_as(&self, role: Role) -> bool {
        match &self.kind {
            PeerKind::Local(uid) => is_privileged(*uid),
            PeerKind::Certified(host) => host.has(role),
            PeerKind::Plain => true,
            PeerKind::Nobody => false,
        }
    }

    /// Whether it certainly belongs to the cluster: it has a certificate, or is root or this
    /// process's user.
    pub fn is_proven(&self) -> bool {
        match &self.kind {
            PeerKind::Local(uid) => is_privileged(*uid),
            PeerKind::Certified(_) => true,
            PeerKind::Plain | PeerKind::Nobody => false,
        }
    }

    /// What to tell a peer that may not act as `role`.
    pub fn why_not(&self, role: Role) -> String {
        let remedy = match &self.kind {
            PeerKind::Local(_) => "run it as root, or as the server's user".to_owned(),
            PeerKind::Certified(_) => {
                "its certificate lacks that role, see `spline host ls`".to_owned()
            }
            PeerKind::Plain | PeerKind::Nobody => Refusal::Plain.to_string(),
        };
        format!("{self} may not act as {role}: {remedy}")
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.kind {
            PeerKind::Local(uid) => write!(f, "local user {uid}"),
            PeerKind::Certified(host) => write!(f, "host {}", host.name),
            PeerKind::Plain | PeerKind::Nobody => write!(f, "host at {}", self.address.ip()),
        }
    }
}
