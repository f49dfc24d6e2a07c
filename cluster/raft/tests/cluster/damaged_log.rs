//! A disk damages or loses a part of one member's log while the others go on.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use spline_raft::wal::format::{BatchHeader, SEGMENT_HEADER};
use spline_raft::{RaftConfig, Role};
use tempfile::TempDir;

use crate::direct::{direct, open_reservation};
use crate::node::{Node, introduce, leader, three_with, until, until_all_have, write};

fn first_segment(dir: &TempDir) -> PathBuf {
    dir.path().join("raft/segment-00000000.wal")
}

fn position_of(text: &str, file: &[u8]) -> usize {
    file.windows(text.len()).position(|bytes| bytes == text.as_bytes()).expect("it is logged")
}

/// The leader is the only replica with the write that runs, so it must not give up.
#[test]
fn a_leader_sends_a_snapshot_in_place_of_an_applied_entry_that_is_damaged() {
    let uncached = |config: &mut RaftConfig| {
        direct(config);
        config.wal.cache_bytes = 0;
    };
    let (dirs, mut nodes) = three_with(uncached);
    write(&nodes, 1, "before");
    until_all_have(&nodes, "before");
    let away = (leader(&nodes) + 1) % 3;
    let id = nodes[away].id;
    let address = nodes.remove(away).kill();
    write(&nodes, 1, "while away");
    write(&nodes, 2, "later");

    let leading = nodes.remove(leader(&nodes));
    let path = first_segment(&dirs[leading.id.0 as usize - 1]);
    let at = position_of("while away", &fs::read(&path).unwrap());
    File::options().write(true).open(path).unwrap().write_all_at(b"X", at as u64).unwrap();
    nodes.remove(0).kill();

    let nodes = [leading, Node::start_with(&dirs[away], id, Some(address), uncached)];
    introduce(&nodes);
    until("the follower has the write", || {
        assert_ne!(nodes[0].role(), Role::Stopped);
        (nodes[1].shared.value(1)? == "while away").then_some(())
    });
    write(&nodes, 1, "after");
    assert!(nodes[1].count("snapshot_items_received") > 0 && !nodes[0].group.is_damaged());
}

#[test]
fn a_follower_gets_the_entries_again_that_its_disk_has_lost() {
    let (dirs, mut nodes) = three_with(direct);
    let at = open_reservation(&nodes);
    write(&nodes, 1, "lost by one");
    let answered = nodes[at].group.replication().expect("it has applied").answered.index;
    until("all have synced it", || {
        (nodes[at].group.replication()?.synced >= answered).then_some(())
    });

    let victim = (at + 1) % 3;
    let id = nodes[victim].id;
    let address = nodes.remove(victim).kill();
    let path = first_segment(&dirs[victim]);
    let mut file = fs::read(&path).unwrap();
    let write_at = position_of("lost by one", &file);
    let mut start = SEGMENT_HEADER;
    while let Some(batch) = BatchHeader::find(&file, start)
        && start + batch.length as usize <= write_at
    {
        start += batch.length as usize;
    }
    file[start..].fill(0);
    fs::write(path, file).unwrap();

    nodes.push(Node::start_with(&dirs[victim], id, Some(address), direct));
    introduce(&nodes);
    let writes = write(&nodes, 1, "after");
    until_all_have(&nodes, "after");
    assert_eq!(nodes[2].shared.writes(1), writes);
    assert!(nodes.iter().all(|node| node.role() != Role::Stopped));
}
