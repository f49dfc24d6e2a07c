//! A write that is stuck in the network during a cut, and arrives after the snapshot was read (`seal_before_read`).

use crate::stage::{close, connect};
use anyhow::{Context, ensure};
use spline_fault::block;
use spline_fault::operator::insist;
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::nbd::Kind;
use spline_harness::{Cluster, Export, Shape};
use std::path::Path;

/// Makes a volume for that, because any newer write would shut the late one out too. `other` is the socket of a second gateway.
pub(super) fn stays_out(cluster: &Cluster, other: &Path, volume: &str) -> anyhow::Result<()> {
    const BYTES: u32 = block::BYTES as u32;
    insist(cluster, &["volume", "create", volume, "1M"])?;
    let (export, snapshot) = (cluster.export(volume, false)?, format!("{volume}@cut"));
    let (mut client, late) = (connect(&export)?, block::fill(0, rand::random()));
    client.succeed(Kind::Write, 0, BYTES, &block::fill(0, 1))?;
    let (mut sender, mut receiver) = client.split()?;
    cluster.hold().arm(&late[..16]);
    sender.send(Kind::Write, 0, 0, BYTES, &late)?;
    cluster.hold().wait_until_held(RECOVERY_LIMIT)?;

    insist(cluster, &["snapshot", "create", &snapshot])?;
    let shown = Export::start(cluster.dir(), other, &snapshot, true)?;
    let read = |export| connect(export)?.succeed(Kind::Read, 0, BYTES, &[]);
    let first = read(&shown)?;
    cluster.hold().release();
    ensure!(
        receiver.reply()?.context("an answer")?.errno == 0 && read(&export)? == late,
        "the late write is lost"
    );
    ensure!(read(&shown)? == first, "a late write has changed a snapshot: name={snapshot}");
    drop((sender, receiver));
    close(cluster, shown)?;
    close(cluster, export)
}

#[test]
fn a_late_write_does_not_change_a_snapshot() {
    let cluster = Cluster::start_as(&Shape { proxied: true, ..Shape::default() })
        .and_then(Cluster::upgraded)
        .expect("cluster");
    let (_gateway, other) = cluster.second_gateway().expect("a second gateway");
    stays_out(&cluster, &other, "disk").unwrap_or_else(|error| panic!("{error:#}"));
}
