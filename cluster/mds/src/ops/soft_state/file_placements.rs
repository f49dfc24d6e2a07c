//! Decides which file server serves which file system.
//!
//! Nothing of this is logged: a new leader leaves each file system with the holder of its session.
//! `one_writer` relies on epochs alone; an assignment only decides who may take the next one.
//! Called by [`crate::ops::file_systems`], which passes the time. Must never know: the log, the
//! network.

use super::file_servers::{FileServers, Report, Stage, Usage};
use crate::state::MetaState;
use crate::state::record::Volume;
use crate::state::refusal::Refusal;
use spline_types::{AssignmentId, VolumeId};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Pause before a server gets a file system again that it could not serve.
const RETRY_AFTER: Duration = Duration::from_secs(2);
/// For so long such a failure is shown, and other servers are preferred.
const FAILURE_KEPT_FOR: Duration = Duration::from_mins(1);
/// A mount that still waits asks again sooner.
const WAITING_KEPT_FOR: Duration = Duration::from_secs(3);
/// Most waiting mounts that are remembered for one file system (`bounded`).
const WAITING_MAX: usize = 256;

const NO_SERVER: &str = "no file server runs; start spline-fileserver on a host of the cluster";

/// A mount that has no server.
#[derive(Clone, Debug)]
pub(crate) struct WaitingMount {
    pub host: String,
    pub path: String,
    pub waited: Duration,
    pub heard_at: Instant,
}

/// A file system as operators see it.
#[derive(Debug, Default)]
pub(crate) struct FileSystemStatus {
    pub stage: Stage,
    pub server: Option<String>,
    pub obstacle: Option<String>,
    pub usage: Option<Usage>,
    pub mounts: u32,
    pub silent_mounts: u32,
    pub waiting: Vec<WaitingMount>,
}

#[derive(Debug)]
struct Assignment {
    server: String,
    /// `None` for that of an earlier leader, until its server polls.
    id: Option<AssignmentId>,
}

#[derive(Debug)]
struct Failure {
    obstacle: String,
    at: Instant,
}

/// What the leader knows of one file system.
#[derive(Debug, Default)]
struct Placement {
    assignment: Option<Assignment>,
    /// By server.
    failures: BTreeMap<String, Failure>,
    usage: Option<Usage>,
    waiting: Vec<WaitingMount>,
}

impl Placement {
    fn inherited(volume: &Volume) -> Self {
        let holder = volume.session.as_ref().map(|session| session.gateway.id.clone());
        Self { assignment: holder.map(|server| Assignment { server, id: None }), ..Self::default() }
    }

    /// The report about the present assignment.
    fn report<'a>(&self, servers: &'a FileServers, volume: VolumeId) -> Option<&'a Report> {
        let Assignment { server, id } = self.assignment.as_ref()?;
        servers.report(server, volume).filter(|it| id.is_none_or(|id| id == it.assignment))
    }

    /// Takes in the last report, and ends an assignment whose server is done or gone.
    fn update(&mut self, servers: &FileServers, volume: VolumeId, now: Instant) {
        self.failures.retain(|_, failure| now < failure.at + FAILURE_KEPT_FOR);
        self.waiting.retain(|mount| now < mount.heard_at + WAITING_KEPT_FOR);

        let report = self.report(servers, volume);
        let Some(Assignment { server, id }) = &mut self.assignment else { return };
        if let Some(report) = report {
            *id = Some(report.assignment);
            self.usage = report.usage.or(self.usage);
            match (report.stage, report.obstacle.clone()) {
                (Stage::Closed, Some(obstacle)) => {
                    self.failures.insert(server.clone(), Failure { obstacle, at: now });
                }
                // Not sooner: servers that fail after opening must not take turns without a pause.
                (Stage::Closed, None) => self.failures.clear(),
                _ => {}
            }
        }

        if !servers.is_live(server) || report.is_some_and(|it| it.stage == Stage::Closed) {
            self.assignment = None;
        }
    }

    fn last_failure(&self) -> Option<String> {
        let (server, failure) = self.failures.iter().max_by_key(|(_, failure)| failure.at)?;
        Some(format!("file server {server} can not serve it: {}", failure.obstacle))
    }
}

/// The placements of all file systems.
#[derive(Debug)]
pub(crate) struct FilePlacements {
    pub servers: FileServers,
    placements: BTreeMap<VolumeId, Placement>,
    last_id: u64,
}

impl FilePlacements {
    /// Counts assignments from `last_id`, which must be far from those of other leaderships.
    pub(crate) fn new(last_id: u64, now: Instant) -> Self {
        Self { servers: FileServers::new(now), placements: BTreeMap::new(), last_id }
    }

    /// Ends the assignments that are over. Then finds servers for the file systems that have a
    /// session, and for the `wanted` one. Returns whether any has got a server.
    pub(crate) fn decide(
        &mut self,
        state: &MetaState,
        wanted: Option<VolumeId>,
        now: Instant,
    ) -> bool {
        self.servers.advance(now);
        if state.is_recovering() {
            return false;
        }

        self.placements.retain(|id, _| state.volume(*id).is_some());
        let mut unserved = Vec::new();
        for volume in state.file_systems() {
            let placement =
                self.placements.entry(volume.id).or_insert_with(|| Placement::inherited(volume));
            placement.update(&self.servers, volume.id, now);
            if placement.assignment.is_none()
                && (volume.session.is_some() || wanted == Some(volume.id))
            {
                unserved.push(volume);
            }
        }

        !unserved.is_empty() && self.assign(&unserved, now)
    }

    /// Prefers servers that have not failed, and of those the one with the fewest file systems.
    fn assign(&mut self, volumes: &[&Volume], now: Instant) -> bool {
        let (mut loads, before) = (self.loads(), self.last_id);
        for volume in volumes {
            let placement = self.placements.entry(volume.id).or_default();
            let failed_at = |server: &str| placement.failures.get(server).map(|it| it.at);
            let able = self
                .servers
                .up()
                .filter(|it| failed_at(it).is_none_or(|at| at + RETRY_AFTER <= now));
            let Some(server) = able.min_by_key(|it| (failed_at(it), loads.get(*it).copied()))
            else {
                continue;
            };

            tracing::info!(name = %volume.name, server, "file system assigned");
            *loads.entry(server.to_owned()).or_default() += 1;
            self.last_id += 1;
            let id = Some(AssignmentId::new(self.last_id));
            placement.assignment = Some(Assignment { server: server.to_owned(), id });
        }
        self.last_id > before
    }

    /// The number of file systems of each server that has any.
    pub(crate) fn loads(&self) -> BTreeMap<String, u32> {
        let mut loads = BTreeMap::new();
        for assignment in self.placements.values().flat_map(|it| &it.assignment) {
            *loads.entry(assignment.server.clone()).or_default() += 1;
        }
        loads
    }

    /// The assignments of a server whose poll [`Self::decide`] has seen.
    pub(crate) fn orders(&mut self, server: &str) -> BTreeMap<VolumeId, AssignmentId> {
        let own = self.placements.iter_mut().filter_map(|(volume, placement)| {
            let assignment = placement.assignment.as_mut().filter(|it| it.server == server)?;
            // It has reported none, so it has restarted.
            let id = assignment.id.get_or_insert_with(|| {
                self.last_id += 1;
                AssignmentId::new(self.last_id)
            });
            Some((*volume, *id))
        });
        own.collect()
    }

    fn assignment(&self, volume: &Volume) -> Option<&Assignment> {
        self.placements.get(&volume.id)?.assignment.as_ref()
    }

    /// Refuses a server whose assignment has ended.
    pub(crate) fn ensure_assigned(
        &self,
        volume: &Volume,
        server: &str,
        id: AssignmentId,
    ) -> Result<(), Refusal> {
        if self.assignment(volume).is_some_and(|it| it.server == server && it.id == Some(id)) {
            return Ok(());
        }
        Err(Refusal::fenced(format!(
            "the file system is not assigned to this server, wait for new orders: name={} \
             server={server} assignment={id}",
            volume.name
        )))
    }

    /// The server of a file system, or why it has none.
    pub(crate) fn server_of(&self, volume: &Volume) -> Result<String, Refusal> {
        if let Some(assignment) = self.assignment(volume) {
            return Ok(assignment.server.clone());
        }

        let name = &volume.name;
        Err(match self.placements.get(&volume.id).and_then(Placement::last_failure) {
            Some(failure) => {
                Refusal::precondition(format!("file system {name} is not served; {failure}"))
            }
            None => self.no_server(name.as_str()),
        })
    }

    /// The server whose turn it is among those that are up, for the snapshot `name`.
    pub(crate) fn any_server(&self, turn: u64, name: &str) -> Result<String, Refusal> {
        let up = Vec::from_iter(self.servers.up());
        let at = turn.checked_rem(up.len() as u64).ok_or_else(|| self.no_server(name))?;
        Ok(up[at as usize].to_owned())
    }

    fn no_server(&self, name: &str) -> Refusal {
        if self.servers.is_starting() {
            Refusal::unavailable(format!(
                "no file server has reported to the new metadata leader yet, try again: name={name}"
            ))
        } else {
            Refusal::precondition(format!("{NO_SERVER}: name={name}"))
        }
    }

    /// Whether the holder of the newest session is up, and past its grace period.
    pub(crate) fn is_served(&self, volume: &Volume) -> bool {
        let report =
            self.placements.get(&volume.id).and_then(|it| it.report(&self.servers, volume.id));
        report.is_some_and(|it| it.stage == Stage::Serving && it.epoch == volume.epoch)
    }

    pub(crate) fn note_waiting(&mut self, volume: VolumeId, mount: WaitingMount) {
        let Some(Placement { waiting, .. }) = self.placements.get_mut(&volume) else { return };
        waiting.retain(|known| (&known.host, &known.path) != (&mount.host, &mount.path));
        if waiting.len() < WAITING_MAX {
            waiting.push(mount);
        }
    }

    /// A file system as of the last [`Self::decide`].
    pub(crate) fn status(&self, volume: &Volume) -> FileSystemStatus {
        let Some(placement) = self.placements.get(&volume.id) else {
            return FileSystemStatus::default();
        };
        let report = placement.report(&self.servers, volume.id);
        let stage = match placement.assignment {
            Some(_) => report.map_or(Stage::Opening, |it| it.stage),
            None if volume.session.is_some() || !placement.waiting.is_empty() => Stage::Waiting,
            None => Stage::Closed,
        };
        let failure =
            placement.last_failure().filter(|_| !matches!(stage, Stage::Grace | Stage::Serving));
        let obstacle = report.and_then(|it| it.obstacle.clone()).or(failure);

        FileSystemStatus {
            stage,
            server: placement.assignment.as_ref().map(|it| it.server.clone()),
            obstacle: obstacle.or_else(|| (stage == Stage::Waiting).then(|| NO_SERVER.to_owned())),
            usage: placement.usage,
            mounts: report.map_or(0, |it| it.mounts),
            silent_mounts: report.map_or(0, |it| it.silent_mounts),
            waiting: placement.waiting.clone(),
        }
    }
}
