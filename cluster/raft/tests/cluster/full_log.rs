//! Logs that can not grow, as on full disks: writes continue for ever, and the hosts can be
//! restarted.

use std::time::{Duration, Instant};

use spline_raft::{ProposeError, RaftConfig};

use crate::node::{Node, leader, restart_all, three_with, write};

/// Three segments and no fourth. Without this limit, groups would be asked for checkpoints only at
/// a much longer log.
fn full(config: &mut RaftConfig) {
    config.wal.limit_bytes = 3 * config.wal.segment_bytes;
    config.wal.max_bytes = config.wal.limit_bytes;
}

/// How long a write may be told to try again while checkpoints make room.
const PATIENCE: Duration = Duration::from_secs(60);

/// Writes several times what the segments hold. No write may be refused for lack of room.
fn overwrite(nodes: &[Node], rounds: u64) {
    let value = "x".repeat(256 << 10);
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
    overwrite(&nodes, 200);
    // All hosts are killed while their logs are as full as they get.
    restart_all(&mut nodes, &dirs, full);
    write(&nodes, 9, "after the restart");
    overwrite(&nodes, 50);
}
