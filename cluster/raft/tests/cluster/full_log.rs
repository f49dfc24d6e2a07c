//! Logs that can not grow, as on full disks: writes continue for ever, and the hosts can be
//! restarted.

use std::time::{Duration, Instant};

use spline_raft::{ProposeError, RaftConfig};

use crate::direct::direct;
use crate::node::{Node, leader, restart_all, three_with, until, write};

/// Three segments and no fourth. Without this limit, groups would be asked for checkpoints only at
/// a much longer log.
fn full(config: &mut RaftConfig) {
    config.wal.limit_bytes = 3 * config.wal.segment_bytes;
    config.wal.max_bytes = config.wal.limit_bytes;
}

/// How long a write may be told to try again while checkpoints make room.
const PATIENCE: Duration = Duration::from_secs(60);

/// Writes several times what the segments hold. No write may be refused for lack of room.
fn overwrite(nodes: &[Node], rounds: u64, bytes: usize) {
    let value = "x".repeat(bytes);
    for round in 0..rounds {
        let begun = Instant::now();
        let answer = loop {
            match nodes[leader(nodes)].propose(round % 8, &value) {
                Err(ProposeError::Overloaded) if begun.elapsed() < PATIENCE => {}
                answer => break answer,
            }
        };
        let is_sound =
            matches!(answer, Ok(_) | Err(ProposeError::NotLeader { .. } | ProposeError::Unknown));
        assert!(is_sound, "round {round}: {answer:?}");
    }
}

#[test]
fn overwrites_go_on_for_ever_in_a_log_that_can_not_grow() {
    let (dirs, mut nodes) = three_with(full);
    overwrite(&nodes, 200, 256 << 10);
    // All hosts are killed while their logs are as full as they get.
    restart_all(&mut nodes, &dirs, full);
    write(&nodes, 9, "after the restart");
    overwrite(&nodes, 50, 256 << 10);
}

#[test]
fn reservations_keep_no_checkpoint_from_making_room() {
    let (_dirs, nodes) = three_with(|config| [direct, full].iter().for_each(|set| set(config)));
    let filled = || nodes.iter().map(|node| node.count("entries_filled")).sum::<u64>();
    until("reserved entries have filled the log twice", || {
        overwrite(&nodes, 50, 60 << 10);
        (filled() > 400).then_some(())
    });
}
