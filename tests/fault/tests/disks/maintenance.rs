//! Operators drain, maintain and remove chunkservers, and raise the number of replicas, while a
//! client verifies what it reads.

use anyhow::ensure;
use spline_fault::clients::Clients;
use spline_fault::operator::list;
use spline_fault::workload::RECOVERY_LIMIT;
use spline_fault::{eventually, retry};
use spline_harness::cluster::{Cluster, Shape};

/// Runs `spline cluster` with these words. Returns a number of each chunkserver in the answer.
fn run(cluster: &Cluster, words: &str, field: &str) -> anyhow::Result<Vec<u64>> {
    let answer = cluster.run(&format!("cluster {words}"))?;
    Ok(list(&answer["chunkservers"]).iter().filter_map(|server| server[field].as_u64()).collect())
}

#[track_caller]
fn refused(cluster: &Cluster, words: &str, why: &str) {
    let error = format!("{:#}", run(cluster, words, "id").expect_err(words));
    assert!(error.contains(why), "{words}: {error}");
}

fn wait_for_members(
    cluster: &Cluster,
    are_right: impl Fn(&Vec<u64>) -> bool,
) -> anyhow::Result<()> {
    retry("the copysets to have other members", || {
        let members = cluster.status()?.members;
        ensure!(members.iter().all(&are_right), "{members:?}");
        Ok(())
    })
}

#[test]
fn one_zone_at_a_time_is_maintained() -> anyhow::Result<()> {
    let mut cluster = Cluster::start()?;
    let clients = Clients::start(&cluster, 1)?;

    for (words, why) in [
        ("drain zone=z1", "zones_left=2 replicas=3"),
        ("drain zone=z9", "no such chunkserver"),
        ("rm 1", "still holds replicas"),
        ("set replicas=1", "add --yes"),
        ("rm 127.0.0.1 --lost", "is up"),
        ("maintain 127.0.0.1", "no quorum"),
        ("maintain 1 --for 25h", "from 1s to 24h"),
    ] {
        refused(&cluster, words, why);
    }

    let maintain = |at: usize| format!("maintain zone=z{} --for 30m", at + 1);
    let passed = std::thread::scope(|scope| {
        let cluster = &cluster;
        let calls = [0, 1].map(|at| scope.spawn(move || run(cluster, &maintain(at), "leads").ok()));
        calls.map(|call| call.join().expect("does not panic"))
    });
    let away = usize::from(passed[0].is_none());
    assert_eq!((&passed[away], &passed[1 - away]), (&Some(vec![0]), &None));

    cluster.chunkservers[away].kill9()?;
    clients.go_on()?;
    run(&cluster, &format!("keep zone=z{}", away + 1), "id")?;
    refused(&cluster, "maintain zone=z3 --wait 1s", "not safe to stop");

    cluster.chunkservers[away].start()?;
    assert_eq!(run(&cluster, &maintain(2), "leads")?, [0]);
    assert_eq!(run(&cluster, "keep 127.0.0.1", "maintenance_left_ms")?, [0; 3]);

    // On a busy machine an election may come in between.
    eventually("even leaders", || Ok(run(&cluster, "balance --leaders", "leads")? == [2; 3]))?;
    clients.finish(&mut cluster)
}

#[test]
fn an_only_disk_is_drained_across_a_restart_and_then_gets_two_more_replicas() -> anyhow::Result<()>
{
    let shape = Shape { copysets: Some(2), ..Shape::one_disk() };
    let mut cluster = Cluster::start_as(&shape)?;
    let clients = Clients::start(&cluster, 2)?;
    for zone in 2..=4 {
        cluster.add_chunkserver_in(zone, "")?;
    }

    run(&cluster, "drain 1", "id")?;
    cluster.mds.restart()?;
    wait_for_members(&cluster, |members| !members.contains(&1))?;

    assert_eq!(run(&cluster, "drain zone=z1 --wait 1m", "replicas")?, [0]);
    assert_eq!(run(&cluster, "rm zone=z1", "id")?, [1]);
    cluster.chunkservers[0].wait_for_log("was removed from the cluster", RECOVERY_LIMIT)?;
    assert_eq!(cluster.status()?.servers.len(), 3);

    cluster.spline(&["cluster", "set", "replicas=3"])?;
    wait_for_members(&cluster, |members| members.len() == 3)?;

    cluster.chunkservers[1].kill9()?;
    clients.go_on()?;
    cluster.chunkservers[1].start()?;
    clients.finish(&mut cluster)
}
