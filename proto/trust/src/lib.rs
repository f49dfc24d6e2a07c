//! Trust between hosts: certificates, the policy of a cluster, and connections whose other end is
//! known.
//!
//! Called by `wire` and `rpc` for each connection, by the metadata server to issue certificates,
//! and by `spline join`. Never by nebd.
//!
//! Knows: TLS, X.509, the files of a host's keys, and how the kernel names the owner of a socket.
//! Must never know: what is said on a connection, or which role may make which call.
//!
//! An [`Authority`] certifies a [`Host`], which keeps its [`Credentials`] in a [`HostDir`]. A
//! process's [`Trust`] combines them with the cluster's [`Policy`]. [`Trust::connect`] and
//! [`Acceptor::accept`] make a [`Stream`], whose other end is a [`Peer`].

#![forbid(unsafe_code)]

mod acceptor;
mod address_range;
mod api_token;
mod authority;
mod certificate;
mod connection_rules;
mod connector;
mod credentials;
mod encoding;
mod error;
mod expected_server;
mod host_dir;
mod host_identity;
mod join_token;
mod peer;
mod policy;
mod private_files;
mod rate_limit;
mod recent_set;
mod refusal;
mod second_connection;
mod site;
pub mod socket_owner;
mod socket_table;
mod stream;
mod stream_canceller;
mod tenant;
#[cfg(test)]
mod tests;
mod tls;
mod trust;
mod volume_prefix;

pub use acceptor::{ACCEPT_PAUSE, Acceptor, ConnectionLimits};
pub use address_range::Network;
pub use api_token::{ApiToken, TokenHash, TokenRole};
pub use authority::Authority;
pub use certificate::{Certificate, Fingerprint};
pub use connector::connect_to_join;
pub use credentials::{Credentials, HostKey, PublicKey};
pub use error::TrustError;
pub use expected_server::ExpectedServer;
pub use host_dir::{DEFAULT_DIR, HostDir, HostLock};
pub use host_identity::{Generation, Host, HostName, Role};
pub use join_token::{Secret, SecretHash, Token};
pub use peer::{Peer, PeerKind};
pub use policy::{POLICY_FILE, Plain, Policy};
pub use rate_limit::RateLimit;
pub use refusal::Refusal;
pub use site::{SiteIo, SitePeer, SitePin, SiteStream};
pub use stream::{Ends, Pipe, ReadHalf, Stream, WriteHalf};
pub use tenant::{Tenant, TenantTerms};
pub use trust::{OldKey, Settings, Trust, current, install};
pub use volume_prefix::VolumePrefix;

/// The first byte of TLS. Neither HTTP/2 nor our frames start with it.
pub const TLS_HANDSHAKE: u8 = 0x16;
