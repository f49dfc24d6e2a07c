//! What a caller demands of the certificate of the server that it connects to. Pure.

use crate::{Host, HostName, Policy, Refusal, Role};
use std::fmt;

/// The server that a caller means.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ExpectedServer {
    /// A server on any host that has this role.
    Role(Role),
    /// A server on this host, whatever roles the host has.
    Host(HostName),
}

impl ExpectedServer {
    /// Checks the host that the server's certificate names.
    pub(crate) fn ensure_is(&self, host: &Host, policy: Option<&Policy>) -> Result<(), Refusal> {
        match self {
            Self::Role(role) if !host.may_act_as(*role, policy) => Err(Refusal::WrongRole),
            Self::Host(name) if host.name != *name => Err(Refusal::WrongHost),
            Self::Role(_) | Self::Host(_) => Ok(()),
        }
    }

    /// The server name of the handshake.
    pub(crate) fn dns_name(&self) -> String {
        match self {
            Self::Role(role) => role.dns_name(),
            Self::Host(name) => name.dns_name(),
        }
    }
}

impl From<Role> for ExpectedServer {
    fn from(role: Role) -> Self {
        Self::Role(role)
    }
}

impl fmt::Display for ExpectedServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Role(role) => role.fmt(f),
            Self::Host(name) => write!(f, "host {name}"),
        }
    }
}
