//! Chunkservers join, are filled, maintained, drained and removed, while clients verify their data
//! and get no error.

use anyhow::{Context, anyhow, ensure};
use spline_fault::clients::Clients;
use spline_fault::disk::check_all_sound;
use spline_fault::operator::{
    ensure_refused, insist, list, maintain, pull_disk, retire, wait_for_replicas,
    wait_until_healthy,
};
use spline_fault::workload::RECOVERY_LIMIT;
use spline_fault::{eventually, retry};
use spline_harness::{Cluster, Export, Shape, Tool, wait_until};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// So little log that new replicas need a snapshot.
const CONFIG: &str = "checkpoint_log = \"256K\"\n";
/// Copysets of the growing cluster: each of five chunkservers has a share of six replicas.
const COPYSETS: u32 = 10;
/// fio writes so much in each of so many chunks. They lie in four segments, and so in most
/// copysets.
const ZONE_BYTES: u64 = 512 << 10;
const ZONES: u64 = 16;

/// One run of fio over a volume of 4 GiB. Each `pass` has its own pattern, so that a lost write is
/// noticed. With `randwrite` it writes and then verifies, with `randread` it only verifies.
fn fio(export: &Export, mode: &str, pass: u32) -> anyhow::Result<()> {
    let report = Tool::fio(&export.uri())
        .within(export.socket.parent().context("a directory")?)
        .args(["--bs=32k", "--offset_increment=256M", "--verify=pattern", "--verify_fatal=1"])
        .args([format!("--rw={mode}"), format!("--verify_pattern=0xa5{pass:06x}%o")])
        .args([format!("--size={ZONE_BYTES}"), format!("--numjobs={ZONES}")])
        .json()?;
    let job = &report["jobs"][0];
    ensure!(job["error"] == 0 && job["read"]["io_bytes"] == ZONES * ZONE_BYTES, "{report}");
    Ok(())
}

/// Runs `test` while fio rewrites and verifies one volume. Another one is written only before, and
/// verified afterwards.
fn under_fio(
    shape: &Shape,
    test: impl FnOnce(&mut Cluster) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut cluster = Cluster::start_as(shape)?;
    let serve = |name| cluster.create_volume(name, "4G").and_then(|()| cluster.export(name, false));
    let (cold, hot) = (serve("cold")?, Arc::new(serve("hot")?));
    fio(&cold, "randwrite", 0)?;

    let is_done = Arc::new(AtomicBool::new(false));
    let (export, ends) = (Arc::clone(&hot), Arc::clone(&is_done));
    let load = std::thread::spawn(move || {
        let mut pass = 0;
        while !ends.load(Ordering::Acquire) {
            pass += 1;
            fio(&export, "randwrite", pass)?;
        }
        anyhow::Ok(pass)
    });

    let outcome = test(&mut cluster).with_context(|| cluster.logs());
    is_done.store(true, Ordering::Release);
    outcome?;

    eventually("fio to end", || Ok(load.is_finished()))?;
    let last = load.join().map_err(|_| anyhow!("panicked"))??;

    check_all_sound(&mut cluster)?;
    // Now only disks that joined later are left.
    pull_disk(&mut cluster, 0)?;
    fio(&cold, "randread", 0)?;
    fio(&hot, "randread", last)?;
    ensure!(fio(&hot, "randread", last - 1).is_err(), "fio does not notice old data");
    Ok(())
}

#[test]
fn two_chunkservers_join_and_two_old_ones_leave() -> anyhow::Result<()> {
    under_fio(
        &Shape { copysets: Some(COPYSETS), chunkserver_config: CONFIG, ..Shape::default() },
        |cluster| {
            let old = [cluster.chunkserver_id(1)?, cluster.chunkserver_id(2)?];
            ensure_refused(cluster, &["cluster", "drain", "zone=z2"], "zones")?;
            for new in
                [cluster.add_chunkserver_in(4, CONFIG)?, cluster.add_chunkserver_in(5, CONFIG)?]
            {
                let share = COPYSETS as usize * 3 / 5;
                wait_for_replicas(cluster, cluster.chunkserver_id(new)?, |count| {
                    count + 1 >= share
                })?;
            }
            ensure_refused(cluster, &["cluster", "rm", &old[0].to_string()], "drain")?;
            insist(cluster, &["cluster", "drain", "zone=z2"])?;
            retire(cluster, 2, old[1])?;
            retire(cluster, 1, old[0])?;
            let pieces = cluster.metric_of_all("spline_raft_snapshot_items_received");
            ensure!(pieces > 0.0, "no data was moved by a snapshot");
            wait_until_healthy(cluster)
        },
    )
}

#[test]
fn a_cluster_of_one_disk_gets_three_replicas() -> anyhow::Result<()> {
    let shape = Shape { chunkserver_config: CONFIG, ..Shape::one_disk() };
    under_fio(&shape, |cluster| {
        cluster.add_chunkserver_in(2, CONFIG)?;
        cluster.add_chunkserver_in(3, CONFIG)?;
        cluster.spline(&["cluster", "set", "replicas=3"])?;
        // Its config still says 1.
        cluster.mds.restart()?;
        wait_until_healthy(cluster)
    })
}

#[test]
fn a_chunkserver_is_not_rebuilt_while_it_is_maintained() -> anyhow::Result<()> {
    // With one copyset, a spare disk gets nothing for the sake of balance.
    let shape = Shape {
        copysets: Some(1),
        metadata_servers: Some(3),
        mds_config: "rebuild_after = \"2s\"\n",
        ..Shape::default()
    };
    let mut cluster = Cluster::start_as(&shape)?;
    let clients = Clients::start(&cluster, 1)?;
    let at = cluster.by_leadership()?[0];
    let id = cluster.chunkserver_id(at)?;

    maintain(&mut cluster, &id.to_string(), &[at], |cluster| {
        cluster.add_chunkserver_in(at + 1, "")?;
        let leader = cluster.metadata_leader()?;
        cluster.metadata_server(leader).restart()?;
        clients.go_on()?;
        let begun = std::time::Instant::now();
        // Twice `rebuild_after`.
        while begun.elapsed() < Duration::from_secs(4) {
            clients.io_goes_on()?;
        }
        let status = cluster.status()?;
        ensure!(status.replicas_of(id) == 1, "it was rebuilt: {status:?}");
        Ok(())
    })
    .with_context(|| cluster.logs())?;

    // Maintenance that nobody ends, ends by itself.
    insist(&cluster, &["cluster", "maintain", &id.to_string(), "--for", "3s"])?;
    pull_disk(&mut cluster, at)?;
    wait_for_replicas(&cluster, id, |count| count == 0)?;
    clients.finish(&mut cluster)
}

#[test]
fn a_cluster_that_doubles_gets_new_copysets_which_outlive_a_lost_zone() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_as(&Shape { copysets: Some(2), ..Shape::default() })?;
    let clients = Clients::start(&cluster, 3)?;

    for zone in [4, 4, 5] {
        cluster.add_chunkserver_in(zone, "")?;
    }
    wait_until("new copysets", 2 * RECOVERY_LIMIT, || {
        Ok((cluster.status()?.members.len() > 2).then_some(()))
    })?;
    cluster.spline(&["cluster", "status", "--wait", "1m"])?;
    clients.go_on()?;

    cluster.chunkservers[3..5].iter_mut().try_for_each(|server| server.kill9())?;
    let lost = retry("the zone to be given up", || {
        cluster.spline(&["cluster", "rm", "zone=z4", "--lost"])
    })?;
    let lost: Vec<_> =
        list(&lost["chunkservers"]).iter().filter_map(|server| server["id"].as_u64()).collect();
    assert_eq!(lost.len(), 2);

    retry("its replicas to be rebuilt", || {
        let members = cluster.status()?.members;
        ensure!(
            members.iter().all(|of| of.len() == 3 && !of.iter().any(|id| lost.contains(id))),
            "{members:?}"
        );
        Ok(())
    })?;
    cluster.chunkservers.drain(3..5);
    clients.go_on()?;
    clients.finish(&mut cluster)
}
