//! Who has made a call, for the audit log and for checks of ownership.
//!
//! The [`guard`](crate::guard) puts it into the extensions of each request that it lets pass.

use spline_trust::Host;
use std::fmt;
use std::net::IpAddr;

/// The origin of a call.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Origin {
    /// The user, as this host's kernel or a certified host names it.
    pub user: Option<String>,
    /// The host in the caller's certificate. For a caller on this host that shows none: this host,
    /// if it has joined.
    pub host: Option<Host>,
    /// Where the call comes from; `None` for a caller that this host's kernel has named.
    pub address: Option<IpAddr>,
}

impl Origin {
    /// Whether it is another host, with the role `mount` or `tenant`.
    pub fn is_confined(&self) -> bool {
        self.address.is_some() && self.host.as_ref().is_some_and(|it| it.prefix().is_some())
    }

    /// The origin of a request.
    pub fn of<T>(request: &tonic::Request<T>) -> Self {
        request.extensions().get().cloned().unwrap_or_default()
    }

    /// Whether the call has come by TLS or from this host, so that its answer may hold a secret.
    pub const fn is_known(&self) -> bool {
        self.host.is_some() || (self.address.is_none() && self.user.is_some())
    }
}

/// `alice@host2`, `host2`, `10.0.0.2`, or `alice@localhost` on a host that has not joined.
impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(user) = &self.user {
            write!(f, "{user}@")?;
        }
        match (&self.host, self.address) {
            (Some(host), _) => write!(f, "{}", host.name),
            (None, Some(address)) => write!(f, "{address}"),
            (None, None) => f.write_str("localhost"),
        }
    }
}
