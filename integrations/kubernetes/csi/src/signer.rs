//! Answers the [requests of nodes](crate::membership) to join, and removes the hosts of nodes that
//! were deleted.
//!
//! Several signers may run. The one whose approval of a request succeeds answers it.

mod own_host;

pub use own_host::connect;

use crate::membership::{SIGNER, encode};
use crate::metrics::Metrics;
use crate::names;
use crate::status::internal;
use crate::storage_nodes::StorageNodes;
use crate::watchers::watch_config;
use anyhow::Context;
use futures_util::StreamExt;
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{
    CertificateSigningRequest, CertificateSigningRequestSpec,
};
use k8s_openapi::api::core::v1::Node;
use kube::api::{ListParams, Patch, PatchParams};
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, Client, ResourceExt};
use serde_json::json;
use spline_admin::MdsClient;
use spline_admin::hosts::Host;
use spline_admin::states::HostState;
use spline_trust::{PublicKey, Role};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

/// What the API server notes of a pod's token.
const NODE_NAME: &str = "authentication.kubernetes.io/node-name";
/// Longest time for one request, or one sweep.
const STEP_LIMIT: Duration = Duration::from_secs(60);
const REQUESTS_MAX: usize = 8;
/// A host is removed when two sweeps have found it without a node, and silent for this long.
const SWEEP_EVERY: Duration = Duration::from_secs(30);

/// Who may join, and as what.
#[derive(Clone, Debug)]
pub struct JoinRules {
    /// The user of data pods, such as `system:serviceaccount:spline:spline-data`.
    pub data_user: String,
    /// What the names of their hosts begin with.
    pub host_prefix: String,
    /// The user of storage pods, and the file with the [`StorageNodes`].
    pub storage: Option<(String, PathBuf)>,
}

impl JoinRules {
    /// The name and the roles of the host that has made a request.
    fn host(&self, request: &CertificateSigningRequestSpec) -> Result<(String, Vec<Role>), String> {
        let user = request.username.as_deref().unwrap_or_default();
        let node = node_of(request);
        match (node, &self.storage) {
            (Some(node), _) if user == self.data_user => {
                Ok((names::host(&self.host_prefix, node), vec![Role::Gateway]))
            }
            (Some(node), Some((storage_user, file))) if user == storage_user => {
                let nodes = StorageNodes::read(file).map_err(|error| format!("{error:#}"))?;
                let role = nodes.role(node).ok_or_else(|| {
                    format!("the node is not among storage.nodes, or not yet: node={node}")
                })?;
                let roles = if role == Role::Mds { Role::ALL.into() } else { vec![role] };
                Ok((names::host("", node), roles))
            }
            _ => Err(format!(
                "only Spline's own pods may join, each for its node, which Kubernetes tells from \
                 1.30 on: user={user} node={node:?}"
            )),
        }
    }

    /// The nodes whose storage pods wait for an answer.
    pub(crate) async fn asking_storage_nodes(
        &self,
        client: &Client,
    ) -> kube::Result<BTreeSet<String>> {
        let ours = ListParams::default().fields(&format!("spec.signerName={SIGNER}"));
        let requests = Api::<CertificateSigningRequest>::all(client.clone()).list(&ours).await?;
        let user = self.storage.as_ref().map(|(user, _)| user);
        let open = requests.iter().filter(|it| is_new(it) && it.spec.username.as_ref() == user);
        Ok(open.filter_map(|request| node_of(&request.spec).cloned()).collect())
    }

    /// Whether a host looks like that of a deleted node. One that still reports may belong to
    /// another Kubernetes cluster with the same prefix.
    fn is_orphan(&self, host: &Host, of_nodes: &BTreeSet<String>) -> bool {
        // The signer of a tenant sees only that tenant's hosts.
        let is_of_nodes =
            |role: &str| role == Role::Gateway.as_str() || role.starts_with("tenant:");
        host.name.starts_with(&self.host_prefix)
            && matches!(host.roles.as_slice(), [role] if is_of_nodes(role))
            && host.state != HostState::Removed
            && !of_nodes.contains(&host.name)
            && host.heard_ms.is_none_or(|ms| Duration::from_millis(ms) > SWEEP_EVERY)
    }
}

/// One signer.
pub struct Signer {
    /// Kubernetes.
    pub client: Client,
    /// It may add and remove the hosts that `rules` allow.
    pub mds: MdsClient,
    /// Who may join.
    pub rules: JoinRules,
    /// Its metrics.
    pub metrics: Metrics,
}

impl Signer {
    /// Runs for ever.
    pub async fn run(&self) {
        let ours = watch_config().fields(&format!("spec.signerName={SIGNER}"));
        let requests = watcher(self.requests(), ours).default_backoff().applied_objects();
        let answers = requests.for_each_concurrent(REQUESTS_MAX, |request| async move {
            match request {
                Ok(request) if is_new(&request) => self.step("SignHost", self.sign(&request)).await,
                Ok(_) => {}
                Err(error) => tracing::warn!(%error, "can not watch Kubernetes, trying again"),
            }
        });

        let sweeps = async {
            let mut orphans = BTreeSet::new();
            loop {
                tokio::time::sleep(SWEEP_EVERY).await;
                self.step("RemoveHosts", self.sweep(&mut orphans)).await;
            }
        };
        tokio::join!(answers, sweeps);
    }

    /// A failure is logged and counted. The node, or the next sweep, tries again.
    async fn step(&self, operation: &'static str, work: impl Future<Output = anyhow::Result<()>>) {
        let work = async { tokio::time::timeout(STEP_LIMIT, work).await? };
        let _ = self.metrics.call(operation, async { work.await.map_err(internal) }).await;
    }

    fn requests(&self) -> Api<CertificateSigningRequest> {
        Api::all(self.client.clone())
    }

    async fn sign(&self, request: &CertificateSigningRequest) -> anyhow::Result<()> {
        let key = PublicKey::of_signing_request(&request.spec.request.0);
        let allowed = self
            .rules
            .host(&request.spec)
            .and_then(|host| Ok((host, key.map_err(|error| error.to_string())?)));
        let (verdict, message) = match &allowed {
            Ok(((name, _), _)) => ("Approved", format!("joins as host {name}")),
            Err(why) => ("Denied", why.clone()),
        };

        let (api, name, options) = (self.requests(), request.name_any(), PatchParams::default());
        let condition =
            json!({ "type": verdict, "status": "True", "reason": "Spline", "message": message });
        let decision = Patch::Merge(json!({
            "metadata": { "resourceVersion": request.resource_version() },
            "status": { "conditions": [condition] },
        }));
        match api.patch_approval(&name, &options, &decision).await {
            Err(kube::Error::Api(refusal)) if refusal.is_conflict() => return Ok(()),
            decided => decided?,
        };
        let ((host, roles), key) = allowed.map_err(anyhow::Error::msg)?;

        let roles = roles.iter().map(ToString::to_string).collect();
        let invited = self.mds.add_hosts(vec![host.clone()], roles, false).await?;
        let invited = invited.first().context("the cluster has made no join token")?;
        let (servers, token) = (invited.servers.join(","), invited.token.parse()?);
        let certified = spline_admin::join::certify(&servers, &token, &key).await?;

        let answer = json!({ "status": { "certificate": ByteString(encode(&certified).into()) } });
        api.patch_status(&name, &options, &Patch::Merge(answer)).await?;
        tracing::info!(host, request = name, "host has joined");
        Ok(())
    }

    /// `orphans` are those of the sweep before.
    async fn sweep(&self, orphans: &mut BTreeSet<String>) -> anyhow::Result<()> {
        let before = std::mem::take(orphans);
        // Hosts first: a node that joins in between must not look deleted.
        let hosts = self.mds.hosts().await?.hosts;
        let nodes = Api::<Node>::all(self.client.clone());
        let nodes = nodes.list_metadata(&ListParams::default()).await?;

        let host_of = |node: String| names::host(&self.rules.host_prefix, &node);
        let of_nodes = nodes.iter().map(|node| host_of(node.name_any())).collect();
        let found = hosts.into_iter().filter(|host| self.rules.is_orphan(host, &of_nodes));
        *orphans = found.map(|host| host.name).collect();

        for host in orphans.intersection(&before) {
            self.mds.remove_host(host.clone(), false).await?;
            tracing::info!(host, "host is removed, because its node was deleted");
        }
        Ok(())
    }
}

fn node_of(request: &CertificateSigningRequestSpec) -> Option<&String> {
    request.extra.as_ref()?.get(NODE_NAME)?.first()
}

fn is_new(request: &CertificateSigningRequest) -> bool {
    request
        .status
        .as_ref()
        .is_none_or(|status| status.conditions.as_ref().is_none_or(Vec::is_empty))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_joins_only_for_its_own_node_and_with_its_own_roles() {
        let nodes = tempfile::NamedTempFile::new().expect("temporary file");
        std::fs::write(&nodes, "n0 mds\nn1 chunkserver\n").expect("writes");
        let rules = JoinRules {
            data_user: "data".into(),
            host_prefix: "k8s-".into(),
            storage: Some(("storage".into(), nodes.path().into())),
        };
        let host = |user: &str, node: Option<&str>| {
            let extra = node.map(|node| [(NODE_NAME.into(), vec![node.into()])].into());
            let username = Some(user.into());
            rules
                .host(&CertificateSigningRequestSpec { username, extra, ..Default::default() })
                .ok()
        };

        assert_eq!(host("data", Some("n1")), Some(("k8s-n1".into(), vec![Role::Gateway])));
        assert_eq!(host("storage", Some("n1")), Some(("n1".into(), vec![Role::Chunkserver])));
        for (user, node) in [("data", None), ("storage", Some("n2")), ("other", Some("n1"))] {
            assert_eq!(host(user, node), None, "{user} {node:?}");
        }
    }
}
