//! Copysets lose their quorum for good, and `spline cluster salvage` restarts them.

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use spline_fault::nvme_load;
use spline_fault::operator::{
    ensure_refused, forget, insist, list, pull_disk, stop, wait_for_warning, wait_until_healthy,
};
use spline_fault::workload::RECOVERY_LIMIT;
use spline_fault::{block, eventually, retry};
use spline_harness::nbd::Connection;
use spline_harness::nvme::{Command, INACCESSIBLE};
use spline_harness::{Cluster, Export, Process, Shape, ensure_error};

/// Distance between the blocks of a [`Disk`]: a chunk, so that each is in another copyset.
const STRIDE: u64 = 16 << 20;
const BLOCKS: u64 = 3;
/// Operations of NVMe.
const WRITE: u8 = 1;
const READ: u8 = 2;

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
        let client = export.connect()?;
        Ok(Self { export, client })
    }

    fn write(&mut self, number: u64, version: u64) -> anyhow::Result<()> {
        let data = block::fill(number, version);
        self.client.write(number * STRIDE, &data)
    }

    pub(crate) fn write_all(&mut self, version: u64) -> anyhow::Result<()> {
        (0..BLOCKS).try_for_each(|number| self.write(number, version))
    }

    pub(crate) fn ensure_has(&mut self, version: u64) -> anyhow::Result<()> {
        for number in 0..BLOCKS {
            let data = self.client.read(number * STRIDE, block::BYTES as u32)?;
            let found = block::read(number, &data).map_err(anyhow::Error::msg)?;
            ensure!(found == version, "block={number} version={found} expected={version}");
        }
        Ok(())
    }

    fn close(mut self, cluster: &Cluster) -> anyhow::Result<()> {
        self.client.close()?;
        self.export.nebd.terminate(RECOVERY_LIMIT)?;
        cluster.wait_until_closed(&self.export.volume)
    }
}

pub(crate) fn start() -> anyhow::Result<Cluster> {
    Cluster::start_as(&Shape { copysets: Some(3), ..Shape::default() })
}

fn wait_until_all_have_closed_volumes(cluster: &Cluster) -> anyhow::Result<()> {
    eventually("all replicas to have the closed volumes", || {
        let status = cluster.spline(&["cluster", "status"])?;
        let mut all = list(&status["chunkservers"]).iter();
        Ok(all.all(|server| server["has_closed_volumes"] == true))
    })
}

fn wait_for_health(cluster: &Cluster, volume: &str, health: &str) -> anyhow::Result<()> {
    retry("the health of a volume", || {
        let info = cluster.spline(&["volume", "info", volume])?;
        ensure!(info["health"] == health, "{info}");
        Ok(())
    })
}

fn wait_until_only_volumes_use_space(cluster: &Cluster) -> anyhow::Result<()> {
    retry("the chunks of the purged volume to be freed", || {
        let (pools, volumes) = (cluster.spline(&["df"])?, cluster.spline(&["volume", "ls"])?);
        let stored: u64 = list(&volumes).iter().filter_map(|it| it["bytes_stored"].as_u64()).sum();
        ensure!(
            pools[0]["complete"] == true && pools[0]["used_bytes"] == stored,
            "{pools} {volumes}"
        );
        Ok(())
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
    // The ranges must be the guest's, whatever is stored.
    let mut cluster = start()?.encrypted()?;
    let lost = [cluster.chunkserver_id(1)?, cluster.chunkserver_id(2)?];
    let (mut web, mut db) = (Disk::create(&cluster, "web")?, Disk::create(&cluster, "db")?);
    cluster.spline(&["snapshot", "create", "web@before"])?;
    web.write_all(2)?;
    Disk::create(&cluster, "cold")?.close(&cluster)?;
    Disk::create(&cluster, "purged")?.close(&cluster)?;
    wait_until_all_have_closed_volumes(&cluster)?;

    // The survivor misses a write of an open volume, a deletion, and the whole life of a volume.
    cluster.chunkservers[0].kill9()?;
    cluster.spline(&["volume", "rm", "purged", "--purge", "--yes"])?;
    db.write(1, 2)?;
    Disk::create(&cluster, "late")?.close(&cluster)?;
    wait_for_health(&cluster, "web", "degraded")?;
    wait_until_only_volumes_use_space(&cluster)?;
    cluster.chunkservers[1].kill9()?;
    cluster.chunkservers[2].kill9()?;
    cluster.chunkservers[0].start()?;
    cluster.chunkserver_id(0)?;
    wait_for_health(&cluster, "web", "unavailable")?;
    let paused = std::thread::spawn(move || web.write(0, 2).map(|()| web));

    ensure_refused(&cluster, &["cluster", "salvage", &lost[0].to_string()], "within a minute")?;
    let advice =
        format!("spline cluster salvage {} {}", lost[0].min(lost[1]), lost[0].max(lost[1]));
    retry("both chunkservers to be named", || {
        let warning = wait_for_warning(&cluster, "unavailable")?;
        ensure!(warning["text"].as_str().is_some_and(|text| text.ends_with(&advice)), "{warning}");
        Ok(())
    })?;
    insist(&cluster, &["cluster", "rm", &lost[0].to_string(), "--lost"])?;
    for what in [&lost[1].to_string(), "zone=z3"] {
        let why = format!("{advice}, or add --force: volumes=web, db, cold, late");
        ensure_refused(&cluster, &["cluster", "rm", what, "--lost"], &why)?;
    }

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
    wait_for_warning(&cluster, "last_replica")?;
    wait_until_only_volumes_use_space(&cluster)?;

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
fn an_nvme_host_does_not_go_on_with_a_volume_that_has_lost_its_write() -> anyhow::Result<()> {
    let mut cluster = start()?;
    let lost = [cluster.chunkserver_id(1)?, cluster.chunkserver_id(2)?];
    cluster.create_volume("vm", "16M")?;
    let portal = cluster.start_portal("portal1", &cluster.gateway_socket())?;
    let paths = nvme_load::export(&cluster, "vm", &[portal.address])?;
    let mut host = nvme_load::optimized(&paths)?;
    host.io.succeed(Command::io(WRITE, 0, 512), &mut [1; 512])?;

    cluster.chunkservers[0].kill9()?;
    host.io.succeed(Command::io(WRITE, 0, 512), &mut [2; 512])?;
    cluster.chunkservers[1..].iter_mut().try_for_each(Process::kill9)?;
    cluster.chunkservers[0].start()?;
    cluster.chunkserver_id(0)?;
    let done = run(&cluster, &give_up(&cluster, &lost)?, &["--yes"])?;
    ensure!(done["volumes"][0]["verdict"] != "intact", "{done}");

    let mut read = || anyhow::Ok(host.io.call(Command::io(READ, 0, 512), &mut [0; 512])?.status);
    ensure!(read()? == INACCESSIBLE);
    wait_for_warning(&cluster, "nvme_unserved")?;
    ensure!(read()? == INACCESSIBLE);

    drop(host);
    cluster.spline(&["volume", "accept-loss", "vm"])?;
    nvme_load::optimized(&paths)?.io.succeed(Command::io(WRITE, 0, 512), &mut [3; 512]).map(drop)
}

#[test]
fn clones_whose_flatten_is_lost_read_their_parent_or_else_zeros() -> anyhow::Result<()> {
    let mut cluster = start()?.encrypted()?;
    let _worker = cluster.start_worker("")?;
    let lost = [cluster.chunkserver_id(1)?, cluster.chunkserver_id(2)?];
    Disk::create(&cluster, "image")?.close(&cluster)?;
    // Each with the version that it has afterwards.
    let clones = [("child", 1), ("orphan", 0)];
    for (name, _) in clones {
        insist(&cluster, &["snapshot", "create", &format!("image@{name}")])?;
        insist(&cluster, &["clone", &format!("image@{name}"), name])?;
        // Its first chunk gets a clone bitmap, in which the first block is a gap.
        let mut clone = Disk::open(&cluster, name)?;
        clone.client.write(1 << 16, &[7; 4096])?;
        clone.close(&cluster)?;
    }
    wait_until_all_have_closed_volumes(&cluster)?;

    cluster.chunkservers[0].kill9()?;
    for (name, _) in clones {
        insist(&cluster, &["flatten", name])?;
        insist(&cluster, &["snapshot", "create", &format!("{name}@flat")])?;
    }
    insist(&cluster, &["snapshot", "rm", "image@orphan", "--yes"])?;
    eventually("the parent to be gone", || {
        let all = cluster.spline(&["snapshot", "ls", "image", "--all"])?;
        Ok(list(&all).len() == 1)
    })?;
    cluster.chunkservers[1..].iter_mut().try_for_each(Process::kill9)?;
    cluster.chunkservers[0].start()?;
    cluster.chunkserver_id(0)?;
    let done = run(&cluster, &give_up(&cluster, &lost)?, &["--yes"])?;
    let expected = json!({"child": "unknown", "image": "intact", "orphan": "unknown"});
    ensure!(verdicts(&done) == expected, "{done}");

    for (name, version) in clones {
        cluster.spline(&["volume", "accept-loss", name])?;
        Disk::open(&cluster, &format!("{name}@flat"))?.ensure_has(version)?;
        let mut clone = Disk::open(&cluster, name)?;
        clone.ensure_has(version)?;
        clone.client.write(512, &[8; 512])?;
        ensure!(clone.client.read(512, 512)? == [8; 512], "{name}");
        ensure!(clone.client.read(1 << 16, 4096)? == [7; 4096], "{name}");
    }
    Ok(())
}

#[test]
fn copysets_without_a_replica_begin_empty() -> anyhow::Result<()> {
    let mut cluster = start()?;
    let lost = [0, 1, 2].map(|at| cluster.chunkserver_id(at)).into_iter();
    let lost = lost.collect::<anyhow::Result<Vec<_>>>()?;
    Disk::create(&cluster, "old")?.close(&cluster)?;
    cluster.spline(&["snapshot", "create", "old@base"])?;
    cluster.spline(&["clone", "old@base", "copy"])?;
    cluster.spline(&["snapshot", "create", "copy@base"])?;
    (0..3).try_for_each(|at| pull_disk(&mut cluster, at))?;

    let salvage = give_up(&cluster, &lost)?;
    ensure_error(run(&cluster, &salvage, &["--yes"]), "add a disk first")?;
    let newcomer = cluster.add_chunkserver_in(1, "")?;
    let done = run(&cluster, &salvage, &["--yes"])?;
    ensure!(verdicts(&done) == json!({"copy": "lost", "old": "lost"}), "{done}");
    ensure!(done["volumes"][1]["bytes"] == BLOCKS * STRIDE, "{done}");
    ensure!(run(&cluster, &salvage, &["--yes"])?["copysets"] == 0, "a repetition does something");

    // Whether or not it has begun.
    cluster.chunkservers[newcomer].restart()?;
    let mut old = Disk::open(&cluster, "old")?;
    old.ensure_has(0)?;
    old.close(&cluster)?;
    let mut new = Disk::create(&cluster, "new")?;
    cluster.chunkservers[newcomer].restart()?;
    new.ensure_has(1)?;

    ["old", "copy"].into_iter().try_for_each(|volume| ensure_diffs_begin_anew(&cluster, volume))
}

/// No copyset knows in what a later snapshot differs from the lost content of `@base`.
fn ensure_diffs_begin_anew(cluster: &Cluster, volume: &str) -> anyhow::Result<()> {
    let [after, last] = ["after", "last"].map(|name| format!("{volume}@{name}"));
    cluster.spline(&["volume", "accept-loss", volume])?;
    insist(cluster, &["snapshot", "create", &after])?;
    insist(cluster, &["snapshot", "create", &last])?;

    let file = cluster.dir().join(format!("{volume}.diff")).display().to_string();
    for command in [&["snapshot", "diff", &last][..], &["volume", "save", &last, &file]] {
        ensure_refused(cluster, &[command, &["--from", "base"]].concat(), "before a salvage")?;
        cluster.spline(&[command, &["--from", "after"]].concat())?;
    }
    Ok(())
}

mod soak {
    use super::*;

    #[test]
    fn a_clone_keeps_the_lost_ranges_of_its_parent_when_it_is_flattened() -> anyhow::Result<()> {
        let mut cluster = start()?;
        let lost = [cluster.chunkserver_id(1)?, cluster.chunkserver_id(2)?];
        cluster.chunkservers[0].kill9()?;
        Disk::create(&cluster, "old")?.close(&cluster)?;
        cluster.spline(&["snapshot", "create", "old@base"])?;
        cluster.spline(&["clone", "old@base", "copy"])?;

        cluster.chunkservers[1..].iter_mut().try_for_each(Process::kill9)?;
        cluster.chunkservers[0].start()?;
        cluster.chunkserver_id(0)?;
        run(&cluster, &give_up(&cluster, &lost)?, &["--yes"])?;
        let before = cluster.spline(&["volume", "losses", "copy"])?;
        ensure!(!list(&before["ranges"]).is_empty(), "{before}");

        let _worker = cluster.start_worker("")?;
        insist(&cluster, &["flatten", "copy"])?;
        let after = cluster.spline(&["volume", "losses", "copy"])?;
        ensure!(after == before, "before={before} after={after}");
        Ok(())
    }
}
