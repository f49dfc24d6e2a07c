//! The health of each copyset, and the condition of the whole cluster as guests experience it.
//!
//! Called by [`crate::service`] for `cluster status`, and by [`crate::cluster`] for the gauges, which show the same, and before it creates
//! copysets. Has no side effects: callers pass the time. Must never know: the log, the network, generated types.

pub mod changes;

use crate::config::Config;
use crate::placement::Site;
use crate::scheduler::view::server_state;
use crate::state::MetaState;
use crate::state::record::Copyset;
use crate::topology::{ServerState, Topology, Unsound};
use spline_types::{ChunkserverId, CopysetId, Level};
use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// Most chunkservers that one warning names. `cluster status` lists all of them below.
const NAMED_MAX: usize = 8;

/// How long the cluster's level may be older than the build before a warning appears. Upgrades take time.
const LEVEL_BEHIND_FOR: Duration = Duration::from_hours(7 * 24);

/// The health of a copyset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Health {
    /// `healthy` (a leader, and every member takes part), `degraded` (a leader and a majority, but some member does not take part) or
    /// `unavailable` (no leader or no majority, whatever a leader has reported).
    pub state: &'static str,
    /// The problems, for people; empty if there are none.
    pub reason: String,
    /// Whether guests' requests to this copyset wait. They do not while a leader hands over to another one, which takes one round trip.
    pub waits: bool,
}

/// Determines the health of a copyset from the last reports.
pub fn health(
    state: &MetaState,
    topology: &Topology,
    id: CopysetId,
    copyset: &Copyset,
    now: Instant,
) -> Health {
    let members = copyset.servers();
    let lost = |member| {
        copyset
            .replicas
            .iter()
            .any(|replica| replica.chunkserver() == member && topology.has_lost(id, *replica))
    };
    let mut wrong: Vec<String> = (members.iter())
        .filter_map(|member| match lost(*member) {
            true => Some(format!("chunkserver {member} has lost its replica, which is being rebuilt")),
            false => absence(state, topology, (id, &members), *member, now),
        })
        .collect();
    let taking_part = members.len() - wrong.len();
    let has_majority = taking_part > members.len() / 2;
    let leader = topology.leader(id, now).map(|leader| leader.chunkserver);
    let lost_leader = leader.filter(|leader| topology.is_out_of_reach(id, &members, *leader, now));
    let is_led = lost_leader.is_none() && leader.is_some_and(|leader| has_address(state, leader));
    let word = match (is_led && has_majority, wrong.is_empty()) {
        (false, _) => "unavailable",
        (true, true) => "healthy",
        (true, false) => "degraded",
    };
    // If the leader is out of reach, `wrong` already contains it.
    if !is_led && lost_leader.is_none() {
        wrong.insert(0, "no leader".to_owned());
    }
    let waits = !(has_majority && (is_led || topology.is_handed_over(id, now)));
    Health { state: word, reason: wrong.join("; "), waits }
}

/// Why a member does not take part in its copyset; `None` if it does.
fn absence(
    state: &MetaState,
    topology: &Topology,
    (id, members): (CopysetId, &[ChunkserverId]),
    member: ChunkserverId,
    now: Instant,
) -> Option<String> {
    let server = state.chunkserver(member);
    let how =
        server.map_or(ServerState::Gone, |server| server_state(server.gone, topology.is_up(server.id, now)));
    match how {
        ServerState::Up if topology.has_stopped(id, member) => {
            Some(format!("the replica on chunkserver {member} has failed, see its log and restart it"))
        }
        ServerState::Up if !has_address(state, member) => {
            Some(format!("chunkserver {member} has no address that others can reach"))
        }
        ServerState::Up if topology.is_out_of_reach(id, members, member, now) => {
            Some(format!("the others can not reach chunkserver {member}"))
        }
        ServerState::Up => None,
        away => Some(format!("chunkserver {member} is {}", away.name())),
    }
}

/// Whether other processes know the address of a chunkserver.
fn has_address(state: &MetaState, id: ChunkserverId) -> bool {
    state.chunkserver(id).is_some_and(|server| server.address.is_some())
}

/// What happens to writes of the worst affected guests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Writes {
    /// They are carried out.
    #[default]
    GoOn,
    /// Unknown, because this metadata server has just started.
    Unknown,
    /// Writes that need new space fail; others are carried out.
    Refused,
    /// Reads and writes wait.
    Wait,
}

impl Writes {
    /// All of them.
    pub const ALL: [Self; 4] = [Self::GoOn, Self::Unknown, Self::Refused, Self::Wait];

    /// The name for programs and metric labels.
    pub const fn name(self) -> &'static str {
        match self {
            Self::GoOn => "go_on",
            Self::Unknown => "unknown",
            Self::Refused => "refused",
            Self::Wait => "wait",
        }
    }
}

/// A problem that an operator should solve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Warning {
    /// One of [`Warning::KINDS`].
    pub kind: &'static str,
    /// The problem and its remedy.
    pub text: String,
}

impl Warning {
    /// All kinds.
    pub const KINDS: [&'static str; 18] = [
        "no_copysets",
        "starting",
        "unavailable",
        "full",
        "degraded",
        "stopped",
        "down",
        "address",
        "out_of_reach",
        "damaged",
        "differing",
        "one_zone",
        "old_copy",
        "other_cluster",
        "refusals",
        "unknown_replicas",
        "waiting",
        "level",
    ];
}

/// The condition of the cluster as guests experience it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Condition {
    /// What happens to writes.
    pub writes: Writes,
    /// The problems; first those that affect writes.
    pub warnings: Vec<Warning>,
}

impl Condition {
    fn warn(&mut self, writes: Writes, kind: &'static str, text: String) {
        self.writes = self.writes.max(writes);
        self.warnings.push(Warning { kind, text });
    }
}

/// Determines the condition of the cluster from the last reports.
pub fn condition(state: &MetaState, topology: &Topology, config: &Config, now: Instant) -> Condition {
    let mut condition = Condition::default();
    let total = state.copyset_count();
    if topology.is_outdated() {
        let text = "this metadata server runs on an old copy of its data, and refuses all changes: start it on the newest data, or run \
                    spline-mds restore; see its log";
        condition.warn(Writes::Unknown, "old_copy", text.to_owned());
        // This server refuses the reports of its chunkservers, so all of them would seem to be down.
        return condition;
    }
    if total == 0 {
        let why = lack(&sites(state, topology, now), config)
            .map_or_else(|| "they are being created".to_owned(), |lack| lack.to_string());
        let text = format!("the cluster has no copysets yet, so nothing can be written: {why}");
        condition.warn(Writes::Wait, "no_copysets", text);
    }
    let copysets: Vec<Health> =
        state.copysets().map(|(id, copyset)| health(state, topology, id, copyset, now)).collect();
    let waiting = copysets.iter().filter(|copyset| copyset.waits).count();
    let degraded = copysets.iter().filter(|copyset| copyset.state == "degraded").count();
    if waiting > 0 && topology.is_starting(now) {
        let text = "this metadata server has just started and has not heard from every chunkserver yet; try again in some seconds";
        condition.warn(Writes::Unknown, "starting", text.to_owned());
    } else if waiting > 0 {
        let text = format!(
            "reads and writes wait in {waiting} of {total} copysets, which have no leader or no majority: start the \
             chunkservers that are down, or repair the network between them"
        );
        condition.warn(Writes::Wait, "unavailable", text);
    }
    warn_of_full(&mut condition, state, topology);
    if degraded > 0 {
        let text = format!("{degraded} of {total} copysets work without one of their replicas");
        condition.warn(Writes::GoOn, "degraded", text);
    }
    warn_of_servers(&mut condition, state, topology, now);
    warn_of_data(&mut condition, state, topology);
    let shared = state.copysets().filter(|(_, copyset)| shares_a_zone(state, copyset)).count();
    if shared > 0 {
        let text = format!(
            "{shared} of {total} copysets have two replicas in one zone, which may fail together: configure the real zone \
             of each chunkserver"
        );
        condition.warn(Writes::GoOn, "one_zone", text);
    }
    warn_of_strangers(&mut condition, state, topology, now);
    if state.level() < Level::newest() && topology.running_for(now) >= LEVEL_BEHIND_FOR {
        let text = "the cluster's level is older than this build: when all servers and gateways run this build, run spline \
                    cluster upgrade";
        condition.warn(Writes::GoOn, "level", text.to_owned());
    }
    condition
}

/// Warns about what checks of the disks have found and could not put right. A chunkserver without replicas has nothing left of that.
fn warn_of_data(condition: &mut Condition, state: &MetaState, topology: &Topology) {
    let is_member = |id: &ChunkserverId| state.copysets().any(|(_, copyset)| copyset.servers().contains(id));
    let finders = |count: fn(Unsound) -> u64| -> BTreeSet<_> {
        let servers = state.chunkservers().filter(|server| !server.gone).map(|server| server.id);
        servers.filter(|id| count(topology.unsound(*id)) > 0).filter(is_member).collect()
    };
    let damaged = finders(|found| found.blocks);
    if !damaged.is_empty() {
        let text = format!(
            "{} damaged blocks that no other replica could mend: start chunkservers that are down, or restore the data that the log \
             there names from a backup; then run spline cluster scrub",
            have(&damaged)
        );
        condition.warn(Writes::GoOn, "damaged", text);
    }
    let differing = finders(|found| found.chunks);
    if !differing.is_empty() {
        let text = format!(
            "{} found replicas that differ, so a disk has lost writes: see the log there, and replace the disk that differs from all \
             others; then run spline cluster scrub",
            have(&differing)
        );
        condition.warn(Writes::GoOn, "differing", text);
    }
}

/// Warns about processes that called the wrong process, and about unknown replicas.
fn warn_of_strangers(condition: &mut Condition, state: &MetaState, topology: &Topology, now: Instant) {
    if topology.has_strangers(now) {
        let text = "gateways or chunkservers of another cluster call this metadata server and are refused: see its log, and \
                    configure the address of their own metadata server";
        condition.warn(Writes::GoOn, "other_cluster", text.to_owned());
    }
    for refusal in topology.waiting(now) {
        condition.warn(Writes::GoOn, "waiting", format!("a chunkserver can not join yet: {refusal}"));
    }
    let mut strays = BTreeSet::new();
    for server in state.chunkservers().filter(|server| topology.is_up(server.id, now)) {
        for refusal in topology.refusals(server.id) {
            let text = format!("chunkserver {} refuses a connection: {refusal}", server.id);
            condition.warn(Writes::GoOn, "refusals", text);
        }
        if topology.held(server.id).any(|(copyset, _)| state.copyset(copyset).is_none()) {
            strays.insert(server.id);
        }
    }
    if !strays.is_empty() {
        let text = format!(
            "{} replicas of copysets that this metadata server does not know; they are kept: was the metadata server restored from \
             an old backup",
            have(&strays)
        );
        condition.warn(Writes::GoOn, "unknown_replicas", text);
    }
}

/// Warns about copysets with a full member, which get no new chunks.
fn warn_of_full(condition: &mut Condition, state: &MetaState, topology: &Topology) {
    let full = |copyset: &Copyset| -> Vec<ChunkserverId> {
        copyset.servers().into_iter().filter(|member| topology.is_full(*member)).collect()
    };
    let full: Vec<_> =
        state.copysets().map(|(_, copyset)| full(copyset)).filter(|full| !full.is_empty()).collect();
    if !full.is_empty() {
        let text = format!(
            "writes that need new space are refused in {} of {} copysets, {} full: add space, or delete volumes",
            full.len(),
            state.copyset_count(),
            are(&full.into_iter().flatten().collect())
        );
        condition.warn(Writes::Refused, "full", text);
    }
}

/// Warns about chunkservers with replicas. Others do no harm, and stay in the list after they are retired.
fn warn_of_servers(condition: &mut Condition, state: &MetaState, topology: &Topology, now: Instant) {
    let (mut stopped, mut down, mut lost) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    let mut out_of_reach = BTreeSet::new();
    for (id, copyset) in state.copysets() {
        let members = copyset.servers();
        let is_missed = |holder: &ChunkserverId| topology.is_out_of_reach(id, &members, *holder, now);
        out_of_reach.extend(copyset.holders().map(|holder| holder.chunkserver()).filter(is_missed));
        for server in members.iter().filter_map(|member| state.chunkserver(*member)) {
            if topology.has_stopped(id, server.id) {
                stopped.insert(server.id);
            }
            if !server.gone && !topology.is_up(server.id, now) && !topology.is_starting(now) {
                down.insert(server.id);
            }
            let leads_nowhere = server.address.as_deref().is_none_or(is_unspecified);
            if !server.gone && (leads_nowhere || topology.is_misled(server.id)) {
                lost.insert(server.id);
            }
        }
    }
    let mut warn = |kind, servers: &BTreeSet<_>, text: String| {
        if !servers.is_empty() {
            condition.warn(Writes::GoOn, kind, text);
        }
    };
    let text = format!("replicas have failed on {}: see the log there, then restart it", names(&stopped));
    warn("stopped", &stopped, text);
    warn("down", &down, format!("{} down: see the log there, then start it", are(&down)));
    let text = format!(
        "{} no address that other hosts can reach: set advertise in its configuration, then restart it",
        have(&lost)
    );
    warn("address", &lost, text);
    let text = format!(
        "{} up, but the others can not reach it: set advertise in its configuration to an address that they can reach, or open \
         the firewall between them",
        are(&out_of_reach)
    );
    warn("out_of_reach", &out_of_reach, text);
}

fn shares_a_zone(state: &MetaState, copyset: &Copyset) -> bool {
    let members = copyset.servers();
    let zones = members.iter().filter_map(|member| state.chunkserver(*member));
    let zones: BTreeSet<&str> = zones.map(|server| server.zone.as_str()).collect();
    !zones.is_empty() && zones.len() < members.len()
}

/// `chunkserver 1`, or `chunkservers 1, 2 and 3 more`.
fn names(ids: &BTreeSet<ChunkserverId>) -> String {
    let named: Vec<String> = ids.iter().take(NAMED_MAX).map(ToString::to_string).collect();
    let plural = if ids.len() == 1 { "" } else { "s" };
    match ids.len() - named.len() {
        0 => format!("chunkserver{plural} {}", named.join(", ")),
        more => format!("chunkserver{plural} {} and {more} more", named.join(", ")),
    }
}

fn are(ids: &BTreeSet<ChunkserverId>) -> String {
    format!("{} {}", names(ids), if ids.len() == 1 { "is" } else { "are" })
}

fn have(ids: &BTreeSet<ChunkserverId>) -> String {
    format!("{} {}", names(ids), if ids.len() == 1 { "has" } else { "have" })
}

/// Whether an address such as 0.0.0.0 stands for all addresses of a host: other hosts that use it reach only themselves. False for names.
pub fn is_unspecified(address: &str) -> bool {
    address.parse::<SocketAddr>().is_ok_and(|address| address.ip().to_canonical().is_unspecified())
}

/// The chunkservers that may hold the first copysets: they are up, and others can reach them at their address.
pub fn sites(state: &MetaState, topology: &Topology, now: Instant) -> Vec<Site> {
    state
        .chunkservers()
        .filter(|server| !server.gone && server.address.is_some() && topology.is_up(server.id, now))
        .map(|server| Site { id: server.id, zone: server.zone.clone() })
        .collect()
}

/// Why the first copysets can not be created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lack {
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
                "{up} of {needed} chunkservers are up; start the others, or check in their logs why they do not register"
            ),
            Self::Zones { zones, needed } => write!(
                f,
                "all chunkservers are in {} of {needed} zones ({}); set a zone of its own for each failure domain and restart them",
                zones.len(),
                zones.join(", ")
            ),
        }
    }
}

/// What is missing for the first copysets, if anything.
pub fn lack(sites: &[Site], config: &Config) -> Option<Lack> {
    let (up, needed) = (sites.len(), config.chunkservers_needed());
    if up < needed {
        return Some(Lack::Chunkservers { up, needed });
    }
    let zones: BTreeSet<&str> = sites.iter().map(|site| site.zone.as_str()).collect();
    let needed = config.replicas as usize;
    (zones.len() < needed)
        .then(|| Lack::Zones { zones: zones.into_iter().map(ToOwned::to_owned).collect(), needed })
}

#[cfg(test)]
mod tests;
