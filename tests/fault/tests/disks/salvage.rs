//! Copysets lose their quorum for good, and `spline cluster salvage` lets them go on.

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use spline_fault::block;
use spline_fault::operator::{
    ensure_refused, forget, insist, list, pull_disk, stop, wait_for_warning, wait_until_healthy,
};
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::nbd::{Connection, Kind};
use spline_harness::{Cluster, Export, Shape, wait_until};

/// Distance between the blocks of a [`Disk`]: a chunk, so that each is in another copyset.
const STRIDE: u64 = 16 << 20;
const BLOCKS: u64 = 3;

/// An open volume with one block in each of its copysets.
pub(crate) struct Disk {
    export: Export,
    client: Connection,
}

impl Disk {
    /// Makes the volume, and writes version 1 of each block.
    pub(crate) fn create(cluster: &Cluster, name: &str) -> anyhow::Result<Self> {
        cluster.create_volume(name, &(BLOCKS * STRIDE).to_string())?;
        let mut disk = Self::open(cluster, name)?;
        disk.write_all(1)?;
        Ok(disk)
    }

    fn open(cluster: &Cluster, name: &str) -> anyhow::Result<Self> {
        let export = cluster.export(name, false)?;
        let client = Connection::open(&export.socket, name, RECOVERY_LIMIT)?;
        Ok(Self { export, client })
    }

    fn write(&mut self, number: u64, version: u64) -> anyhow::Result<()> {
        let data = block::fill(number, version);
        self.client.succeed(Kind::Write, number * STRIDE, data.len() as u32, &data).map(drop)
    }

    pub(crate) fn write_all(&mut self, version: u64) -> anyhow::Result<()> {
        (0..BLOCKS).try_for_each(|number| self.write(number, version))
    }

    pub(crate) fn ensure_has(&mut self, version: u64) -> anyhow::Result<()> {
        for number in 0..BLOCKS {
            let data =
                self.client.succeed(Kind::Read, number * STRIDE, block::BYTES as u32, &[])?;
            let found = block::read(number, &data).map_err(anyhow::Error::msg)?;
            ensure!(found == version, "block={number} version={found} expected={version}");
        }
        Ok(())
    }

    fn close(mut self, cluster: &Cluster) -> anyhow::Result<()> {
        self.client.close()?;
        self.export.nebd.terminate(RECOVERY_LIMIT)?;
        wait_until("the session to end", RECOVERY_LIMIT, || {
            let info = cluster.spline(&["volume", "info", &self.export.volume])?;
            Ok(info["session"].is_null().then_some(()))
        })
    }
}

pub(crate) fn start() -> anyhow::Result<Cluster> {
    Cluster::start_as(&Shape { copysets: Some(3), ..Shape::default() })
}

fn wait_until_all_have_closed_volumes(cluster: &Cluster) -> anyhow::Result<()> {
    wait_until("all replicas to have the closed volumes", RECOVERY_LIMIT, || {
        let status = cluster.spline(&["cluster", "status"])?;
        let mut all = list(&status["chunkservers"]).iter();
        Ok(all.all(|server| server["has_closed_volumes"] == true).then_some(()))
    })
}

fn wait_for_health(cluster: &Cluster, volume: &str, health: &str) -> anyhow::Result<()> {
    wait_until("the health of a volume", RECOVERY_LIMIT, || {
        let info = cluster.spline(&["volume", "info", volume])?;
        ensure!(info["health"] == health, "{info}");
        Ok(Some(()))
    })
}

/// Gives chunkservers up. Returns the command that plans their salvage.
fn give_up(cluster: &Cluster, ids: &[u64]) -> anyhow::Result<Vec<String>> {
    let ids = Vec::from_iter(ids.iter().map(u64::to_string));
    for id in &ids {
        insist(cluster, &["cluster", "rm", id, "--lost", "--force"])?;
    }
    Ok([vec!["cluster".to_owned(), "salvage".to_owned()], ids].concat())
}

fn run(cluster: &Cluster, command: &[String], flags: &[&str]) -> anyhow::Result<Value> {
    cluster.spline(&Vec::from_iter(command.iter().map(String::as_str).chain(flags.iter().copied())))
}

fn verdicts(salvage: &Value) -> Value {
    let volumes = list(&salvage["volumes"]).iter();
    volumes.map(|it| (it["name"].as_str().unwrap_or_default(), it["verdict"].clone())).collect()
}

#[test]
fn a_lagging_survivor_goes_on_and_each_volume_gets_its_verdict() -> anyhow::Result<()> {
    let mut cluster = start()?;
    let lost = [cluster.chunkserver_id(1)?, cluster.chunkserver_id(2)?];
    let (mut web, mut db) = (Disk::create(&cluster, "web")?, Disk::create(&cluster, "db")?);
    cluster.spline(&["snapshot", "create", "web@before"])?;
    web.write_all(2)?;
    Disk::create(&cluster, "cold")?.close(&cluster)?;
    wait_until_all_have_closed_volumes(&cluster)?;

    // The survivor misses one write of an open volume, and the whole life of another volume.
    cluster.chunkservers[0].kill9()?;
    db.write(1, 2)?;
    Disk::create(&cluster, "late")?.close(&cluster)?;
    wait_for_health(&cluster, "web", "degraded")?;
    cluster.chunkservers[1].kill9()?;
    cluster.chunkservers[2].kill9()?;
    cluster.chunkservers[0].start()?;
    cluster.chunkserver_id(0)?;
    wait_for_health(&cluster, "web", "unavailable")?;
    let paused = std::thread::spawn(move || web.write(0, 2).map(|()| web));

    ensure_refused(&cluster, &["cluster", "salvage", &lost[0].to_string()], "within a minute")?;
    let salvage = give_up(&cluster, &lost)?;
    let warning = wait_for_warning(&cluster, "quorum_lost")?;
    ensure!(warning["severity"] == "critical", "{warning}");
    let expected = json!({"cold": "intact", "db": "lost", "late": "unknown", "web": "intact"});
    let plan = run(&cluster, &salvage, &[])?;
    ensure!(verdicts(&plan) == expected && plan["done"] == false, "{plan}");
    ensure!(!paused.is_finished(), "a plan changes nothing");

    let done = run(&cluster, &salvage, &["--yes"])?;
    ensure!(verdicts(&done) == expected && done["done"] == true, "{done}");
    let mut web = paused.join().ok().context("the client has panicked")??;
    web.ensure_has(2)?;
    Disk::open(&cluster, "cold")?.ensure_has(1)?;
    Disk::open(&cluster, "web@before")?.ensure_has(1)?;
    wait_for_health(&cluster, "web", "last_replica")?;

    // Its guest must not go on as if it had its write.
    ensure!(db.ensure_has(1).is_err(), "the session of a lost volume is served");
    db.export.nebd.kill9()?;
    let losses = cluster.spline(&["volume", "losses", "db"])?;
    ensure!(losses["ranges"] == json!([{"offset": STRIDE, "length": block::BYTES}]), "{losses}");
    let mut db = Disk::open(&cluster, "db")?;
    db.ensure_has(1)?;
    ensure!(db.write(0, 3).is_err(), "a lost volume is written");
    wait_for_warning(&cluster, "lost_data")?;
    db.close(&cluster)?;
    cluster.spline(&["volume", "accept-loss", "db"])?;
    Disk::open(&cluster, "db")?.write_all(3)?;

    for at in [1, 2] {
        let returned = &mut cluster.chunkservers[at];
        returned.start()?;
        let status = returned.wait_for_end(RECOVERY_LIMIT)?;
        ensure!(!status.success() && returned.log_tail().contains("is banned"), "{status}");
        cluster.add_chunkserver_in(at + 1, "")?;
    }
    wait_until_healthy(&cluster)?;
    lost.into_iter().try_for_each(|id| forget(&cluster, id))?;

    // The new replicas have it all.
    stop(&mut cluster.chunkservers[0])?;
    web.ensure_has(2)
}

#[test]
fn copysets_without_a_replica_begin_empty() -> anyhow::Result<()> {
    let mut cluster = start()?;
    let lost = [0, 1, 2].map(|at| cluster.chunkserver_id(at)).into_iter();
    let lost = lost.collect::<anyhow::Result<Vec<_>>>()?;
    Disk::create(&cluster, "old")?.close(&cluster)?;
    cluster.spline(&["snapshot", "create", "old@base"])?;
    cluster.spline(&["clone", "old@base", "copy"])?;
    (0..3).try_for_each(|at| pull_disk(&mut cluster, at))?;

    let salvage = give_up(&cluster, &lost)?;
    let refused = run(&cluster, &salvage, &["--yes"]).expect_err("there is no disk");
    ensure!(format!("{refused:#}").contains("add a disk first"), "{refused:#}");
    let newcomer = cluster.add_chunkserver_in(1, "")?;
    let done = run(&cluster, &salvage, &["--yes"])?;
    ensure!(verdicts(&done) == json!({"copy": "lost", "old": "lost"}), "{done}");
    ensure!(done["volumes"][1]["bytes"] == BLOCKS * STRIDE, "{done}");
    ensure!(run(&cluster, &salvage, &["--yes"])?["copysets"] == 0, "a repetition does something");

    // Whether or not it has begun.
    cluster.chunkservers[newcomer].restart()?;
    Disk::open(&cluster, "old")?.ensure_has(0)?;
    let mut new = Disk::create(&cluster, "new")?;
    cluster.chunkservers[newcomer].restart()?;
    new.ensure_has(1)
}
