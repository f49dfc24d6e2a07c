//! The gRPC server of `mds.proto`. Each of its services converts messages to typed calls, and their
//! results to messages.
//!
//! Called by tonic. One module for each service: `volumes`, `sessions`, `cluster`. This file has
//! what they share: the router, and the counting and timing of requests. The generated types stop
//! here. [`crate::state::refusal`] turns a refusal into a gRPC status. Must never know: how
//! anything is decided.

mod activity;
mod audit;
pub(crate) mod authority_keys;
mod backups;
mod cluster;
mod cuts_and_readers;
mod disks;
mod file_systems;
mod gateways;
mod hosts;
mod keys;
pub(crate) mod listener;
mod members;
mod mirror_work;
mod mirrors;
mod moves;
mod nvme;
mod pools;
mod recovery;
pub(crate) mod restore_server;
mod salvage;
mod scope;
mod sessions;
mod sites;
mod snapshots;
mod tasks;
mod tenants;
mod tokens;
mod trash;
mod volumes;
mod workers;

use crate::node::members::Members;
use crate::ops::hosts::Hosts;
use crate::ops::leadership::{Leadership, Leaderships};
use crate::ops::volume::AskedAttributes;
use crate::state::refusal::{Refusal, RefusalKind};
use spline_rpc::cluster_id::{ClusterId, ClusterService, Refused};
use spline_rpc::guard::{Guard, Guarded};
use spline_rpc::{mds as pb, metadata_leader, token};
use spline_trust::RateLimit;
use spline_types::VolumeName;
use std::str::FromStr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tonic::metadata::MetadataMap;
use tonic::service::Routes;
use tonic::{Extensions, Response, Status};

/// Most bytes of one request: a heartbeat names the usage of every volume in every copyset that its
/// sender leads.
const REQUEST_BYTES_MAX: usize = 64 << 20;

/// Most changes of labels, or selectors, in one request: enough to replace all labels.
const LABEL_LIST_MAX: usize = 64;

/// The keys under which refusals name the other end of a move.
const MOVE_ENDS: [&str; 4] = ["moved_to", "source", "destination", "old_copy_of"];

/// Serves all services.
#[derive(Clone)]
pub(crate) struct Service {
    leaderships: Arc<Leaderships>,
    members: Arc<Members>,
    hosts: Arc<Hosts>,
    activity: activity::ActivityStore,
    viewer_links: Arc<Mutex<RateLimit>>,
}

impl Service {
    /// Serves within the leaderships of this server.
    pub(crate) fn new(
        leaderships: Arc<Leaderships>,
        members: Arc<Members>,
        hosts: Arc<Hosts>,
    ) -> Self {
        let viewer_links =
            Arc::new(Mutex::new(RateLimit::per_second(tokens::VIEWER_LINKS_PER_SECOND)));
        Self { leaderships, members, hosts, activity: Default::default(), viewer_links }
    }

    /// The leadership in which a request is served. If this server does not lead, the answer tells
    /// the caller of the others.
    async fn leadership(&self) -> Result<Arc<Leadership>, Status> {
        self.leaderships.current().await.map_err(|refusal| match refusal.kind {
            RefusalKind::Unavailable => metadata_leader::not_leader(
                self.members.why_not_leading(),
                &self.members.addresses(),
            ),
            _ => refusal.into(),
        })
    }

    /// The services as a tonic router. `id` is the id of the cluster.
    pub(crate) fn router(self, id: &ClusterId, callers: Guard) -> Routes {
        let foreign_callers = self.leaderships.metrics.foreign_callers.clone();
        let leaderships = Arc::clone(&self.leaderships);
        let refused: Refused = Arc::new(move |other| {
            foreign_callers.inc();
            if let Some(leadership) = leaderships.last() {
                leadership.context.topology().foreign_caller_came(Instant::now());
            }
            tracing::warn!(
                cluster = %other.answered,
                expected = %other.expected,
                "gateways or chunkservers of another cluster call this metadata server and are \
                 refused; is data_dir mounted, and do they have the right address?"
            );
        });
        let service = self.clone();
        let callers = callers.with_tokens(Arc::new(move |it| Box::pin(service.clone().grant(it))));
        let layers = Layers { id, refused, callers, leaderships: Arc::clone(&self.leaderships) };

        let audit = pb::audit_server::AuditServer::new(self.clone());
        let members = pb::members_server::MembersServer::new(self.clone());
        let recovery = pb::recovery_server::RecoveryServer::new(self.clone())
            .max_decoding_message_size(recovery::MESSAGE_BYTES_MAX);
        let activity = pb::activity_server::ActivityServer::new(self.clone())
            .max_decoding_message_size(activity::REPORT_BYTES_MAX);
        let hosts = pb::hosts_server::HostsServer::new(self.clone());
        let volumes = pb::volumes_server::VolumesServer::new(self.clone());
        let moves = pb::moves_server::MovesServer::new(self.clone());
        let gateways = pb::gateways_server::GatewaysServer::new(self.clone());
        let trash = pb::trash_server::TrashServer::new(self.clone());
        let pools = pb::pools_server::PoolsServer::new(self.clone());
        let quotas = pb::quotas_server::QuotasServer::new(self.clone());
        let keys = pb::keys_server::KeysServer::new(self.clone());
        let tokens = pb::tokens_server::TokensServer::new(self.clone());
        let tenants = pb::tenants_server::TenantsServer::new(self.clone());
        let sites = pb::sites_server::SitesServer::new(self.clone());
        let mirrors = pb::mirrors_server::MirrorsServer::new(self.clone());
        let mirror_work = pb::mirror_work_server::MirrorWorkServer::new(self.clone());
        let disks = pb::disks_server::DisksServer::new(self.clone());
        let salvage = pb::salvage_server::SalvageServer::new(self.clone())
            .max_decoding_message_size(salvage::REPORT_BYTES_MAX);
        let sessions = pb::sessions_server::SessionsServer::new(self.clone());
        let snapshots = pb::snapshots_server::SnapshotsServer::new(self.clone());
        let eras = pb::eras_server::ErasServer::new(self.clone());
        let tasks = pb::tasks_server::TasksServer::new(self.clone());
        let backups = pb::backups_server::BackupsServer::new(self.clone());
        let schedules = pb::schedules_server::SchedulesServer::new(self.clone());
        let workers = pb::workers_server::WorkersServer::new(self.clone())
            .max_decoding_message_size(REQUEST_BYTES_MAX);
        let nvme = pb::nvme_server::NvmeServer::new(self.clone())
            .max_decoding_message_size(REQUEST_BYTES_MAX);
        let file_systems = pb::file_systems_server::FileSystemsServer::new(self.clone());
        let cluster = pb::cluster_server::ClusterServer::new(self)
            .max_decoding_message_size(REQUEST_BYTES_MAX);

        Routes::default()
            .add_service(layers.around(audit))
            .add_service(layers.around(members))
            .add_service(layers.around(activity))
            .add_service(layers.around(volumes))
            .add_service(layers.around(moves))
            .add_service(layers.around(gateways))
            .add_service(layers.around(trash))
            .add_service(layers.around(pools))
            .add_service(layers.around(quotas))
            .add_service(layers.around(keys))
            .add_service(layers.around(tokens))
            .add_service(layers.around(tenants))
            .add_service(layers.around(sites))
            .add_service(layers.around(mirrors))
            .add_service(layers.around(mirror_work))
            .add_service(layers.around(hosts))
            .add_service(layers.around(recovery))
            .add_service(layers.around(disks))
            .add_service(layers.around(salvage))
            .add_service(layers.around(sessions))
            .add_service(layers.around(snapshots))
            .add_service(layers.around(eras))
            .add_service(layers.around(tasks))
            .add_service(layers.around(backups))
            .add_service(layers.around(schedules))
            .add_service(layers.around(workers))
            .add_service(layers.around(nvme))
            .add_service(layers.around(file_systems))
            .add_service(layers.around(cluster))
    }

    /// Executes a request, counts it and measures its time. Converts a refusal to a status.
    async fn serve<T>(
        &self,
        method: &'static str,
        work: impl Future<Output = Result<T, Refusal>>,
    ) -> Result<Response<T>, Status> {
        let start = Instant::now();
        // This function is compiled once for each handler, so the rest has no type parameters.
        match work.await {
            Ok(message) => {
                let metadata = self.answered(method, start.elapsed());
                Ok(Response::from_parts(metadata, message, Extensions::new()))
            }
            Err(refusal) => Err(self.refused(method, start.elapsed(), refusal)),
        }
    }

    /// Counts a request that has succeeded, and returns the headers of its answer.
    fn answered(&self, method: &'static str, took: Duration) -> MetadataMap {
        self.leaderships.metrics.request(method, "ok", took);
        let mut metadata = MetadataMap::new();
        metadata_leader::name_servers(&mut metadata, &self.members.addresses());
        metadata
    }

    /// Counts and logs a request that was refused.
    fn refused(&self, method: &'static str, took: Duration, refusal: Refusal) -> Status {
        self.leaderships.metrics.request(method, refusal.kind.name(), took);
        if refusal.kind == RefusalKind::Internal {
            tracing::error!(method, %refusal, "request failed");
        } else {
            tracing::debug!(method, %refusal, "request refused");
        }
        Refusal { message: without_hidden_names(refusal.message), ..refusal }.into()
    }
}

/// Removes the other end of a move from a message, if the caller's token does not cover it.
fn without_hidden_names(message: String) -> String {
    let facts = message.split(' ').filter_map(|word| word.split_once('='));
    let ends = facts.filter(|(key, name)| MOVE_ENDS.contains(key) && !token::covers(name));
    let hidden = Vec::from_iter(ends.map(|(_, name)| name));
    if hidden.is_empty() {
        return message;
    }

    let shown = message.split(' ').map(|word| {
        let name = word.rsplit('=').next().unwrap_or(word).trim_end_matches([':', ';', ',']);
        if hidden.contains(&name) { word.replace(name, "(other)") } else { word.to_owned() }
    });
    Vec::from_iter(shown).join(" ")
}

/// What a call passes before its service: the check of the cluster, that of the caller, and the
/// audit.
struct Layers<'a> {
    id: &'a ClusterId,
    refused: Refused,
    callers: Guard,
    leaderships: Arc<Leaderships>,
}

impl Layers<'_> {
    fn around<S>(&self, service: S) -> ClusterService<Guarded<audit::Audited<S>>> {
        let guarded = Guarded::new(audit::Audited::new(service, &self.leaderships), &self.callers);
        ClusterService::new(guarded, self.id.clone(), Arc::clone(&self.refused))
    }
}

/// Reads the name of a volume or snapshot, which the caller's token must cover.
fn name(text: &str) -> Result<VolumeName, Refusal> {
    let name = parsed(text)?;
    if token::covers(text) {
        return Ok(name);
    }
    Err(Refusal::denied(format!(
        "this token or host is only for names that begin with {}: name={name}",
        token::prefix()
    )))
}

/// `None` for an empty text.
fn optional_name(text: &str) -> Result<Option<VolumeName>, Refusal> {
    (!text.is_empty()).then(|| name(text)).transpose()
}

fn parsed<T: FromStr<Err = String>>(text: &str) -> Result<T, Refusal> {
    text.parse().map_err(Refusal::invalid)
}

/// `None` for an empty text.
fn optional<T: FromStr<Err = String>>(text: &str) -> Result<Option<T>, Refusal> {
    (!text.is_empty()).then(|| parsed(text)).transpose()
}

/// Reads changes of labels, or selectors.
fn label_list<T: FromStr<Err = String>>(texts: &[String]) -> Result<Vec<T>, Refusal> {
    if texts.len() > LABEL_LIST_MAX {
        return Err(Refusal::invalid(format!(
            "name at most {LABEL_LIST_MAX} labels at once: count={}",
            texts.len()
        )));
    }
    texts.iter().map(|text| parsed(text)).collect()
}

fn attributes(pool: &str, labels: &[String], encrypt: bool) -> Result<AskedAttributes, Refusal> {
    Ok(AskedAttributes { pool: optional(pool)?, labels: label_list(labels)?, encrypt })
}

/// A text from another process, without control characters that could disturb a terminal.
fn legible(text: String) -> String {
    const CHARS_MAX: usize = 400;
    text.chars().filter(|c| !c.is_control()).take(CHARS_MAX).collect()
}

fn millis(duration: Duration) -> u64 {
    duration.as_millis() as u64
}
