//! Erasure coding from the first command to the way back, with two disks lost in between.

use anyhow::{Context, ensure};
use serde_json::Value;
use spline_fault::backup_fixture::{MIB, Model, id_of};
use spline_fault::operator::{insist, list, pull_disk, wait_for_warning, wait_until_healthy};
use spline_fault::shell::Shell;
use spline_fault::workload::Workload;
use spline_fault::{retry, volume_io};
use spline_harness::tool::Tool;
use spline_harness::{Cluster, Shape};

const SIZE: usize = 16 * MIB;
const CODE: &str = "pool set default --code 4+2 --code-after 1s";

/// Six chunkservers, and one copyset.
fn start() -> anyhow::Result<Shell> {
    let mds_config = "initial_chunkservers = 6\n";
    let shape = Shape { copysets: Some(1), chunkservers: Some(6), mds_config, ..Shape::default() };
    Ok(Shell(Cluster::start_as(&shape)?.upgraded()?))
}

fn wait_until_coded(sh: &Shell, volume: &str, bytes: usize) -> anyhow::Result<()> {
    sh.until(&format!("volume info {volume}"), |it| it["coded_bytes"] == bytes)
}

/// The indexes of the chunkservers with a replica, and of the others.
fn members_and_others(cluster: &Cluster) -> anyhow::Result<(Vec<usize>, Vec<usize>)> {
    let status = cluster.status()?;
    let is_member = |at: &usize| status.server(*at).is_some_and(|it| status.replicas_of(it.id) > 0);
    Ok((0..cluster.chunkservers.len()).partition(is_member))
}

/// Returns their ids.
fn pull(cluster: &mut Cluster, disks: &[usize]) -> anyhow::Result<Vec<u64>> {
    let ids = disks.iter().map(|at| cluster.chunkserver_id(*at)).collect();
    disks.iter().try_for_each(|at| pull_disk(cluster, *at)).and(ids)
}

fn used_bytes(status: &Value) -> usize {
    list(&status["chunkservers"]).iter().filter_map(|it| it["used_bytes"].as_u64()).sum::<u64>()
        as usize
}

#[test]
fn coded_data_survives_two_disks_and_is_replicated_again() -> anyhow::Result<()> {
    let mut sh = start()?;
    let (_worker, _store) = (sh.0.start_worker("")?, sh.0.add_store("local")?);
    let first = Model::create(&sh.0, "vm", SIZE, &[(0, SIZE)])?;
    sh.json(CODE)?;
    wait_until_coded(&sh, "vm", SIZE)?;
    sh.until("cluster status", |status| used_bytes(status) == SIZE / 2 * 3)?;
    assert_eq!(sh.json("df")?[0]["saved_bytes"], SIZE / 2 * 3);

    // Whole blocks, parts of blocks, and whole rows.
    sh.json("snapshot create vm@first")?;
    let second =
        first.changed(&sh.0, "vm", &[(4096, 8192), (MIB + 512, 5000), (4 * MIB, 4 * MIB)])?;
    sh.script("spline snapshot create vm@second; spline clone vm@first copy")?;
    let third = second.changed(&sh.0, "vm", &[(7 * MIB + 1, 2 * MIB)])?;
    let backup = id_of(&sh.json("backup create vm@second")?)?;

    // The guest's data is coded too, while it reads and writes.
    let export = sh.0.serve("guest", "144M")?;
    let fio = |more: &str| {
        let job = "--rw=randwrite --bs=64k --offset=128M --size=8M --verify=crc32c";
        Tool::fio(&export.uri())
            .args(job.split(' ').chain([more]))
            .within(export.socket.parent().context("no directory")?)
            .run()
    };
    fio("--do_verify=0")?;
    wait_until_coded(&sh, "guest", SIZE / 2)?;
    let guest = Workload::start(&export, 1);

    let (members, others) = members_and_others(&sh.0)?;
    let lost = pull(&mut sh.0, &[members[0], others[0]])?;
    third.ensure_in(&sh.0, "vm").context("with four shards")?;
    wait_for_warning(&sh.0, "last_shards")?;
    sh.until("volume info vm", |it| it["health"] == "last_replica")?;
    for id in &lost {
        insist(&sh.0, &["cluster", "rm", &id.to_string(), "--lost"])?;
    }
    let needed = sh.0.chunkserver_id(others[1])?;
    sh.refuses(&format!("cluster maintain {needed}"), 1, "fewer than four shards")?;
    sh.refuses(&format!("cluster drain {needed}"), 1, "a shard would find no disk")?;

    for zone in [7, 8] {
        sh.0.add_chunkserver_in(zone, "")?;
    }
    lost.iter().try_for_each(|id| insist(&sh.0, &["cluster", "rm", &id.to_string()]).map(drop))?;
    wait_until_healthy(&sh.0)?;
    sh.json("cluster scrub")?;
    guest.finish()?;

    sh.refuses("pool set default --replicas 2 --yes", 1, "needs 3 replicas")?;
    sh.json("pool set default --code off")?;
    wait_until_coded(&sh, "guest", 0)?;
    fio("--verify_only")?;
    sh.json(&format!("backup restore {backup} restored --wait"))?;
    for (name, model) in [
        ("vm", &third),
        ("vm@first", &first),
        ("vm@second", &second),
        ("copy", &first),
        ("restored", &second),
    ] {
        model.ensure_in(&sh.0, name)?;
    }

    // Only snapshots still have a stripe.
    sh.script(
        "spline volume rm copy --purge -y; spline snapshot rm vm@first -y; spline snapshot rm vm@second -y",
    )?;
    sh.until("cluster status", |status| list(&status["copysets"][0]["shards"]).is_empty())?;
    third.ensure_in(&sh.0, "vm")
}

#[test]
fn the_survivor_of_a_salvage_reads_from_a_shard_that_was_rebuilt_without_it() -> anyhow::Result<()>
{
    let mut sh = start()?;
    let model = Model::create(&sh.0, "vm", SIZE, &[(0, 4 * MIB)])?;
    sh.json(CODE)?;
    wait_until_coded(&sh, "vm", 4 * MIB)?;
    sh.until("cluster status", |status| {
        list(&status["chunkservers"]).iter().all(|it| it["has_closed_volumes"] == true)
    })?;

    let (members, others) = members_and_others(&sh.0)?;
    sh.0.chunkservers[members[0]].kill9()?;
    let rebuilt = pull(&mut sh.0, &others[..1])?[0];
    sh.0.add_chunkserver_in(7, "")?;
    insist(&sh.0, &["cluster", "rm", &rebuilt.to_string(), "--lost"])?;
    sh.until("cluster status", |it| !list(&it["copysets"][0]["shards"]).contains(&rebuilt.into()))?;

    // The survivor's own table keeps only three shards.
    let lost = Vec::from_iter(pull(&mut sh.0, &members[1..])?.iter().map(u64::to_string));
    sh.0.chunkservers[members[0]].start()?;
    for id in &lost {
        insist(&sh.0, &["cluster", "rm", id, "--lost", "--force"])?;
    }
    let salvage =
        retry("a salvage", || sh.json(&format!("cluster salvage {} --yes", lost.join(" "))))?;
    assert_eq!(salvage["volumes"][0]["verdict"], "intact", "{salvage}");
    model.ensure_in(&sh.0, "vm")
}

#[test]
fn after_three_lost_shards_a_salvage_lists_only_coded_volumes() -> anyhow::Result<()> {
    let mut sh = start()?;
    let replicated = Model::create(&sh.0, "db", SIZE, &[(0, 4 * MIB)])?;
    Model::create(&sh.0, "vm", SIZE, &[(0, 4 * MIB)])?;
    sh.json("volume set db code=off")?;
    sh.refuses("pool set default --code 4+2 --code-after 8d", 1, "1s to 7d")?;
    sh.json(CODE)?;
    wait_until_coded(&sh, "vm", 4 * MIB)?;

    let (_, others) = members_and_others(&sh.0)?;
    let lost = Vec::from_iter(pull(&mut sh.0, &others)?.iter().map(u64::to_string));
    let warning = wait_for_warning(&sh.0, "shards_unavailable")?;
    ensure!(warning.to_string().contains("spline cluster salvage"), "{warning}");
    sh.until("volume info vm", |it| it["health"] == "unavailable")?;
    assert_eq!(sh.json("volume info db")?["health"], "healthy");
    let two = format!("cluster salvage {} {}", lost[0], lost[1]);
    lost[..2]
        .iter()
        .try_for_each(|id| insist(&sh.0, &["cluster", "rm", id, "--lost"]).map(drop))?;
    retry("a refusal", || {
        sh.refuses(&format!("cluster rm {} --lost", lost[2]), 1, "fewer than four shards")
    })?;
    sh.refuses(&two, 1, &format!("needs the shard on chunkserver {}", lost[2]))?;
    insist(&sh.0, &["cluster", "rm", &lost[2], "--lost", "--force"])?;

    let salvage = sh.json(&format!("cluster salvage {} --yes", lost.join(" ")))?;
    let verdicts =
        Vec::from_iter(list(&salvage["volumes"]).iter().map(|it| (&it["name"], &it["verdict"])));
    assert_eq!(verdicts, [(&"vm".into(), &"lost".into())]);
    replicated.ensure_in(&sh.0, "db")?;

    // What is lost fails, and is never zeros. It can be overwritten.
    sh.json("volume accept-loss vm")?;
    ensure!(volume_io::content(&sh.0, "vm").is_err(), "lost data was read");
    Model(vec![0; SIZE]).changed(&sh.0, "vm", &[(0, 4 * MIB)])?.ensure_in(&sh.0, "vm")
}
