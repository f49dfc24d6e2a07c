//! Deleted volumes come back from the trash, until their time is over or their pool needs the
//! space. Protection, quotas and labels.

use crate::commands::Shell;
use crate::volume_io::{content, write};
use anyhow::ensure;
use serde_json::json;
use spline_fault::operator::list;
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::{Cluster, Shape, wait_until};
use std::time::{Duration, Instant};

const MIB: usize = 1 << 20;

fn start(chunkserver_config: &'static str) -> anyhow::Result<Shell> {
    let mds_config = "trash_time = \"1d\"\n";
    let shape = Shape { copysets: Some(3), mds_config, chunkserver_config, ..Shape::default() };
    Ok(Shell(Cluster::start_as(&shape)?.upgraded()?))
}

#[test]
fn deleted_volumes_come_back_whole_and_then_give_their_space_back() -> anyhow::Result<()> {
    let mut sh = start("")?;
    sh.script("spline volume create vm 2M --label env=prod")?;
    write(&sh.0, "vm", 0, &[1; 2 * MIB])?;
    sh.script("spline snapshot create vm@a; spline snapshot schedule vm daily keep 2")?;
    write(&sh.0, "vm", 0, &[2; MIB])?;

    protection(&sh)?;
    let id = deletion(&sh)?;
    sh.0.mds.kill9()?;
    sh.0.mds.start()?;
    sh.until("trash ls", |all| list(all).len() == 2)?;
    restore(&sh, id)?;
    expiry(&sh)
}

fn protection(sh: &Shell) -> anyhow::Result<()> {
    assert_eq!(sh.json("volume set vm protected=true iops=9000")?["protected"], true);
    sh.refuses("volume rm vm --yes --force --purge --snapshots delete", 1, "protected=false")?;
    sh.refuses("snapshot rollback vm@a --force", 1, "can not be rolled back")?;
    sh.refuses("volume set vm protected=maybe", 2, "protected=true or")?;
    sh.script("spline volume set vm protected=false").map(drop)
}

/// Returns the id of the first of two volumes named `vm` in the trash.
fn deletion(sh: &Shell) -> anyhow::Result<u64> {
    assert!(sh.json("volume rm vm --yes --snapshots delete")?["expires_unix_ms"].is_u64());
    assert_eq!((sh.names("volume ls")?, sh.names("snapshot ls")?), (String::new(), String::new()));
    let bytes = |pools: &serde_json::Value| {
        ["used", "snapshot", "trash", "promised"].map(|it| pools[0][&format!("{it}_bytes")].clone())
    };
    sh.until("df", |pools| bytes(pools) == [3 * MIB, MIB, 3 * MIB, 0])?;
    let id = sh.json("trash ls vm")?[0]["id"].as_u64().expect("an id");

    sh.script("spline volume create vm 1M; spline snapshot create vm@a")?;
    sh.refuses("trash restore vm", 3, "--as")?;
    sh.refuses("trash restore other", 4, "no such volume")?;
    sh.script("spline volume rm vm --yes --snapshots keep")?;
    sh.refuses("trash purge vm --yes", 2, "--id")?;
    sh.refuses("trash purge --all", 2, "--yes")?;
    Ok(id)
}

fn restore(sh: &Shell, id: u64) -> anyhow::Result<()> {
    // The other volume has kept a snapshot of that name.
    sh.refuses(&format!("trash restore --id {id}"), 3, "vm@a")?;
    for _ in 0..2 {
        let back = sh.json(&format!("trash restore --id {id} --as old"))?;
        assert_eq!((&back["labels"], &back["id"]), (&json!({ "env": "prod" }), &json!(id)));
    }
    ensure!(content(&sh.0, "old")? == [[2; MIB], [1; MIB]].concat(), "the volume differs");
    ensure!(content(&sh.0, "old@a")? == [1; 2 * MIB], "the snapshot differs");
    assert_eq!(sh.json("snapshot schedule")?[0]["volume"], "old");

    sh.script("spline trash purge vm --yes; spline snapshot rm vm@a").map(drop)
}

fn expiry(sh: &Shell) -> anyhow::Result<()> {
    sh.script("spline volume create kept 1M; spline volume create gone 1M")?;
    sh.script("spline volume rm kept --yes; spline volume rm gone --yes --purge")?;
    sh.script("spline cluster set trash_time=1s; spline volume rm old --yes --snapshots delete")?;

    sh.until("df", |pools| pools[0]["complete"] == true && pools[0]["used_bytes"] == 0)?;
    assert_eq!(sh.names("trash ls")?, "kept", "it keeps the time that it was promised");
    Ok(())
}

#[test]
fn a_server_that_starts_after_the_expiry_does_not_trust_its_clock() -> anyhow::Result<()> {
    const KEPT: Duration = Duration::from_secs(3);
    let mut sh = start("")?;
    sh.script("spline cluster set trash_time=3s")?;
    sh.until("volume create a 1M", |_| true)?;
    let deleted = Instant::now();
    sh.script("spline volume rm a --yes")?;
    sh.0.mds.kill9()?;
    let was_in_time = deleted.elapsed() < KEPT;

    // To the server, this is a clock that is ahead.
    std::thread::sleep(KEPT);
    let started = Instant::now();
    sh.0.mds.start()?;
    sh.until("trash ls", |all| list(all).is_empty())?;
    ensure!(started.elapsed() >= KEPT || !was_in_time, "it is purged at the start");
    Ok(())
}

#[test]
fn a_nearly_full_pool_purges_the_oldest_and_no_more() -> anyhow::Result<()> {
    // Half of that is spare, so the guest's last write fills the disks.
    let sh = start("capacity = \"64M\"\n")?;
    for (name, mib) in [("empty", 0), ("oldest", 16), ("newer", 8)] {
        sh.0.create_volume(name, "16M")?;
        write(&sh.0, name, 0, &vec![1; mib * MIB])?;
        sh.json(&format!("volume rm {name} --yes"))?;
    }
    sh.0.create_volume("guest", "20M")?;
    write(&sh.0, "guest", 0, &vec![2; 8 * MIB + 4096])?;

    sh.until("df", |pools| {
        pools[0]["trash_bytes"] == 8 * MIB && pools[0]["used_bytes"].as_u64() < Some(20 << 20)
    })?;
    assert_eq!(sh.names("trash ls")?, "empty newer");
    let said = sh.script("spline df; spline audit --action trash.purge")?;
    ensure!(said.contains("before their time, last oldest") && said.contains("(space)"), "{said}");
    Ok(())
}

#[test]
fn a_nearly_full_pool_keeps_a_volume_whose_data_a_clone_needs() -> anyhow::Result<()> {
    let sh = start("capacity = \"64M\"\n")?;
    for (name, mib) in [("image", 16), ("newer", 8)] {
        sh.0.create_volume(name, "16M")?;
        write(&sh.0, name, 0, &vec![1; mib * MIB])?;
    }
    sh.script("spline clone image vm; spline volume rm image --yes; spline volume rm newer --yes")?;
    sh.0.create_volume("guest", "20M")?;
    write(&sh.0, "guest", 0, &vec![2; 8 * MIB + 4096])?;

    sh.until("trash ls", |all| list(all).len() < 2)?;
    assert_eq!(sh.names("trash ls")?, "image");
    Ok(())
}

#[test]
fn a_full_disk_purges_a_volume_that_was_written_since_it_was_cloned() -> anyhow::Result<()> {
    let sh = start("capacity = \"64M\"\n")?;
    sh.0.create_volume("image", "8M")?;
    write(&sh.0, "image", 0, &vec![1; 8 * MIB])?;
    sh.script("spline clone image vm")?;
    write(&sh.0, "image", 0, &vec![2; 8 * MIB])?;
    sh.script("spline volume rm image --yes")?;
    sh.0.create_volume("guest", "20M")?;
    write(&sh.0, "guest", 0, &vec![3; 16 * MIB + 4096])?;

    sh.until("trash ls", |all| list(all).is_empty())?;
    ensure!(content(&sh.0, "vm")? == vec![1; 8 * MIB], "the clone differs");
    Ok(())
}

#[test]
fn a_deletion_in_a_nearly_full_pool_promises_nothing() -> anyhow::Result<()> {
    let sh = start("capacity = \"64M\"\n")?;
    let delete = || sh.script("spline volume create a 1M; spline volume rm a --yes");
    ensure!(delete()?.contains("brings it back"), "there is space");

    sh.0.create_volume("guest", "40M")?;
    write(&sh.0, "guest", 0, &vec![2; 32 * MIB + 4096])?;
    wait_until("the warning", RECOVERY_LIMIT, || {
        Ok(delete()?.contains("may purge it at once").then_some(()))
    })
}

#[test]
fn clones_in_the_trash_leave_their_source_room_for_snapshots() -> anyhow::Result<()> {
    /// Three quarters of the limit.
    const KEPT_MAX: usize = 192;
    let sh = start("")?;
    sh.script(&format!(
        "spline volume create vm 1M
         for n in $(seq 0 {KEPT_MAX}); do spline clone vm c$n; spline volume rm c$n --yes; done"
    ))?;

    sh.until("trash ls", |all| list(all).len() == KEPT_MAX)?;
    assert_eq!(sh.names("trash ls c0")?, "", "the oldest goes first");
    ensure!(!sh.script("spline df")?.contains("nearly full"), "the pool has space");
    Ok(())
}

#[test]
fn quotas_hold_and_labels_select() -> anyhow::Result<()> {
    let sh = start("")?;
    sh.script(
        "spline volume create a/1 4M --label env=prod,team=a; spline volume create b/1 8M
         spline quota set a/ --size 10M --volumes 2; spline snapshot create b/1@s --label ok=yes
         truncate -s 8M image",
    )?;

    let before = sh.json("volume ls")?;
    for line in [
        "volume create a/2 7M",
        "volume resize a/1 11M",
        "volume rename b/1 a/2",
        "clone b/1@s a/2",
        "volume load image a/2",
    ] {
        sh.refuses(line, 1, "the quota of a/ has 6 MiB of 10 MiB left")?;
    }
    sh.refuses("quota set a/* --size 1G", 1, "plain beginning")?;
    assert_eq!(sh.json("volume ls")?, before);

    sh.script("spline volume create a/2 6M --label env=test; spline volume rename a/2 a/3")?;
    sh.refuses("volume create a/4 1M", 1, "allows no more volumes")?;
    sh.script("spline volume rm a/3 --yes; spline volume create a/4 1M")?;
    sh.refuses("trash restore a/3", 1, "allows no more volumes")?;
    let quota = sh.json("quota set a/ --volumes none")?;
    assert_eq!(
        (&quota["promised_bytes"], &quota["max_bytes"]),
        (&json!(5 * MIB), &json!(10 * MIB))
    );
    sh.script("spline quota rm a/; spline trash restore a/3; spline volume label a/1 team- x=")?;

    for (selectors, names) in [
        ("env", "a/1 a/3"),
        ("env=prod", "a/1"),
        ("env!=prod,env", "a/3"),
        ("!env", "a/4 b/1"),
        ("team", ""),
    ] {
        assert_eq!(sh.names(&format!("volume ls --label {selectors}"))?, names, "{selectors}");
    }
    sh.script("spline snapshot create b/1@t; spline snapshot label b/1@t ok=no")?;
    assert_eq!(sh.names("snapshot ls --label ok=yes")?, "s");
    sh.refuses("volume label a/1 env", 2, "KEY=VALUE")
}
