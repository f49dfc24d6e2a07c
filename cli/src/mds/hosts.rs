//! Calls about hosts, the authority, and who may speak plain text.

use super::MdsClient;
use crate::mds::error::{Error, Result};
use serde::Serialize;
use spline_rpc::mds::hosts_client::HostsClient;
use spline_rpc::{hosts, mds as pb};
use std::sync::Arc;

/// What lets a host join.
#[derive(Clone)]
pub(crate) struct JoinToken {
    /// The host's name.
    pub(crate) host: String,
    /// A secret that works once.
    pub(crate) token: String,
    /// The metadata servers that take it.
    pub(crate) servers: Vec<String>,
    /// What the host may do.
    pub(crate) roles: Vec<String>,
    /// When the token ends, milliseconds since 1970.
    pub(crate) expires_unix_ms: Option<u64>,
    /// Where the host was seen, if it runs servers already.
    pub(crate) addresses: Vec<String>,
}

/// What `host ls` shows.
#[derive(Debug, Serialize)]
pub(crate) struct Hosts {
    pub(crate) hosts: Vec<Host>,
    pub(crate) plain: Plain,
    /// Who keeps the cluster from being closed.
    pub(crate) speak_plain: Vec<String>,
}

#[derive(Debug, Serialize)]
pub(crate) struct Host {
    pub(crate) name: String,
    pub(crate) roles: Vec<String>,
    /// `invited`, `joined` or `removed`.
    pub(crate) state: String,
    pub(crate) generation: u64,
    pub(crate) lowest_generation: u64,
    pub(crate) renewed_unix_ms: Option<u64>,
    pub(crate) renewing: bool,
    pub(crate) token_expires_unix_ms: Option<u64>,
    pub(crate) addresses: Vec<String>,
    pub(crate) chunkservers: Vec<u32>,
    pub(crate) processes: Vec<String>,
    pub(crate) heard_ms: Option<u64>,
}

/// Who may speak plain text.
#[derive(Debug, Serialize)]
pub(crate) struct Plain {
    pub(crate) closed: bool,
    pub(crate) networks: Vec<String>,
    pub(crate) until_unix_ms: Option<u64>,
}

/// A change of the policy.
#[derive(Serialize)]
pub(crate) struct Changed<T> {
    #[serde(flatten)]
    pub(crate) now: T,
    /// Servers that may still follow the policy before it.
    pub(crate) unconfirmed: Vec<String>,
}

/// A host that was removed.
#[derive(Serialize)]
pub(crate) struct Removal {
    pub(crate) removed: String,
    /// Those that are cut off.
    pub(crate) chunkservers: Vec<u32>,
}

/// What `authority show` shows.
#[derive(Debug, Serialize)]
pub(crate) struct Authority {
    pub(crate) fingerprint: String,
    pub(crate) created_unix_ms: Option<u64>,
    pub(crate) trusted: Vec<String>,
    /// Of a replacement: `trusting`, `renewing` or `dropping`.
    pub(crate) phase: Option<String>,
    pub(crate) waits_for: Vec<String>,
    pub(crate) has_key: bool,
    /// Metadata servers without the key.
    pub(crate) key_missing: Vec<String>,
}

impl MdsClient {
    /// Keeps the cluster's policy up to date in this process. It tells which chunkservers are
    /// revoked, or have no certificate yet.
    pub(crate) async fn follow_policy(&self) -> Result<()> {
        let process =
            hosts::Process { name: hosts::COMMAND, listen: None, cluster: Box::new(|| None) };
        hosts::follow_once(&self.leader, &process).await.map_err(Error::TrustPolicy)?;
        tokio::spawn(hosts::follow(Arc::clone(&self.leader), process));
        Ok(())
    }

    /// Makes a token for each host; with `all` also for those that run a server and have not
    /// joined.
    pub(crate) async fn add_hosts(
        &self,
        names: Vec<String>,
        roles: Vec<String>,
        all: bool,
    ) -> Result<Vec<JoinToken>> {
        let request = pb::AddHostsRequest { names, roles, all };
        let reply = self
            .ensure(request, |to, request| async { HostsClient::new(to).add(request).await })
            .await?;

        let token = |pb: pb::HostToken| JoinToken {
            servers: reply.mds.clone(),
            host: pb.host,
            token: pb.token,
            roles: pb.roles,
            expires_unix_ms: moment(pb.expires),
            addresses: pb.addresses,
        };
        Ok(reply.tokens.into_iter().map(token).collect())
    }

    pub(crate) async fn hosts(&self) -> Result<Hosts> {
        let reply = self
            .look(pb::ListHostsRequest {}, |to, request| async {
                HostsClient::new(to).list(request).await
            })
            .await?;
        Ok(Hosts {
            hosts: reply.hosts.into_iter().map(host).collect(),
            plain: plain(reply.plain.unwrap_or_default()),
            speak_plain: reply.speak_plain,
        })
    }

    pub(crate) async fn remove_host(&self, name: String, force: bool) -> Result<Changed<Removal>> {
        let request = pb::RemoveHostRequest { name: name.clone(), force };
        let pb::RemoveHostReply { chunkservers, unconfirmed } = self
            .change(request, |to, request| async { HostsClient::new(to).remove(request).await })
            .await?;
        Ok(Changed { now: Removal { removed: name, chunkservers }, unconfirmed })
    }

    /// No names mean all. Returns the hosts that will renew their keys.
    pub(crate) async fn order_renewal(&self, names: Vec<String>) -> Result<Vec<String>> {
        let request = pb::OrderRenewalRequest { names };
        Ok(self
            .ensure(request, |to, request| async {
                HostsClient::new(to).order_renewal(request).await
            })
            .await?
            .names)
    }

    pub(crate) async fn move_disks(&self, host: String, chunkservers: Vec<u32>) -> Result<()> {
        let request = pb::MoveDisksRequest { chunkservers, host };
        self.ensure(request, |to, request| async { HostsClient::new(to).move_disks(request).await })
            .await
            .map(drop)
    }

    pub(crate) async fn close_cluster(&self, force: bool) -> Result<Changed<Plain>> {
        let request = pb::CloseClusterRequest { force };
        self.ensure(request, |to, request| async { HostsClient::new(to).close(request).await })
            .await
            .map(changed)
    }

    pub(crate) async fn open_cluster(
        &self,
        networks: Vec<String>,
        seconds: Option<u32>,
    ) -> Result<Changed<Plain>> {
        let request = pb::OpenClusterRequest { networks, seconds: seconds.map_or(0, u64::from) };
        self.ensure(request, |to, request| async { HostsClient::new(to).open(request).await })
            .await
            .map(changed)
    }

    pub(crate) async fn authority(&self) -> Result<Authority> {
        let request = pb::ShowAuthorityRequest {};
        self.look(request, |to, request| async {
            HostsClient::new(to).show_authority(request).await
        })
        .await
        .map(authority)
    }

    pub(crate) async fn replace_authority(&self) -> Result<Authority> {
        let request = pb::ReplaceAuthorityRequest {};
        self.ensure(request, |to, request| async {
            HostsClient::new(to).replace_authority(request).await
        })
        .await
        .map(authority)
    }
}

/// Seconds since 1970, where 0 means none, as milliseconds.
fn moment(seconds: u64) -> Option<u64> {
    (seconds > 0).then(|| seconds.saturating_mul(1000))
}

fn host(pb: pb::HostInfo) -> Host {
    Host {
        name: pb.name,
        roles: pb.roles,
        state: pb.state,
        generation: pb.generation,
        lowest_generation: pb.lowest_generation,
        renewed_unix_ms: moment(pb.renewed),
        renewing: pb.renewing,
        token_expires_unix_ms: moment(pb.token_expires),
        addresses: pb.addresses,
        chunkservers: pb.chunkservers,
        processes: pb.processes,
        heard_ms: pb.silent_seconds.map(|seconds| seconds.saturating_mul(1000)),
    }
}

fn plain(pb: pb::PlainNetworks) -> Plain {
    Plain { closed: pb.networks.is_empty(), networks: pb.networks, until_unix_ms: moment(pb.until) }
}

fn changed(mut pb: pb::PlainNetworks) -> Changed<Plain> {
    Changed { unconfirmed: std::mem::take(&mut pb.unconfirmed), now: plain(pb) }
}

fn authority(pb: pb::AuthorityInfo) -> Authority {
    Authority {
        fingerprint: pb.fingerprint,
        created_unix_ms: moment(pb.created),
        trusted: pb.trusted,
        phase: Some(pb.phase).filter(|phase| !phase.is_empty()),
        waits_for: pb.waits_for,
        has_key: pb.has_key,
        key_missing: pb.key_missing,
    }
}
