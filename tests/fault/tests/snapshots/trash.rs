//! Deleted volumes stay in the trash until their time is over, or their pool needs the space.

use anyhow::ensure;
use spline_fault::eventually;
use spline_fault::operator::list;
use spline_fault::shell::Shell;
use spline_fault::volume_io::{content, write};
use std::time::{Duration, Instant};

const MIB: usize = 1 << 20;

#[test]
fn a_server_that_starts_after_the_expiry_does_not_trust_its_clock() -> anyhow::Result<()> {
    const KEPT: Duration = Duration::from_secs(3);
    let mut sh = Shell::with_trash("")?;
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
fn a_volume_expires_although_each_leadership_is_shorter_than_its_time() -> anyhow::Result<()> {
    let sh = Shell::with_trash("")?;
    sh.script("spline cluster set trash_time=3s")?;
    sh.until("volume create a 1M", |_| true)?;
    sh.script("spline volume rm a --yes")?;

    // Each change of a setting begins a leadership.
    eventually("an empty trash", || {
        sh.script("spline cluster set trash_time=1h; spline cluster set trash_time=2h")?;
        Ok(sh.names("trash ls")?.is_empty())
    })
}

#[test]
fn a_nearly_full_pool_purges_the_oldest_and_no_more() -> anyhow::Result<()> {
    // Half of that is spare, so 30 MiB make the disks nearly full.
    let sh = Shell::with_trash("capacity = \"64M\"\n")?;
    for (name, mib) in [("empty", 0), ("oldest", 16), ("newer", 8)] {
        sh.0.create_volume(name, "16M")?;
        write(&sh.0, name, 0, &vec![1; mib * MIB])?;
        sh.json(&format!("volume rm {name} --yes"))?;
    }
    sh.0.create_volume("guest", "20M")?;
    write(&sh.0, "guest", 0, &vec![2; 6 * MIB])?;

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
    let sh = Shell::with_trash("capacity = \"64M\"\n")?;
    for (name, mib) in [("image", 16), ("newer", 8)] {
        sh.0.create_volume(name, "16M")?;
        write(&sh.0, name, 0, &vec![1; mib * MIB])?;
    }
    sh.script("spline clone image vm; spline volume rm image --yes; spline volume rm newer --yes")?;
    sh.0.create_volume("guest", "20M")?;
    write(&sh.0, "guest", 0, &vec![2; 6 * MIB])?;

    sh.until("trash ls", |all| list(all).len() < 2)?;
    assert_eq!(sh.names("trash ls")?, "image");
    Ok(())
}

#[test]
fn a_full_disk_purges_a_volume_that_was_written_since_it_was_cloned() -> anyhow::Result<()> {
    let sh = Shell::with_trash("capacity = \"64M\"\n")?;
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
    let sh = Shell::with_trash("capacity = \"64M\"\n")?;
    let delete = || sh.script("spline volume create a 1M; spline volume rm a --yes");
    ensure!(delete()?.contains("brings it back"), "there is space");

    sh.0.create_volume("guest", "40M")?;
    write(&sh.0, "guest", 0, &vec![2; 30 * MIB])?;
    eventually("the warning", || Ok(delete()?.contains("may purge it at once")))
}

#[test]
fn clones_in_the_trash_leave_their_source_room_for_snapshots() -> anyhow::Result<()> {
    /// Three quarters of the limit.
    const KEPT_MAX: usize = 192;
    let sh = Shell::with_trash("")?;
    sh.script(&format!(
        "spline volume create vm 1M
         for n in $(seq 0 {KEPT_MAX}); do spline clone vm c$n; spline volume rm c$n --yes; done"
    ))?;

    sh.until("trash ls", |all| list(all).len() == KEPT_MAX)?;
    assert_eq!(sh.names("trash ls c0")?, "", "the oldest goes first");
    ensure!(!sh.script("spline df")?.contains("nearly full"), "the pool has space");
    Ok(())
}
