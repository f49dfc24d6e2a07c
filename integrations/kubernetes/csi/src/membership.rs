//! How a node joins the cluster: by a CertificateSigningRequest, which the [signer](crate::signer)
//! answers.
//!
//! The API server writes the pod's service account and node into the request, so no token passes.
//! The key never leaves the node, and the answer is public: a line `mds ADDRESS,…`, the host's
//! certificate, and the authorities.

use anyhow::{Context, bail};
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::core::v1::Node;
use kube::api::PostParams;
use kube::{Api, Client, ResourceExt};
use serde_json::json;
use spline_admin::join::Certified;
use spline_trust::{Certificate, Credentials, Host, HostDir, Role};
use std::time::{Duration, Instant};

/// The name of the signer in requests.
pub(crate) const SIGNER: &str = "csi.spline.io/host";
/// How long a request is waited for. Unanswered ones stay in Kubernetes for a day.
const ANSWER_LIMIT: Duration = Duration::from_secs(300);
/// The same once a signer has begun with it. That one may have been killed.
const SIGNING_LIMIT: Duration = Duration::from_secs(20);
const ANSWER_POLL: Duration = Duration::from_millis(500);
/// Longest time for an attempt, of which a call to Kubernetes may hang.
const ATTEMPT_LIMIT: Duration = Duration::from_secs(360);
const RETRY_EVERY: Duration = Duration::from_secs(5);
/// Time between two checks that the node is still the one that has joined.
const CHECK_EVERY: Duration = Duration::from_secs(30);
/// In the trust directory: the uid of the Node that has joined.
const NODE_FILE: &str = "node-uid";
const BEGIN: &str = "-----BEGIN ";

/// The place of one pod's node in the cluster.
#[derive(Clone)]
pub struct Membership {
    /// Kubernetes.
    pub client: Client,
    /// The node's name.
    pub node: String,
    /// Where its key lies.
    pub dir: HostDir,
    /// The role that the pod needs.
    pub role: Role,
}

impl Membership {
    /// Returns once the node has joined. A node that has joined before does not need Kubernetes.
    pub(crate) async fn wait(&self) {
        while !self.has_joined() {
            if let Err(error) = self.attempt().await {
                tracing::warn!(error = format!("{error:#}"), "could not join, trying again");
                tokio::time::sleep(RETRY_EVERY).await;
            }
        }
    }

    /// Joins again if the Node was deleted and has come back, because its host was removed then.
    pub(crate) async fn keep(&self) {
        loop {
            let check = async {
                let joined = std::fs::read_to_string(self.dir.path().join(NODE_FILE)).ok();
                let now = tokio::time::timeout(CHECK_EVERY, self.node_uid()).await??;
                if joined != Some(now) { self.attempt().await } else { Ok(()) }
            };
            if let Err(error) = check.await {
                tracing::warn!(error = format!("{error:#}"), "could not check this node's host");
            }
            tokio::time::sleep(CHECK_EVERY).await;
        }
    }

    pub(crate) fn has_joined(&self) -> bool {
        let has_role = |host: &Host| match self.role {
            Role::Gateway => host.runs_gateway(),
            role => host.has(role),
        };
        self.dir.load().is_ok_and(|own| own.is_some_and(|own| has_role(own.host())))
    }

    async fn node_uid(&self) -> anyhow::Result<String> {
        let node = Api::<Node>::all(self.client.clone()).get_metadata(&self.node).await?;
        node.uid().context("the node has no uid")
    }

    async fn attempt(&self) -> anyhow::Result<()> {
        tokio::time::timeout(ATTEMPT_LIMIT, self.join()).await?
    }

    async fn join(&self) -> anyhow::Result<()> {
        let _lock = self.dir.try_lock()?.context("another process renews the key")?;
        let (key, uid) = (self.dir.next_key()?, self.node_uid().await?);
        let request = serde_json::from_value(json!({
            "metadata": { "generateName": "spline-" },
            "spec": {
                "request": ByteString(key.signing_request()?.into()),
                "signerName": SIGNER,
                "usages": ["digital signature", "client auth", "server auth"],
            },
        }))?;

        let api = Api::<CertificateSigningRequest>::all(self.client.clone());
        let name = api.create(&PostParams::default(), &request).await?.name_any();
        tracing::info!(request = name, "waiting for the signer to let this node join");
        let (servers, certificate, authorities) = decode(&answer(&api, &name).await?)?;
        let credentials = Credentials::new(key, certificate, authorities)?;

        self.dir.set_servers(&servers)?;
        self.dir.store(&credentials)?;
        std::fs::write(self.dir.path().join(NODE_FILE), uid)?;
        tracing::info!(host = %credentials.host().name, "joined");
        Ok(())
    }
}

async fn answer(api: &Api<CertificateSigningRequest>, name: &str) -> anyhow::Result<String> {
    let mut deadline = Instant::now() + ANSWER_LIMIT;
    while Instant::now() < deadline {
        let status = api.get(name).await?.status.unwrap_or_default();
        if let Some(ByteString(answer)) = status.certificate {
            return Ok(String::from_utf8(answer)?);
        }

        for condition in status.conditions.unwrap_or_default() {
            if condition.type_ != "Approved" {
                bail!("the signer has refused: {}", condition.message.unwrap_or_default());
            }
            deadline = deadline.min(Instant::now() + SIGNING_LIMIT);
        }
        tokio::time::sleep(ANSWER_POLL).await;
    }
    bail!("the signer does not answer, see its log: request={name}")
}

/// Kubernetes allows text before the certificates.
pub(crate) fn encode(certified: &Certified) -> String {
    let all = std::iter::once(&certified.certificate).chain(&certified.authorities);
    format!("mds {}\n{}", certified.servers.join(","), String::from_iter(all.map(Certificate::pem)))
}

fn decode(answer: &str) -> anyhow::Result<(Vec<String>, Certificate, Vec<Certificate>)> {
    let mut parts = answer.split(BEGIN);
    let servers = parts.next().and_then(|line| line.trim().strip_prefix("mds "));
    let servers = servers.context("the signer's answer is of a later release, upgrade this pod")?;

    let mut certificates = parts.map(|rest| format!("{BEGIN}{rest}").parse::<Certificate>());
    let own = certificates.next().context("the signer's answer has no certificate")??;
    Ok((servers.split(',').map(Into::into).collect(), own, certificates.collect::<Result<_, _>>()?))
}
