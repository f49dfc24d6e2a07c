//! Hosts that batch, as chunkservers do: heartbeats commit, and an idle leader makes no round.

use std::time::Instant;

use spline_raft::RaftConfig;

use crate::LEASE;
use crate::node::{command, leader, three_with, until, until_all_have, write};

fn batching(config: &mut RaftConfig) {
    config.is_batching = true;
}

#[test]
fn followers_apply_the_last_write_without_another() {
    let (_dirs, nodes) = three_with(batching);
    for value in ["one", "two"] {
        write(&nodes, 1, value);
        until_all_have(&nodes, value);
    }
}

#[test]
fn a_follower_applies_what_it_holds_back_when_it_is_asked() {
    let (_dirs, nodes) = three_with(batching);
    let (all, mut register) = (Vec::from_iter(&nodes), 0);

    // A heartbeat in between commits both writes. Then try again.
    until("a follower applies all but the last write", || {
        register += 2;
        let at = leader(&all);
        let follower = all[(at + 1) % 3];
        let has = |register| {
            std::thread::sleep(LEASE / 50);
            follower.shared.value(register).is_some()
        };
        write(&all, register, "held");
        write(&all, register + 1, "last");
        let is_logged = || follower.group.status().last_log == all[at].group.status().last_log;
        until("the follower has both", || is_logged().then_some(()));
        let was_held = !has(register);

        follower.run(async { follower.group.commit_held() });
        (was_held && has(register) && !has(register + 1)).then_some(())
    });
}

#[test]
fn the_next_leader_commits_what_the_followers_have_held_back() {
    let (_dirs, mut nodes) = three_with(batching);
    write(&nodes, 1, "one");
    write(&nodes, 1, "two");
    let at = leader(&nodes);
    nodes.remove(at).kill();

    let next = leader(&nodes);
    assert_eq!(nodes[next].shared.value(1).unwrap(), "two");
    until_all_have(&nodes, "two");
}

#[test]
fn a_leader_that_answers_its_own_heartbeats_has_heard_nobody() {
    // If the machine stalls, the lease may end before the write. Then try again.
    until("an idle leader logs a write just after its followers have died", || {
        let (_dirs, mut nodes) = three_with(batching);
        write(&nodes, 1, "one");
        let at = leader(&nodes);
        let alone = nodes.remove(at);

        // After this pause, openraft logs a write only when its heartbeats are answered.
        std::thread::sleep(LEASE);
        for follower in nodes {
            follower.kill();
        }
        let (died, before) = (Instant::now(), alone.group.status().last_log);

        let proposal = alone.group.propose(command(1, "two"));
        let answer = alone.run(async { tokio::time::timeout(LEASE, proposal).await });
        assert!(!matches!(answer, Ok(Ok(_))), "no majority has it");

        let dead_for = died.elapsed();
        for follower in alone.group.progress() {
            assert!(follower.heard.is_none_or(|ago| ago >= dead_for), "a dead follower was heard");
        }
        (alone.group.status().last_log > before).then_some(())
    });
}
