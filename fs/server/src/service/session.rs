//! One assignment from its order to its end: opens the volume, formats a new one, runs the file
//! system on it, and gives the volume back.
//!
//! After a failure the assignment ends with an obstacle. The metadata server then tries other
//! servers, and after a pause this one again. Must never know what mounts ask.

use super::assignments::{Assignment, Phase};
use super::cluster_tier::{ClusterTier, Writer};
use super::renewable_volume::RenewableVolume;
use super::snapshots::Snapshots;
use crate::file_system::{End, FileSystem, Opening, State, Status};
use crate::metrics::Metrics;
use crate::storage;
use crate::tier_link::TierStatus;
use crate::volume::{Lender, Volume};
use spline_backup::Stores;
use spline_client::{ClusterClient, FileSystemSession, MetaError, SessionOptions};
use spline_files::Origin;
use spline_rpc::mds::{self as pb};
use spline_rpc::metadata_leader::{Call, Repeat};
use spline_types::{AssignmentId, Fault, VolumeName};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Pause before the metadata server is asked again: less than an election takes.
const PAUSE: Duration = Duration::from_millis(250);
/// Longest wait for the last commit. Without it, mounts replay their changes to the next server.
/// The file system itself waits longer, so `End::Stopped` in time means that it has committed.
const COMMIT_LIMIT: Duration = Duration::from_secs(2);
/// Longest wait for the metadata server to close a session while this server stops.
const CLOSE_LIMIT: Duration = Duration::from_secs(2);
/// A call that is still refused after so long ends the assignment. Two failed fences take longer.
const REFUSAL_LIMIT: Duration = Duration::from_secs(8);
/// Time between two proofs of [`Session::until_cut_off`], and the limit of each.
const PROOF_PERIOD: Duration = Duration::from_secs(5);
/// So many of them must fail in a row. One also fails if this process is suspended.
const FAILED_PROOFS_MAX: u32 = 2;

const CUT_OFF: &str = "no chunkserver of its volume answers this file server; check its network, \
                       and see `spline cluster status --copysets`";

pub(super) struct Session {
    pub(super) assignment: Assignment,
    pub(super) client: ClusterClient,
    pub(super) stores: Arc<Stores>,
    pub(super) snapshots: Snapshots,
    pub(super) holder: String,
    pub(super) fence_every: Duration,
    pub(super) metrics: Arc<Metrics>,
}

impl Session {
    pub(super) async fn run(self) {
        let mut tier = None;
        let end = match self.while_assigned(self.open()).await {
            Ok(opened) => self.run_on(opened, &mut tier).await,
            Err(end) => end,
        };

        let name = self.name();
        match &end {
            End::Idle | End::Stopped => tracing::info!(name, "file system is closed"),
            End::Fenced => tracing::warn!(name, "file system was taken from this server"),
            End::Failed(error) | End::Damaged(error) => {
                tracing::error!(name, error, "file system can not be served");
            }
        }
        let obstacle =
            if let End::Failed(why) | End::Damaged(why) = end { Some(why) } else { None };
        self.assignment.enter(Phase::Closed { obstacle, tier });
    }

    fn name(&self) -> String {
        self.assignment.order.borrow().name.clone()
    }

    async fn open(&self) -> Result<FileSystemSession, End> {
        let name = self.name().parse::<VolumeName>().map_err(failed)?;
        let assignment = Some(AssignmentId::new(self.assignment.order.borrow().assignment));
        let options = SessionOptions { assignment, ..SessionOptions::default() };
        self.persist(|| self.client.open_file_system(&name, &self.holder, options)).await
    }

    /// Leaves the last status of the tier in `tier`, if the file system has become idle.
    async fn run_on(&self, opened: FileSystemSession, tier: &mut Option<TierStatus>) -> End {
        let FileSystemSession { writer, generation, may_format, given_back } = opened;
        let origin = Origin { volume: writer.volume().get(), generation };
        let order = self.assignment.order.clone();
        let volume = Arc::new(RenewableVolume::new(writer, order, self.holder.clone()));

        let run = async {
            match self.while_assigned(self.start(&volume, origin, may_format)).await {
                Ok(file_system) => {
                    let end = self.serve(&volume, &file_system).await;
                    let last = file_system.status().borrow().clone();
                    let may_close = may_close(&end, &last, given_back);
                    *tier = last.tier.filter(|_| end == End::Idle);
                    (end, may_close)
                }
                Err(end) => (end, given_back),
            }
        };
        let (end, may_close) = tokio::select! {
            biased;
            ended = run => ended,
            () = self.until_cut_off(&volume) => (failed(CUT_OFF), false),
        };

        // This also ends a file system that still runs.
        volume.leave();
        if may_close {
            self.close(&volume).await;
        }
        end
    }

    /// Returns when the chunkservers do not answer, and the metadata server can try another server.
    /// The file system's own proofs can not tell: its thread may be blocked on a page.
    async fn until_cut_off(&self, volume: &RenewableVolume) {
        let mut failures = 0;
        while failures < FAILED_PROOFS_MAX {
            let next = Instant::now() + PROOF_PERIOD;
            let is_proven = timeout(PROOF_PERIOD, volume.prove()).await == Ok(Ok(()));
            failures = if is_proven || !self.has_quorums().await { 0 } else { failures + 1 };
            tokio::time::sleep_until(next).await;
        }
    }

    /// Whether the metadata server sees a quorum in each copyset of the volume. Without that no
    /// other server could take over, and a salvage needs this session's evidence.
    async fn has_quorums(&self) -> bool {
        let (request, cluster) =
            (pb::GetVolumeRequest { name: self.name() }, self.client.cluster_id());
        let call = Call { cluster: cluster.as_ref(), repeat: Repeat::Harmless };
        let answer = self.client.metadata_leader().ask(call, pb::volumes::Get, request).await;
        answer.is_ok_and(|it| !matches!(&*it.message.health, "unavailable" | "unknown"))
    }

    async fn start(
        &self,
        volume: &Arc<RenewableVolume>,
        origin: Origin,
        may_format: bool,
    ) -> Result<FileSystem, End> {
        if may_format {
            if !storage::is_formatted(volume.clone()).await.map_err(failed)? {
                storage::format(volume.clone(), origin).await.map_err(failed)?;
            }
            let writer = volume.current();
            self.persist(|| self.client.mark_formatted(writer.volume(), writer.epoch())).await?;
        }

        let writer =
            Some(Writer { volume: Arc::clone(volume), order: self.assignment.order.clone() });
        let (client, stores) = (self.client.clone(), Arc::clone(&self.stores));
        let opening = Opening {
            name: self.name(),
            cluster: self.client.cluster_id().map(|id| id.to_string()).unwrap_or_default(),
            origin,
            tier: ClusterTier::new(client, stores, origin, volume.current().key(), writer),
            is_snapshot: false,
            snapshots: Some(self.snapshots.directories(self.assignment.order.clone())),
            fence_every: self.fence_every,
            metrics: Arc::clone(&self.metrics),
        };
        FileSystem::start(volume.clone(), opening)
            .map_err(|error| failed(format!("can not start the file system's thread: {error}")))
    }

    async fn serve(&self, volume: &RenewableVolume, file_system: &FileSystem) -> End {
        let stop = async {
            self.assignment.follow(|order| volume.current().grown_to(order.size_bytes)).await;
            file_system.stop();
            tokio::time::sleep(COMMIT_LIMIT).await;
        };
        let follow_eras = volume.in_session(|writer| async move {
            writer.follow_eras(|| file_system.hold()).await;
            Err::<(), _>(Fault::Fenced)
        });
        tokio::select! {
            biased;
            end = file_system.ended() => end,
            end = self.report_changes(volume, file_system) => end,
            _ = follow_eras => {
                // Its mounts look for the new server as soon as their connections end.
                file_system.stop();
                End::Fenced
            }
            () = stop => End::Fenced,
        }
    }

    /// Cuts wait for the state and the epoch, and rollbacks for the last mount, so these are
    /// reported at once.
    async fn report_changes(&self, volume: &RenewableVolume, file_system: &FileSystem) -> End {
        let urgent = |status: &Status| (status.state, status.mounts);
        let (mut status, mut renewals) = (file_system.status(), volume.renewals());
        loop {
            let reported = urgent(&status.borrow());
            let open = Phase::Open { file_system: file_system.clone(), epoch: volume.epoch() };
            self.assignment.enter(open);

            let changed = async { status.wait_for(|it| urgent(it) != reported).await.is_ok() };
            let is_running = tokio::select! {
                is_running = changed => is_running,
                _ = renewals.changed() => true,
            };
            if !is_running {
                return file_system.ended().await;
            }
        }
    }

    async fn close(&self, volume: &RenewableVolume) {
        // New connections wait until it is closed, and their mounts then get a new assignment.
        self.assignment.enter(Phase::Opening { obstacle: None });
        let writer = volume.current();
        let mut close = std::pin::pin!(self.persist(|| writer.close()));
        let closed = match self.while_assigned(&mut close).await {
            Err(End::Stopped) => timeout(CLOSE_LIMIT, close).await.unwrap_or(Err(End::Stopped)),
            closed => closed,
        };
        if closed.is_err() {
            tracing::warn!(name = self.name(), "session can not be closed, its lease will run out");
        }
    }

    async fn while_assigned<T>(
        &self,
        work: impl Future<Output = Result<T, End>>,
    ) -> Result<T, End> {
        tokio::select! {
            biased;
            done = work => done,
            () = self.assignment.follow(|_| {}) => Err(End::Stopped),
        }
    }

    /// Repeats a call while the cluster is unavailable, and reports that as the obstacle. Only the
    /// wait for a metadata server has no limit, since no other server can take over without one.
    async fn persist<T, F>(&self, call: impl Fn() -> F) -> Result<T, End>
    where
        F: Future<Output = Result<T, MetaError>>,
    {
        let (mut obstacle, mut since) = (None, Instant::now());
        loop {
            let error = match call().await {
                Ok(answer) => return Ok(answer),
                // Another server may have the key.
                Err(error @ MetaError::Key(_)) => return Err(failed(error)),
                Err(error) => error,
            };
            if matches!(error, MetaError::Unreachable { .. }) {
                since = Instant::now();
            }
            match error.fault() {
                Fault::Unavailable(_) if since.elapsed() < REFUSAL_LIMIT => {}
                _ => return Err(failed(error)),
            }

            if obstacle.replace(error.to_string()) != obstacle {
                tracing::warn!(name = self.name(), %error, "file system waits for the cluster");
                self.assignment.enter(Phase::Opening { obstacle: obstacle.clone() });
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// A closed volume is cut, rolled back and deleted without asking. So the session stays if there
/// may be mounts. There were none if the session before was `given_back`.
fn may_close(end: &End, last: &Status, given_back: bool) -> bool {
    match (end, last.state) {
        (End::Idle, _) => true,
        (End::Stopped | End::Damaged(_), State::Serving) => last.mounts == 0,
        (End::Failed(_), State::Opening) => given_back,
        // No server could take replays, and a check needs a cut.
        (End::Damaged(_), State::Opening) => true,
        _ => false,
    }
}

fn failed(error: impl ToString) -> End {
    End::Failed(error.to_string())
}
