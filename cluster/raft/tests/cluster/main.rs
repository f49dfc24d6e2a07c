//! Replication as a whole: real hosts, real sockets, real logs on disk.

mod batching;
mod damaged_log;
mod direct;
mod full_log;
mod machine;
mod node;
mod second_follower;
mod sick_disk;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Buf;
use node::{
    Node, command, dirs, introduce, leader, restart_all, three, until, until_all_have, write,
};
use spline_raft::{HostId, NodeId, ProposeError, RaftConfig, RaftError, Role};

#[test]
fn a_write_reaches_every_replica_and_reads_need_the_leader() {
    let (_dirs, nodes) = three();
    assert_eq!(write(&nodes, 1, "one"), 1);
    assert_eq!(write(&nodes, 1, "two"), 2);
    until_all_have(&nodes, "two");
    let at = leader(&nodes);
    for (i, node) in nodes.iter().enumerate() {
        let lease = node.run(node.group.read_lease());
        match lease {
            Ok(lease) => assert!(i == at && lease.still_held()),
            Err(error) => assert_eq!(error, ProposeError::NotLeader { leader: Some(nodes[at].id) }),
        }
    }
}

#[test]
fn a_lease_does_not_confirm_a_leadership() {
    let (_dirs, mut nodes) = three();
    write(&nodes, 1, "one");
    let at = until("a leader is confirmed", || {
        let at = leader(&nodes);
        nodes[at].run(nodes[at].group.confirm_leadership()).is_ok().then_some(at)
    });

    let alone = nodes.remove(at);
    for follower in nodes {
        follower.kill();
    }
    let confirmed = alone.run(alone.group.confirm_leadership());
    assert!(matches!(confirmed, Err(ProposeError::NotLeader { .. })), "{confirmed:?}");
}

#[test]
fn acked_is_durable_when_all_hosts_die_at_once() {
    let (dirs, mut nodes) = three();
    for i in 0..50 {
        write(&nodes, i % 5, &format!("value {i}"));
    }

    let writes: u64 = (0..5).map(|register| nodes[leader(&nodes)].shared.writes(register)).sum();
    assert_eq!(writes, 50);

    restart_all(&mut nodes, &dirs, |_| {});

    let at = leader(&nodes);
    for register in 0..5u64 {
        assert_eq!(
            nodes[at].shared.value(register).unwrap(),
            format!("value {}", 45 + register).as_str()
        );
        assert_eq!(nodes[at].shared.writes(register), 10);
    }
}

/// The lease of the hosts in this file, which is the default.
const LEASE: Duration = Duration::from_secs(1);

#[test]
fn commands_that_share_an_entry_are_applied_and_answered_one_by_one() {
    const WRITES: u64 = 200;
    let (dirs, mut nodes) = three();
    write(&nodes, 0, "first");

    let node = &nodes[leader(&nodes)];
    let entries = || node.group.status().last_log.expect("there is a log").index;
    let before = entries();
    let propose = |number: u64| node.group.propose(command(number % 2, &number.to_string()));
    let answers = node.run_ahead(futures_util::future::join_all((0..WRITES).map(propose)));

    let told: Vec<u64> =
        answers.iter().map(|answer| answer.clone().expect("written").get_u64_le()).collect();
    assert!(entries() - before <= WRITES / 4, "{WRITES} small writes at once share entries");
    // Each write to a register got a number of its own, and the write with the highest number is
    // the one that remains.
    let last = [0, 1].map(|register| {
        let of_it: Vec<u64> = (register..WRITES).step_by(2).collect();
        let mut numbers: Vec<u64> = of_it.iter().map(|write| told[*write as usize]).collect();
        numbers.sort_unstable();
        let first = if register == 0 { 2 } else { 1 };
        assert_eq!(numbers, (first..first + WRITES / 2).collect::<Vec<_>>());
        of_it
            .into_iter()
            .max_by_key(|write| told[*write as usize])
            .expect("there are writes")
            .to_string()
    });

    let is_right = |node: &Node| {
        let values = (node.shared.value(0)?, node.shared.value(1)?);
        let writes = (node.shared.writes(0), node.shared.writes(1));
        let is_last = values.0 == last[0].as_str() && values.1 == last[1].as_str();
        (is_last && writes == (WRITES / 2 + 1, WRITES / 2)).then_some(())
    };
    nodes.iter().for_each(|node| until("a replica has all writes", || is_right(node)));

    restart_all(&mut nodes, &dirs, |_| {});
    nodes.iter().for_each(|node| until("a replica has read them from its log", || is_right(node)));
}

#[test]
fn an_idle_leader_keeps_its_lease_without_a_message_of_the_group() {
    let (_dirs, nodes) = three();
    write(&nodes, 1, "one");
    until_all_have(&nodes, "one");
    let sent = || nodes.iter().map(|node| node.count("appends_sent")).sum::<u64>();
    // If the machine stalls, the lease may be lost. Then try again.
    until("three leases pass with the same leader and no append", || {
        let (at, term, before) =
            (leader(&nodes), nodes[leader(&nodes)].group.status().term, sent());
        let begun = Instant::now();
        while begun.elapsed() < 3 * LEASE {
            std::thread::sleep(LEASE / 50);
        }
        let lease = nodes[at].run(nodes[at].group.read_lease()).ok()?;
        let is_leased = format!("{lease:?}").contains("by_lease: true");
        (is_leased && nodes[at].group.status().term == term && sent() == before).then_some(())
    });
}

#[test]
fn the_first_write_after_a_pause_is_answered() {
    let spare = tempfile::tempdir().unwrap();
    let (_dirs, mut nodes) = three();
    nodes.push(Node::start(&spare, NodeId(9), None));
    introduce(&nodes);
    // The leader has had no message for three leases. Try again if the machine stalled.
    let after_a_pause = |work: &dyn Fn(&Node)| {
        until("a pause under one leader", || {
            let node = &nodes[leader(&nodes[..3])];
            let term = node.group.status().term;
            std::thread::sleep(3 * LEASE);
            let is_led = || node.role() == Role::Leader && node.group.status().term == term;
            is_led().then(|| work(node))
        });
    };
    after_a_pause(&|node| assert_eq!(node.propose(1, "one"), Ok(1)));
    after_a_pause(&|node| {
        node.run(node.group.change_members(&[NodeId(9)], &[])).expect("the members are changed");
    });
}

#[test]
fn a_follower_that_starts_into_an_idle_group_applies_what_is_committed() {
    let (dirs, mut nodes) = three();
    write(&nodes, 1, "one");
    let at = (leader(&nodes) + 1) % 3;
    let (id, address) = (nodes[at].id, nodes.remove(at).kill());
    nodes.push(Node::start(&dirs[at], id, Some(address)));
    introduce(&nodes);
    until("the follower has the write", || (nodes[2].shared.value(1)? == "one").then_some(()));
}

#[test]
fn a_follower_whose_log_takes_little_at_once_catches_up() {
    const WRITES: u64 = 200;
    let (dirs, mut nodes) = three();
    // Large entries would be purged soon, and the follower would get a snapshot.
    let value = "x".repeat(48 << 10);
    let at = (leader(&nodes) + 1) % 3;
    let (id, address) = (nodes[at].id, nodes.remove(at).kill());
    for i in 0..WRITES {
        write(&nodes, i, &value);
    }
    let little = |config: &mut RaftConfig| config.wal.queue_bytes = 1 << 20;
    nodes.push(Node::start_with(&dirs[at], id, Some(address), little));
    introduce(&nodes);
    until("the follower has all of them", || {
        assert_ne!(nodes[2].role(), Role::Stopped);
        (0..WRITES).all(|i| nodes[2].shared.writes(i) == 1).then_some(())
    });
    assert!(nodes[2].count("requests_refused") > 0, "it was never sent too much");
}

#[test]
fn proposals_that_would_overfill_the_log_wait() {
    let dirs = dirs(1);
    // Each entry needs a sync of its own, which makes the log slower than the callers.
    let little =
        |config: &mut RaftConfig| (config.wal.queue_bytes, config.wal.batch_bytes) = (64 << 10, 1);
    let node = Node::start_with(&dirs[0], NodeId(1), None, little);
    introduce(&[&node]);
    node.run(node.group.bootstrap(&[NodeId(1)])).unwrap();
    leader(&[&node]);

    let value = "x".repeat(4 << 10);
    let all: Vec<_> =
        (0..256).map(|register| (node.group.clone(), command(register, &value))).collect();
    // A slow disk causes some refusals, but only after the proposals have waited. They were
    // certainly not logged.
    let all = all.into_iter().map(|(group, command)| async move {
        loop {
            let begun = Instant::now();
            match group.propose(command.clone()).await {
                Err(ProposeError::Overloaded) => assert!(begun.elapsed() >= Duration::from_secs(2)),
                answer => return answer,
            }
        }
    });

    let answers = node.run(futures_util::future::join_all(all));
    assert_ne!(node.role(), Role::Stopped);
    for (register, answer) in (0..).zip(answers) {
        assert!(answer.is_ok(), "{answer:?}");
        assert_eq!(node.shared.writes(register), 1);
    }
}

#[test]
fn a_leader_whose_state_machine_panics_makes_way() {
    let (_dirs, nodes) = three();
    write(&nodes, 1, "one");
    let at = leader(&nodes);
    nodes[at].shared.panic_next();
    assert_eq!(nodes[at].propose(2, "two"), Err(ProposeError::Unknown));
    // No more is proposed to that host. It must find out by itself, and its heartbeats must end.
    until("it is reported as stopped", || (nodes[at].role() == Role::Stopped).then_some(()));
    until("it is counted", || (nodes[at].count("replicas_ended") == 1).then_some(()));
    let others: Vec<&Node> = nodes.iter().filter(|node| node.id != nodes[at].id).collect();
    assert_eq!(write(&others, 1, "three"), 2);
    assert_eq!(others[leader(&others)].shared.value(2).unwrap(), "two", "it was logged");
}

#[test]
fn a_replica_whose_state_machine_fails_says_why() {
    let dirs = dirs(1);
    let node = alone(&dirs[0], None);
    node.shared.fail_next();
    assert!(node.propose(1, "one").is_err());
    let why = node.run(node.group.stopped());
    assert!(why.contains("this replica was told to fail"), "{why}");
    until("it is reported as stopped", || (node.role() == Role::Stopped).then_some(()));
}

#[test]
fn no_checkpoint_begins_after_one_that_has_failed() {
    let dirs = dirs(1);
    let node = alone(&dirs[0], None);
    write(&[&node], 1, "one");

    node.shared.fail_checkpoint();
    let group = node.group.clone();
    node.run(async move { drop(tokio::spawn(async move { group.checkpoint().await })) });
    until("the checkpoint has begun", || (node.shared.checkpoints() == 1).then_some(()));

    assert!(node.propose(1, "two").is_err());
    let shared = node.shared.clone();
    node.kill();
    assert_eq!(shared.checkpoints(), 1);
}

#[test]
fn a_dead_leader_is_replaced_and_catches_up_by_log() {
    let (dirs, mut nodes) = three();
    write(&nodes, 1, "before");
    let at = leader(&nodes);
    let (id, address) = (nodes[at].id, nodes.remove(at).kill());
    assert_eq!(write(&nodes, 1, "after"), 2);
    nodes.push(Node::start(&dirs[at], id, Some(address)));
    introduce(&nodes);
    until("the old leader has caught up", || (nodes[2].shared.value(1)? == "after").then_some(()));
    assert_eq!(nodes[2].shared.writes(1), 2);
}

#[test]
fn a_follower_behind_the_purged_log_gets_a_snapshot_once_it_has_room() {
    let (dirs, mut nodes) = three();
    write(&nodes, 1, "before");

    // A leader cannot tell that a follower is behind if it has never heard from that follower.
    let at = until("the leader has heard from all", || {
        let at = leader(&nodes);
        nodes[at].group.progress().iter().all(|other| other.matched.is_some()).then_some(at)
    });
    let away = (at + 1) % 3;
    let (id, address) = (nodes[away].id, nodes.remove(away).kill());
    for i in 0..40 {
        write(&nodes, 2 + i, "while away");
    }
    for node in &nodes {
        node.run(node.group.checkpoint()).unwrap();
    }
    write(&nodes, 1, "after");
    let awaits = |nodes: &[Node]| nodes.iter().any(|node| node.group.awaiting_snapshot() == [id]);
    until("the log is purged", || awaits(&nodes).then_some(()));

    let no_room = dirs[away].path().join(machine::NO_ROOM);
    std::fs::write(&no_room, []).unwrap();
    nodes.push(Node::start(&dirs[away], id, Some(address)));
    introduce(&nodes);
    let follower = nodes[2].shared.clone();
    until("the leader asks for its turn instead of sending manifests", || {
        (follower.turns_refused() > follower.manifests_refused()).then_some(())
    });

    // A new leader has never heard how far the follower is.
    let manifests = follower.manifests_refused();
    nodes.remove(leader(&nodes)).kill();
    until("a manifest of the next leader", || {
        (follower.manifests_refused() > manifests).then_some(())
    });
    let turns = follower.turns_refused();
    until("it asks for its turn", || (follower.turns_refused() > turns).then_some(()));
    assert!(awaits(&nodes));

    std::fs::remove_file(no_room).unwrap();
    until("the follower has the snapshot and the log after it", || {
        let has_all = (0..40).all(|i| follower.writes(2 + i) == 1);
        (follower.value(1)? == "after" && has_all).then_some(())
    });
}

#[test]
fn replay_after_a_checkpoint_is_idempotent() {
    let dirs = dirs(1);
    let start = |address| {
        let node = Node::start(&dirs[0], NodeId(1), address);
        introduce(&[&node]);
        node
    };
    let node = start(None);
    node.run(node.group.bootstrap(&[NodeId(1)])).unwrap();
    for i in 0..10 {
        assert_eq!(write(&[&node], 1, "x"), i + 1);
    }
    node.run(node.group.checkpoint()).unwrap();
    for i in 10..20 {
        assert_eq!(write(&[&node], 1, "y"), i + 1);
    }
    let address = node.kill();
    let node = start(Some(address));
    leader(&[&node]);
    assert_eq!(node.shared.writes(1), 20);
    assert_eq!(write(&[&node], 1, "z"), 21);
}

/// A quarter of the longest log past a checkpoint that these hosts may have.
const QUARTER: usize = 256 << 10;

/// Starts a host with a group of its own, which makes a checkpoint after each MiB.
fn alone(dir: &tempfile::TempDir, address: Option<SocketAddr>) -> Node {
    let often = |config: &mut RaftConfig| config.checkpoint_log_bytes = 4 * QUARTER as u64;
    let node = Node::start_with(dir, NodeId(1), address, often);
    introduce(&[&node]);
    node.run(node.group.bootstrap(&[NodeId(1)])).unwrap();
    leader(&[&node]);
    node
}

#[test]
fn restarts_in_a_row_do_not_make_the_replay_longer_and_longer() {
    let dirs = dirs(1);
    let (value, mut address) = ("x".repeat(QUARTER), None);
    // Each run writes less than the amount that makes a checkpoint due.
    for run in 0..6 {
        let node = alone(&dirs[0], address);
        let replayed = node.count("replayed");
        assert!(replayed <= 6, "run {run} replayed {replayed} writes");
        for _ in 0..3 {
            write(&[&node], 1, &value);
        }
        if replayed + 3 > 4 {
            until("a checkpoint is made", || (node.count("checkpoints") > 0).then_some(()));
        }
        assert_eq!(node.shared.writes(1), 3 * (run + 1));
        address = Some(node.kill());
    }
}

#[test]
fn a_shutdown_in_order_leaves_nothing_to_replay() {
    let dirs = dirs(1);
    let value = "x".repeat(QUARTER);
    let node = alone(&dirs[0], None);
    (0..3).for_each(|register| assert_eq!(write(&[&node], register, &value), 1));
    let address = node.kill();
    let node = alone(&dirs[0], Some(address));
    assert_eq!(node.count("replayed"), 3, "after a crash all of it is");
    let address = node.shut_down();
    let node = alone(&dirs[0], Some(address));
    assert_eq!(node.count("replayed"), 0);
    assert!((0..3).all(|register| node.shared.writes(register) == 1));
}

#[test]
fn leadership_can_be_transferred() {
    let (_dirs, nodes) = three();
    write(&nodes, 1, "one");
    // On a slow disk a transfer may fail. Then an election decides, and the test asks again.
    let to = until("leadership is transferred", || {
        let from = leader(&nodes);
        let to = (from + 1) % 3;
        nodes[from].run(nodes[from].group.transfer_leadership(nodes[to].id)).ok().map(|()| to)
    });
    until("the new leader leads", || (leader(&nodes) == to).then_some(()));
    assert_eq!(write(&nodes, 1, "two"), 2);
}

#[test]
fn a_leader_that_removes_itself_makes_way() {
    let (_dirs, nodes) = three();
    let mut all: Vec<&Node> = nodes.iter().collect();
    let old = all.remove(leader(&all));
    until("it is removed", || {
        let node = nodes.iter().find(|node| node.role() == Role::Leader)?;
        node.run(node.group.change_members(&[], &[old.id])).ok()
    });
    assert_eq!(write(&all, 1, "one"), 1);
    until("it may be deleted", || (!old.group.is_in_touch()).then_some(()));
}

#[test]
fn a_leader_that_is_removed_during_its_transfer_may_be_deleted() {
    let (_dirs, nodes) = three();
    let mut others: Vec<&Node> = nodes.iter().collect();
    write(&others, 1, "one");
    let old = others.remove(leader(&others));

    // The old leader is cut off, so it does not hear of its successor.
    introduce(&others);
    introduce(&[old]);
    drop(old.run(old.group.transfer_leadership(others[0].id)));
    until("it is removed", || {
        let node = others.iter().find(|node| node.role() == Role::Leader)?;
        node.run(node.group.change_members(&[], &[old.id])).ok()
    });

    until("it may be deleted", || (!old.group.is_in_touch()).then_some(()));
}

#[test]
fn a_removed_leader_changes_no_members() {
    let (_dirs, nodes) = three();
    let added = until("a leader has removed itself", || {
        let node = nodes.iter().find(|node| node.role() == Role::Leader)?;
        node.run(node.group.change_members(&[], &[node.id])).ok()?;
        Some(node.run(node.group.add_learner(NodeId(9))))
    });
    assert!(matches!(added, Err(RaftError::NotLeader(_))), "{added:?}");
}

#[test]
fn a_member_is_replaced_by_an_empty_newcomer() {
    let spare = tempfile::tempdir().unwrap();
    let (_dirs, mut nodes) = three();
    write(&nodes, 1, "one");
    let at = leader(&nodes);
    let away = (at + 1) % 3;
    let removed = nodes[away].id;
    nodes.remove(away).kill();
    nodes.push(Node::start(&spare, NodeId(9), None));
    introduce(&nodes);
    until("the members are changed", || {
        let node = &nodes[leader(&nodes)];
        node.run(node.group.change_members(&[NodeId(9)], &[removed])).ok()
    });
    until("the newcomer votes and has the data", || {
        let status = nodes[2].group.status();
        let votes = status.voters.contains(&NodeId(9)) && !status.voters.contains(&removed);
        (votes && nodes[2].shared.value(1)? == "one").then_some(())
    });
    assert_eq!(write(&nodes, 1, "two"), 2);
}

/// Raft votes for any candidate whose log is not older than the voter's, and every log is at least
/// as new as an empty one. So the replica on a replaced disk must not be taken for the one that has
/// acknowledged writes.
#[test]
fn an_empty_replica_does_not_vote_in_place_of_the_lost_one() {
    let spare = tempfile::tempdir().unwrap();
    let (dirs, mut nodes) = three();
    write(&nodes, 1, "one");
    let behind = nodes.remove(2);
    let (id, address) = (behind.id, behind.shut_down());
    write(&nodes, 1, "two");
    let lost = nodes.remove(1);
    let anew = NodeId::new(lost.id.host(), lost.id.number() + 1);
    assert_eq!((anew.host(), anew.number(), anew.to_string()), (HostId(2), 1, "2.1".to_owned()));
    let replaced = Node::start(&spare, anew, Some(lost.kill()));
    nodes.remove(0).kill();
    let behind = Node::start(&dirs[2], id, Some(address));
    introduce(&[&behind, &replaced]);
    until("it has asked for votes", || (behind.count("elections") >= 5).then_some(()));
    assert_ne!(behind.role(), Role::Leader, "it lacks a write that was acknowledged");
}

#[test]
fn a_cut_off_leader_refuses_reads_and_the_rest_elect() {
    let (_dirs, nodes) = three();
    write(&nodes, 1, "one");
    let at = leader(&nodes);
    let lease = until("a lease", || nodes[at].group.held_read_lease());
    // Now no peer can reach the leader, and it can reach no peer.
    nodes[at].host.set_addresses(HashMap::new());
    let others: Vec<&Node> = nodes.iter().filter(|node| node.id != nodes[at].id).collect();
    introduce(&others);
    until("the lease runs out", || (!lease.still_held()).then_some(()));
    let read = nodes[at].run(nodes[at].group.read_lease());
    assert!(matches!(read, Err(ProposeError::NotLeader { .. })), "{read:?}");
    assert_eq!(write(&others, 1, "two"), 2);
    assert!(!lease.still_held());
    introduce(&nodes);
    until("the old leader follows", || {
        (nodes[at].role() == Role::Follower && nodes[at].shared.value(1)? == "two").then_some(())
    });
}
