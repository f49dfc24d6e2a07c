//! What a file system does by the clock: proofs, the grace period, heartbeats, evictions of silent
//! mounts, growth and its status.
//!
//! The mounts' time is counted in ticks. So a server that was blocked or suspended blames no mount.

use super::engine::Engine;
use super::lending::FENCE_WAITS;
use super::shared::Shared;
use super::{State, Status, cleaner, tier};
use crate::mounts::{GRACE_PERIOD, Mount};
use crate::storage::{BatchNumber, StorageError};
use spline_files::ToMount;
use spline_process::clock::Moment;
use spline_types::Fault;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

const TICK: Duration = Duration::from_millis(250);
const PROOF_PERIOD: Duration = Duration::from_secs(1);
/// How long a proof holds: a tenth less than the grace period, for clocks that differ in speed.
const PROOF_VALIDITY: Duration = Duration::from_millis(4500);
/// Longest grace period for a mount that has returned, and still replays.
const REPLAY_LIMIT: Duration = Duration::from_secs(30);
/// A mount, a commit or a blocked thread is reported after so long.
pub(super) const REPORTED_AFTER: Duration = Duration::from_secs(5);
/// A mount that has been silent for so long is evicted, although nobody needs what it holds.
const SILENCE_LIMIT: Duration = Duration::from_secs(600);

pub(super) const NO_ANSWER: &str = "its volume does not answer; see `spline cluster status`";
const NO_RESERVE: &str = "its pool or tenant is full and has no reserve left, so not even files can \
                          be deleted; delete snapshots or other volumes, add a disk, or raise the \
                          tenant's limit; see `spline df`";

/// Proves again and again that no newer server has the volume.
pub(super) async fn prove(shared: Rc<Shared>) -> Result<Infallible, StorageError> {
    let io = shared.engine().store.io().clone();
    loop {
        let begun = Moment::now();
        match io.spawn(|io| io.prove()).await {
            Ok(()) => shared.update(|engine| engine.proven_until.set(begun + PROOF_VALIDITY)),
            Err(Fault::Fenced) => return Err(Fault::Fenced.into()),
            // The status tells if that lasts.
            Err(fault) => tracing::debug!(%fault, "a proof has failed"),
        }
        sleep(PROOF_PERIOD.saturating_sub(begun.elapsed())).await;
    }
}

pub(super) async fn run(
    shared: Rc<Shared>,
    publish: watch::Sender<Status>,
) -> Result<Infallible, StorageError> {
    drop_foreign_mounts(&shared).await?;
    shared.until(|engine| engine.is_proven(Moment::now())).await;

    let mut ticker = Ticker { publish, ..Ticker::default() };
    shared.update(|engine| {
        engine.status.state = State::Grace;
        ticker.tick(engine, Duration::ZERO, Moment::now())
    })?;
    loop {
        let all_are_back = shared.until(|engine| {
            let is_in_grace = engine.status.state == State::Grace && engine.may_change();
            is_in_grace && !engine.mounts.all.values().any(|mount| mount.is_awaited)
        });
        let passed = timeout(TICK, all_are_back).await.map_or(TICK, |()| Duration::ZERO);
        shared.update(|engine| ticker.tick(engine, passed, Moment::now()))?;
    }
}

/// A clone, a restored backup and a volume after a rollback have the mounts of another history.
async fn drop_foreign_mounts(shared: &Shared) -> Result<(), StorageError> {
    let origin = shared.engine().opening.origin;
    if shared.engine().tree().origin()? == origin {
        return Ok(());
    }

    let mounts = shared.engine().mounts.ids_of(|_| true);
    for id in mounts {
        shared.update(|engine| engine.mounts.drop_leases(id));
        shared.update_when(|engine| engine.store.has_room(), |engine| engine.remove(id)).await?;
    }
    shared.update(|engine| engine.maintain(|tree| tree.set_origin(origin)))
}

#[derive(Default)]
struct Ticker {
    publish: watch::Sender<Status>,
    /// The time in which mounts could be served.
    uptime: Duration,
    /// The last durable batch, and for how long a later one has not followed.
    durable: BatchNumber,
    stall: Duration,
    /// Those that the metric has counted.
    reserve_writes: u64,
}

impl Ticker {
    fn tick(
        &mut self,
        engine: &mut Engine,
        passed: Duration,
        now: Moment,
    ) -> Result<(), StorageError> {
        let store = &engine.store;
        let has_work = store.newest_batch() > self.durable || !store.has_room_for_requests();
        let is_stalled = has_work && store.durable_batch() == self.durable;
        self.stall = if is_stalled { self.stall + passed } else { Duration::ZERO };
        self.durable = store.durable_batch();

        engine.store.observe_pool(now);
        engine.store.pool.tick();
        let reserve_writes = engine.store.io().reserve_writes();
        engine.opening.metrics.reserve_writes.inc_by(reserve_writes - self.reserve_writes);
        self.reserve_writes = reserve_writes;

        engine.tier.follow_orders();
        engine.tier.downloads.prune(Instant::now());
        cleaner::hasten_for_tier(engine);

        engine.mounts.expire_leases(now);
        if engine.is_proven(now) {
            // No mount is welcomed while commits stall.
            let passed = if self.stall > TICK { Duration::ZERO } else { passed };
            self.uptime += passed;
            for mount in engine.mounts.all.values_mut() {
                mount.silence += passed;
                mount.age += passed;
                mount.send(&ToMount::Heartbeat);
            }
        }

        if engine.may_change() {
            let size = engine.store.io().size();
            engine.maintain(|tree| tree.grow(size))?;
            self.end_grace(engine)?;
            // The mount of a snapshot may return, or go on at another server, and loses nothing.
            let is_snapshot = engine.opening.is_snapshot;
            let is_gone = |it: &Mount| {
                it.silence >= SILENCE_LIMIT
                    || (is_snapshot && !it.is_connected() && it.is_presumed_dead())
            };
            if let Some(id) = engine.mounts.ids_of(is_gone).first() {
                engine.evict(*id, "it has been silent for too long")?;
            }
            if let Some(id) = engine.mounts.replaced() {
                engine.evict(id, "its host has mounted again")?;
            }
        }
        self.report(engine, now)
    }

    fn end_grace(&self, engine: &mut Engine) -> Result<(), StorageError> {
        let mut awaited = engine.mounts.all.values().filter(|mount| mount.is_awaited);
        let may_come = awaited.any(|mount| {
            let is_replaying = mount.is_connected() && mount.silence < GRACE_PERIOD;
            self.uptime < if is_replaying { REPLAY_LIMIT } else { GRACE_PERIOD }
        });
        if may_come || engine.status.state != State::Grace {
            return Ok(());
        }

        // Others change files from now on, so no later server may take these mounts' replays.
        let missing = engine.mounts.ids_of(|mount| mount.is_awaited);
        engine
            .maintain(|tree| missing.iter().try_for_each(|id| tree.set_missed_grace(*id, true)))?;
        for mount in engine.mounts.all.values_mut().filter(|mount| mount.is_awaited) {
            mount.is_awaited = false;
            mount.replace_connection(None);
        }

        engine.status.state = State::Serving;
        let (volume, mounts) = (&engine.opening.name, engine.mounts.all.len());
        tracing::info!(volume, mounts, missing = missing.len(), "file system is served");
        Ok(())
    }

    fn report(&self, engine: &mut Engine, now: Moment) -> Result<(), StorageError> {
        let obstacle = match engine.store.io().refusal() {
            Some(Fault::NoSpace) => Some(format!("commits wait: {NO_RESERVE}")),
            Some(fault) => Some(format!("commits wait: {fault}: {}", fault.remedy())),
            None if self.stall >= REPORTED_AFTER || !engine.is_proven(now) => {
                Some(NO_ANSWER.into())
            }
            None => {
                let is_needed = engine.mounts.all.values().any(|mount| mount.waits_for_space());
                (is_needed && engine.lending.has_failed).then(|| FENCE_WAITS.into())
            }
        };
        if obstacle.is_some() && obstacle != engine.status.obstacle {
            tracing::warn!(volume = engine.opening.name, obstacle, "mounts wait");
        }

        let tier = tier::status(engine, now);
        let [old, new] = [&engine.status.tier, &tier].map(|it| it.as_ref()?.obstacle.as_ref());
        if new.is_some() && new != old {
            tracing::warn!(volume = engine.opening.name, obstacle = new, "the tier is hindered");
        }

        let (usage, is_space_low) = (engine.tree().usage()?, engine.tree().is_space_low()?);
        let retired_bytes = engine.tree().retired_bytes()?;
        engine.is_space_low = is_space_low;
        engine.status = Status {
            obstacle,
            usage,
            retired_bytes,
            tier,
            mounts: engine.mounts.all.len() as u32,
            silent_mounts: engine.mounts.ids_of(|it| it.silence >= REPORTED_AFTER).len() as u32,
            ..engine.status
        };

        let (new, metrics) = (&engine.status, &engine.opening.metrics);
        let old = self.publish.send_replace(new.clone());
        metrics.queries.inc_by(new.queries - old.queries);
        metrics.changes.inc_by(new.changes - old.changes);
        metrics.read_bytes.inc_by(new.read_bytes - old.read_bytes);
        metrics.written_bytes.inc_by(new.written_bytes - old.written_bytes);
        Ok(())
    }
}
