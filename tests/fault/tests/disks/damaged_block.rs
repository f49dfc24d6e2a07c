//! Damaged blocks on a disk: clients still read the right data, and the blocks are repaired from
//! another replica.

use spline_fault::block;
use spline_fault::disk::{damage, find};
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::nbd::Connection;
use spline_harness::{Cluster, wait_until};

/// Number of written blocks, all in one chunk.
const BLOCKS: u64 = 64;
/// Number of damaged blocks.
const DAMAGED: [u64; 3] = [3, 4, 40];

fn read(client: &mut Connection, number: u64) -> u64 {
    block::load(client, number).expect("a whole block")
}

/// Sum of a counter over all chunkservers.
fn repaired(cluster: &Cluster) -> f64 {
    cluster.metric_of_all("spline_chunkserver_blocks_mended_total")
}

#[test]
fn blocks_that_two_of_three_replicas_have_damaged_are_read_and_repaired() {
    let cluster = Cluster::start().expect("cluster");
    let export = cluster.serve("disk", "1G").expect("export");
    let mut client = export.connect().expect("connects");

    for number in 0..BLOCKS {
        block::store(&mut client, number, 1).expect("writes");
    }
    let last = block::fill(BLOCKS - 1, 1);
    wait_until("every replica to have applied", RECOVERY_LIMIT, || {
        let locations = (0..3).map(|server| find(&cluster, server, &last));
        Ok(locations.collect::<anyhow::Result<Option<Vec<_>>>>()?.map(drop))
    })
    .expect("all apply");

    // Whichever replica leads has two of the three blocks damaged.
    for (server, number) in DAMAGED.into_iter().enumerate() {
        damage(&cluster, server, number).expect("damages");
        damage(&cluster, (server + 1) % 3, number).expect("damages");
    }
    for number in 0..BLOCKS {
        assert_eq!(read(&mut client, number), 1);
    }
    // A follower that the leader has asked for a damaged block repairs it too, in the background.
    assert!(repaired(&cluster) >= 2.0);

    let is_whole = |server| {
        let look = |number| find(&cluster, server, &block::fill(number, 1)).expect("looks");
        DAMAGED.into_iter().all(|number| look(number).is_some())
    };
    assert!((0..3).any(is_whole), "the leader has repaired its two");

    // A client's write to a part of a damaged block is kept too.
    block::store(&mut client, 3, 2).expect("writes");
    assert_eq!(read(&mut client, 3), 2);
}
