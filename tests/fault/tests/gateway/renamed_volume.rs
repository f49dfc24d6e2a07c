//! A name moves from one volume to another. That is refused while the volume is exported. If it
//! happens while the gateway is away, the requests that nebd has kept are not written to the other
//! volume.

use spline_fault::workload::RECOVERY_LIMIT;
use spline_fault::{block, retry};
use spline_harness::nbd::Kind;
use spline_harness::nbd::errno::ESHUTDOWN;
use spline_harness::{Cluster, Shape};

fn data(version: u64) -> Vec<u8> {
    block::fill(0, version)
}

/// Renames a volume as soon as it is not in use any more.
fn rename(cluster: &Cluster, how: &[&str]) {
    retry("nobody to hold the volume", || cluster.spline(&[&["volume", "rename"], how].concat()))
        .expect("renames");
}

#[test]
fn waiting_writes_do_not_reach_another_volume_with_the_name() {
    let mut cluster = Cluster::start_as(&Shape::default()).expect("cluster");
    cluster.create_volume("disk", "1G").expect("volume");
    cluster.create_volume("other", "1G").expect("volume");
    let export = cluster.export("disk", false).expect("export");
    let mut client = export.connect().expect("connects");
    client.write(0, &data(1)).expect("writes");

    cluster.gateway.kill9().expect("dies");
    let (mut sender, mut receiver) = client.split().expect("splits");
    sender.send(Kind::Write, 7, 0, block::BYTES as u32, &data(2)).expect("sends");
    rename(&cluster, &["disk", "old", "--force"]);
    rename(&cluster, &["other", "disk"]);
    cluster.gateway.start().expect("starts");
    let answer = receiver.reply().expect("is answered").expect("is not cut");
    assert_eq!(answer.errno, ESHUTDOWN);
    drop(export);

    for (name, version) in [("disk", None), ("old", Some(1))] {
        let export = cluster.export(name, false).expect("export");
        let mut client = export.connect().expect("connects");
        let found = client.read(0, block::BYTES as u32).expect("reads");
        assert!(found == version.map_or(vec![0; block::BYTES], data), "volume {name}");
    }
}

#[test]
fn a_volume_keeps_its_name_while_it_is_exported() {
    let cluster = Cluster::start_as(&Shape::default()).expect("cluster");
    let mut export = cluster.serve("disk", "1G").expect("export");
    let mut client = export.connect().expect("connects");
    client.write(0, &data(1)).expect("writes");
    let refused = cluster.spline(&["volume", "rename", "disk", "old"]).expect_err("it is in use");
    assert!(refused.to_string().contains("end its exports there first: name=disk"), "{refused}");
    client.write(0, &data(2)).expect("writes on");
    client.close().expect("closes");
    export.nebd.terminate(RECOVERY_LIMIT).expect("ends");

    rename(&cluster, &["disk", "old"]);
    let export = cluster.export("old", false).expect("export");
    let mut client = export.connect().expect("connects");
    let found = client.read(0, block::BYTES as u32).expect("reads");
    assert!(found == data(2));
}
