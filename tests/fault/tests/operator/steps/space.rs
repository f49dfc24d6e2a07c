//! How the operator fills small disks and frees them again. The ballast is not in the model.

use super::Operator;
use crate::site::Disks;
use anyhow::{Context, bail, ensure};
use rand::RngExt;
use rand::seq::IndexedRandom;
use spline_fault::free_space::FreeSpace;
use spline_fault::operator::list;
use spline_fault::workload::RECOVERY_LIMIT;
use spline_fault::{retry, volume_io};
use spline_harness::nbd::{Connection, Kind, errno};
use spline_harness::wait_calmly;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

const POOLS: [&str; 2] = ["default", "cold"];
const MIB: u32 = 1 << 20;
/// More than a disk has.
const BALLAST_MIB: u32 = 1024;
/// What is discarded of a full disk: nothing, or so much that only background work must pause.
const DISCARDED_MIB: [u32; 3] = [0, 0, 16];
/// The chances of a step to begin by filling the disks, or by freeing them.
const FILL_CHANCE: f64 = 0.3;
const FREE_CHANCE: f64 = 0.05;
/// A run gets extra time until so many steps have begun on full disks.
const STEPS_WITH_BALLAST_WANTED: u64 = 20;
/// A disk has room again when it has lost its ballast.
const ROOMY_PERCENT: u64 = 60;
/// For so long a file server may not know that there is room again.
const NEWS_DELAY: Duration = Duration::from_secs(5);

/// How full the disks are, and have been.
pub(super) struct Space {
    pub(super) disks: Disks,
    free_space: Arc<FreeSpace>,
    /// The volumes that fill them now.
    ballast: Vec<String>,
    steps_with_ballast: u64,
    /// Of commands, for space.
    refusals: u64,
}

impl Space {
    pub(super) fn new(disks: Disks) -> Self {
        let (free_space, ballast) = Default::default();
        Self { disks, free_space, ballast, steps_with_ballast: 0, refusals: 0 }
    }

    pub(super) fn free_space(&self) -> Arc<FreeSpace> {
        Arc::clone(&self.free_space)
    }

    /// True on large disks.
    pub(super) fn was_full_enough(&self) -> bool {
        !self.disks.are_small() || self.steps_with_ballast >= STEPS_WITH_BALLAST_WANTED
    }

    pub(super) fn note_refusal(&mut self, why: &str) {
        self.refusals += u64::from(["full", "no space left"].iter().any(|it| why.contains(it)));
    }
}

impl fmt::Display for Space {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "steps_on_full_disks={} refused={}", self.steps_with_ballast, self.refusals)
    }
}

impl Operator {
    /// Called before each step.
    pub(super) fn change_fill(&mut self) -> anyhow::Result<()> {
        if !self.space.disks.are_small() {
            return Ok(());
        }
        if !self.space.ballast.is_empty() {
            self.space.steps_with_ballast += 1;
            return if self.random.random_bool(FREE_CHANCE) { self.make_room() } else { Ok(()) };
        }

        if self.random.random_bool(FILL_CHANCE) {
            // Mostly both pools.
            let all = [&POOLS[..], &POOLS[..], &POOLS[..1], &POOLS[1..]];
            for pool in *all.choose(&mut self.random).context("no pools")? {
                let discarded = *DISCARDED_MIB.choose(&mut self.random).context("no sizes")?;
                self.fill(pool, discarded)?;
            }
        }
        Ok(())
    }

    /// Writes to a new volume until that is refused, and then discards some of it.
    fn fill(&mut self, pool: &str, discarded_mib: u32) -> anyhow::Result<()> {
        let name = format!("ballast-{pool}");
        self.story.push(format!("pool {pool} is filled, and {discarded_mib} MiB are discarded"));
        self.space.free_space.runs_short();
        self.site.look(&format!("volume create {name} {BALLAST_MIB}M --pool {pool}"))?;
        self.space.ballast.push(name.clone());
        if self.space.disks.are_coded() {
            // Coding it would make room again.
            self.site.look(&format!("volume set {name} code=off"))?;
        }

        let cluster = &self.site.cluster;
        let export = cluster.export(&name, false)?;
        let (mut client, mut written) = (export.connect()?, 0);
        // Garbage that is given up makes room again.
        retry("a full disk", || {
            write_until_refused(&mut client, &mut written)?;
            ensure!(cluster.status()?.servers.iter().any(|it| it.full), "the status shows none");
            Ok(())
        })?;

        if discarded_mib > 0 {
            client.succeed(Kind::Trim, 0, discarded_mib * MIB, &[])?;
        }
        client.close()?;
        volume_io::close(cluster, export)?;
        cluster.wait_for_heartbeats()
    }

    /// Deletes the ballast, which must work at any fill. Steps call this if they wait for space.
    pub(super) fn make_room(&mut self) -> anyhow::Result<()> {
        if self.space.ballast.is_empty() {
            return Ok(());
        }
        self.story.push("the ballast is deleted".to_owned());
        for name in &self.space.ballast {
            self.site.look(&format!("volume rm {name} --yes --purge"))?;
        }

        wait_calmly("the space to come back", RECOVERY_LIMIT, || {
            let status = self.site.cluster.status_json()?;
            for disk in list(&status["chunkservers"]) {
                let [used, capacity] =
                    ["used_bytes", "capacity_bytes"].map(|it| disk[it].as_u64().unwrap_or(0));
                ensure!(disk["full"] != true && used * 100 < capacity * ROOMY_PERCENT, "{disk}");
            }
            Ok(list(&status["chunkservers"]).first().map(drop))
        })?;
        self.site.cluster.wait_for_heartbeats()?;

        self.forget_purged()?;
        self.space.ballast.clear();
        self.space.free_space.comes_back(Instant::now() + NEWS_DELAY);
        Ok(())
    }

    /// The trash is given up while disks are nearly full, and only then.
    pub(super) fn forget_purged(&mut self) -> anyhow::Result<()> {
        if !self.space.ballast.is_empty() {
            let trash = self.site.look("trash ls")?;
            self.model.trash.retain(|id, _| list(&trash).iter().any(|it| it["id"] == *id));
        }
        Ok(())
    }

    /// Fills all disks once more. Deleting must then make the cluster healthy and writable.
    pub(super) fn check_way_out(&mut self) -> anyhow::Result<()> {
        if !self.space.disks.are_small() {
            return Ok(());
        }
        ensure!(self.space.steps_with_ballast > 0, "no step has met a full disk, run for longer");
        self.make_room()?;
        POOLS.iter().try_for_each(|pool| self.fill(pool, 0))?;
        let said = self.site.spline(0, &["volume", "move", "ballast-default", "--pool", "cold"])?;
        ensure!(said.as_ref().is_err_and(|why| why.contains("has room for")), "{said:?}");
        self.make_room()?;

        let cluster = &self.site.cluster;
        for pool in POOLS {
            self.site.look(&format!("volume create probe-{pool} 8M --pool {pool}"))?;
            volume_io::write(cluster, &format!("probe-{pool}"), 0, &vec![1; 8 << 20])?;
        }
        wait_calmly("healthy copysets", RECOVERY_LIMIT, || {
            let status = cluster.status_json()?;
            let is_healthy = list(&status["copysets"]).iter().all(|it| it["state"] == "healthy");
            let is_full = list(&status["warnings"]).iter().any(|it| it["kind"] == "full");
            ensure!(is_healthy && !is_full, "{}", status["warnings"]);
            Ok(list(&status["copysets"]).first().map(drop))
        })
    }
}

/// Appends to the `written` MiB of a volume.
fn write_until_refused(client: &mut Connection, written: &mut u32) -> anyhow::Result<()> {
    let data = vec![7; MIB as usize];
    while *written < BALLAST_MIB {
        match client.call(Kind::Write, u64::from(*written) * u64::from(MIB), MIB, &data)?.0 {
            0 => *written += 1,
            errno::ENOSPC => return Ok(()),
            other => bail!("neither written nor refused for want of space: errno={other}"),
        }
    }
    bail!("the disk is larger than the ballast")
}
