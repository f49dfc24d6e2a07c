//! The leader's disk hangs, and those of its followers do not.

use std::time::Duration;

use spline_disk::{Engine, IoThread};
use spline_raft::{NodeId, RaftConfig, Role, Symptom, Thresholds};
use tokio::sync::watch;

use crate::node::{Node, bootstrap, dirs, leader, until, write};

/// Runs a test with a group of three, its leader first, and for each a switch that makes its disk
/// hang.
pub(crate) fn with_disks(
    stall_after: Duration,
    change: impl Fn(&mut RaftConfig),
    test: impl FnOnce(&[&Node], &[&watch::Sender<bool>]),
) {
    let dirs = dirs(3);
    let disks = [(); 3]
        .map(|()| (IoThread::start("io", Engine::Threads).unwrap(), watch::channel(false).0));
    let start = |(at, (thread, hangs)): (usize, &(IoThread, watch::Sender<bool>))| {
        let hangs = hangs.subscribe();
        let queue = thread.queue().with_faults(move |access| {
            let mut hangs = hangs.clone();
            async move {
                hangs.wait_for(|hangs| !hangs).await.map_err(std::io::Error::other)?;
                Ok(access.bytes)
            }
        });
        let node = Node::start_with(&dirs[at], NodeId(at as u64 + 1), None, |config| {
            config.wal.queue = Some(queue);
            change(config);
        });
        node.host.set_thresholds(Thresholds { stall_after, ..Thresholds::default() });
        node
    };
    let nodes = bootstrap(disks.iter().enumerate().map(start).collect());

    let mut all = Vec::from_iter(&nodes);
    let mut switches = Vec::from_iter(disks.iter().map(|(_, hangs)| hangs));
    write(&all, 1, "old");
    let at = leader(&all);
    all.swap(0, at);
    switches.swap(0, at);
    test(&all, &switches);
    switches.iter().for_each(|hangs| _ = hangs.send_replace(false));
}

/// The same with only the leader's switch.
fn with_group(stall_after: Duration, test: impl FnOnce(&[&Node], &watch::Sender<bool>)) {
    with_disks(stall_after, |_| {}, |nodes, switches| test(nodes, switches[0]));
}

#[test]
fn a_write_that_the_followers_have_synced_is_answered_but_held_in_memory() {
    with_group(Duration::from_hours(1), |nodes, hangs| {
        hangs.send_replace(true);
        nodes[0].propose(1, "new").expect("a majority has it");
        assert_eq!(nodes[0].shared.value(1).unwrap(), "new");
        assert!(nodes[0].shared.holds() > 0 && nodes[0].count("applied_early") > 0);

        let (limit, checkpoint) = (Duration::from_millis(300), nodes[0].group.checkpoint());
        let early = nodes[0].run(async { tokio::time::timeout(limit, checkpoint).await });
        assert!(early.is_err(), "a checkpoint has passed the log");

        hangs.send_replace(false);
        until("the hold to end", || (nodes[0].shared.holds() == 0).then_some(()));
    });
}

#[test]
fn the_leader_transfers_and_serves_no_stale_read() {
    with_group(Thresholds::default().stall_after, |nodes, hangs| {
        let lease = until("a lease", || nodes[0].group.held_read_lease());
        hangs.send_replace(true);
        nodes[0].propose(2, "makes the disk's queue wait").expect("a majority has it");

        write(&nodes[1..], 1, "new");
        assert!(!lease.still_held() && nodes[0].run(nodes[0].group.read_lease()).is_err());
        assert_eq!(
            (nodes[0].role(), nodes[0].host.symptom()),
            (Role::Follower, Some(Symptom::Disk))
        );
        nodes[0].propose(1, "refused").expect_err("it does not wait for its disk");

        hangs.send_replace(false);
        until("it to catch up", || (nodes[0].shared.value(1)? == "new").then_some(()));
    });
}

#[test]
fn a_pause_of_the_process_is_not_counted_for_a_series_of_writes() {
    let (dirs, thread) = (dirs(1), IoThread::start("io", Engine::Threads).unwrap());
    let queue = thread.queue();
    let node = Node::start_with(&dirs[0], NodeId(1), None, |config| {
        config.wal.queue = Some(queue.clone());
    });

    let _series = queue.time_series();
    let pause = || async { std::thread::sleep(2 * Thresholds::default().stall_after) };
    until("the series to end", || {
        node.run(queue.runtime().spawn(pause())).unwrap();
        node.host.disk_speed().current.is_zero().then_some(())
    });
}
