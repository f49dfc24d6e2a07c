//! A message is delayed in the network and its request sent again: the late message must not undo
//! newer writes.

use spline_fault::workload::RECOVERY_LIMIT;
use spline_fault::{block, eventually};
use spline_harness::nbd::Connection;
use spline_harness::{Cluster, Shape};

/// Any block works.
const BLOCK: u64 = 5;
/// Number of commands that chunkservers found in their logs after a newer attempt had replaced
/// them.
const DEAD: &str = "spline_chunkserver_fenced_total";

fn write(client: &mut Connection, version: u64) {
    block::store(client, BLOCK, version).expect("writes");
}

fn read(client: &mut Connection) -> u64 {
    block::load(client, BLOCK).expect("a whole block")
}

#[test]
fn a_first_attempt_does_not_land_after_a_newer_write() {
    let mut cluster =
        Cluster::start_as(&Shape { proxied: true, ..Shape::default() }).expect("cluster");
    let export = cluster.serve("disk", "1G").expect("export");
    let mut client = export.connect().expect("connects");
    write(&mut client, 1);
    let dead = cluster.metric_of_all(DEAD);

    cluster.hold().arm(&block::fill(BLOCK, 2)[..256]);
    // The first attempt is held, a later one is answered.
    write(&mut client, 2);
    cluster.hold().wait_until_held(RECOVERY_LIMIT).expect("is held");
    assert_eq!(read(&mut client), 2);
    write(&mut client, 3);
    assert_eq!(cluster.metric_of_all(DEAD), dead, "the first attempt is still on its way");
    cluster.hold().release();
    eventually("the late attempt to be judged", || Ok(cluster.metric_of_all(DEAD) > dead))
        .expect("it arrives");
    assert_eq!(read(&mut client), 3);
    // Each chunkserver is down once, so the copyset of the block gets another leader at least once.
    for number in 0..cluster.chunkservers.len() {
        cluster.chunkservers[number].kill9().expect("kills");
        assert_eq!(read(&mut client), 3, "without server {number}");
        cluster.chunkservers[number].start().expect("starts");
        cluster.wait_until_led().expect("comes back");
    }
    cluster.restart_all().expect("restarts");
    assert_eq!(read(&mut client), 3);
}
