//! The health of each copyset, and the condition of the whole cluster as guests experience it.
//!
//! Called by [`crate::service`] for `cluster status`, and by [`crate::ops::chunkservers`] for the
//! gauges, which show the same, and before it creates copysets. Has no side effects: callers pass
//! the time. Must never know: the log, the network, generated types.
//!
//! Parts: [`copyset_survey`] looks at all copysets; `copyset_warnings` and `server_warnings` make
//! warnings of that, with the help of `phrases`; [`rebuild_estimate`] reckons the time that copies
//! take; [`condition_log`] logs. `task_warnings` warns of workers, tasks, backups and schedules,
//! `security_warnings` of security, `stall_warnings` of guests that wait and of sick disks and
//! links, `pool_warnings` of pools, `nvme_warnings` of exports, `loss_warnings` of lost data,
//! `file_system_warnings` of file systems, `mirror_warnings` of sites and mirrors,
//! `coding_warnings` of shards, with the help of `shard_layout`, `damage_warnings` of bad blocks,
//! [`host_warnings`] of whole hosts and of what their agents see.
//! `space_warnings` warns of disks without room, and `space_phrases` tells what holds them.
//! [`volume_health`] judges volumes, and [`volumes_at_risk`] names them.

mod coding_warnings;
pub(crate) mod condition_log;
pub(crate) mod copyset_survey;
mod copyset_warnings;
mod damage_warnings;
mod file_system_warnings;
mod gateway_warnings;
pub(crate) mod host_warnings;
mod loss_warnings;
pub(crate) mod mirror_info;
mod mirror_warnings;
mod nvme_warnings;
mod phrases;
mod pool_warnings;
mod rdma_warnings;
pub(crate) mod rebuild_estimate;
mod security_warnings;
mod server_warnings;
mod shard_layout;
mod space_phrases;
mod space_warnings;
mod stall_warnings;
mod task_warnings;
mod tenant_warnings;
pub(crate) mod volume_health;
pub(crate) mod volumes_at_risk;

use crate::condition::Kind;
use crate::condition::{Condition, Writes};
use crate::config::Config;
use copyset_survey::Survey;
use rebuild_estimate::Speeds;
use spline_metadata::MetaState;
use spline_scheduler::copyset_members::Site;
use spline_scheduler::pool_growth::Growth;
use spline_scheduler::topology::Topology;
use spline_types::ChunkserverId;
use spline_types::ordered::set_of;
use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

/// Everything that is known at one moment.
#[derive(Clone, Copy)]
pub(crate) struct Scene<'a> {
    /// The metadata.
    pub state: &'a MetaState,
    /// The reports.
    pub topology: &'a Topology,
    /// The cluster's settings.
    pub config: &'a Config,
    /// The moment.
    pub now: Instant,
    /// The same by the wall clock without its jumps, milliseconds since 1970.
    pub now_ms: u64,
}

impl Scene<'_> {
    /// How long a chunkserver has been silent, also before this server began to lead.
    pub(crate) fn silent_for(&self, id: ChunkserverId) -> Duration {
        let logged = self
            .state
            .chunkserver(id)
            .map(|server| server.silent_since_ms)
            .filter(|since| *since > 0 && self.topology.server(id).is_none());
        let logged =
            Duration::from_millis(logged.map_or(0, |since| self.now_ms.saturating_sub(since)));
        logged.max(self.topology.silent_for(id, self.now))
    }

    /// The rest of a chunkserver's maintenance; zero if it has none.
    pub(crate) fn maintained_for(&self, id: ChunkserverId) -> Duration {
        self.state.chunkserver(id).map_or(Duration::ZERO, |it| it.maintenance_left(self.now_ms))
    }
}

/// What only several looks at the cluster can tell.
#[derive(Debug, Default)]
pub(crate) struct Past {
    /// How fast copies get on.
    pub speeds: Speeds,
    /// How fast pools fill up.
    pub growth: Growth,
    /// Since when there are several builds.
    mixed_since: Option<Instant>,
}

impl Past {
    /// Adds a look.
    pub(crate) fn note(&mut self, scene: &Scene, survey: &Survey) {
        self.speeds.note(&survey.left, scene.now);
        self.growth.take_samples(&survey.pools, scene.now);
        self.mixed_since = (server_warnings::builds(scene).len() > 1)
            .then(|| self.mixed_since.unwrap_or(scene.now));
    }
}

/// Determines the condition of the cluster from the last reports.
pub(crate) fn condition(scene: &Scene, survey: &Survey, past: &Past) -> Condition {
    let Scene { state, topology, config, now, .. } = *scene;
    let mut condition = Condition::default();
    let total = state.copyset_count();

    if topology.is_outdated() {
        let text = "this metadata server runs on an old copy of its data, and refuses all \
                    changes: start it on the newest data, or run spline-mds restore; see its log";
        condition.warn(Writes::Unknown, Kind::OldCopy, text.to_owned());
        // This server refuses the reports of its chunkservers, so all of them would seem to be
        // down.
        return condition;
    }
    if total == 0 {
        let why = lack(&sites(state, topology, now), config)
            .map_or_else(|| "they are being created".to_owned(), |lack| lack.to_string());
        let text = format!("the cluster has no copysets yet, so nothing can be written: {why}");
        condition.warn_about(Kind::NoCopysets, why, text);
    }

    stall_warnings::warn_of_waits(&mut condition, scene);
    stall_warnings::warn_of_refused(&mut condition, scene);
    copyset_warnings::warn_of_writes(&mut condition, scene, survey);
    space_warnings::warn_of_full(&mut condition, scene, survey);
    loss_warnings::warn_of_lost_quorums(&mut condition, scene, survey);
    loss_warnings::warn_of_losses(&mut condition, scene);
    loss_warnings::warn_of_overwrites(&mut condition, scene);
    stall_warnings::warn_of_sick(&mut condition, scene, survey);
    copyset_warnings::warn_of_replicas(&mut condition, scene, survey, &past.speeds);
    coding_warnings::warn(&mut condition, scene, survey);
    damage_warnings::warn(&mut condition, scene, survey);
    space_warnings::warn_of_no_room(&mut condition, scene, survey);
    server_warnings::warn_of_absent(&mut condition, scene, survey);
    space_warnings::warn_of_nearly_full(&mut condition, scene, survey);
    server_warnings::warn_of_disks(&mut condition, scene, survey);
    pool_warnings::warn(&mut condition, scene, survey);
    loss_warnings::warn_of_two_replicas(&mut condition, scene);
    copyset_warnings::warn_of_places(&mut condition, scene, survey);
    server_warnings::warn_of_foreign_callers(&mut condition, scene);
    server_warnings::warn_of_builds(&mut condition, scene, past.mixed_since);
    condition
}

/// Whether an address such as 0.0.0.0 stands for all addresses of a host: other hosts that use it
/// reach only themselves. False for names.
pub(crate) fn is_unspecified(address: &str) -> bool {
    address.parse::<SocketAddr>().is_ok_and(|address| address.ip().to_canonical().is_unspecified())
}

/// Whether the cluster is a trial on one machine, which no other host can join.
pub(crate) fn is_trial(state: &MetaState) -> bool {
    let lasting = state.chunkservers().zip(state.hosts_by_chunkserver().into_values());
    let lasting = lasting.filter(|(server, _)| !server.gone && !server.draining);
    let hosts = set_of(lasting.map(|(_, host)| host));
    hosts.len() == 1
        && hosts.iter().all(|host| host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()))
}

/// The chunkservers that may hold the first copysets: they are up, and others can reach them at
/// their address.
pub(crate) fn sites(state: &MetaState, topology: &Topology, now: Instant) -> Vec<Site> {
    state
        .chunkservers()
        .zip(state.hosts_by_chunkserver().into_values())
        .filter(|(server, _)| {
            !server.gone && server.address.is_some() && topology.is_up(server.id, now)
        })
        .map(|(server, host)| Site {
            id: server.id,
            zone: server.zone.clone(),
            host: host.to_owned(),
        })
        .collect()
}

/// Why the first copysets can not be created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Lack {
    /// Too few chunkservers are up.
    Chunkservers {
        /// How many are up.
        up: usize,
        /// How many are needed.
        needed: usize,
    },
    /// The chunkservers are in too few zones.
    Zones {
        /// Their zones.
        zones: Vec<String>,
        /// How many zones are needed.
        needed: usize,
    },
}

impl fmt::Display for Lack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Chunkservers { up, needed } => write!(
                f,
                "{up} of {needed} chunkservers are up; start the others, or check in their logs \
                 why they do not register"
            ),
            Self::Zones { zones, needed } => write!(
                f,
                "all chunkservers are in {} of {needed} zones ({}); set a zone of its own for \
                 each failure domain and restart them",
                zones.len(),
                zones.join(", ")
            ),
        }
    }
}

/// What is missing for the first copysets, if anything.
pub(crate) fn lack(sites: &[Site], config: &Config) -> Option<Lack> {
    let (up, needed) = (sites.len(), config.scheduling().chunkservers_needed());
    if up < needed {
        return Some(Lack::Chunkservers { up, needed });
    }
    let zones: BTreeSet<&str> = set_of(sites.iter().map(|site| site.zone.as_str()));
    let needed = config.replicas as usize;
    (zones.len() < needed)
        .then(|| Lack::Zones { zones: zones.into_iter().map(ToOwned::to_owned).collect(), needed })
}

#[cfg(test)]
mod tests;
