//! The properties of disks in a guest: volumes of both block sizes, a read-only one, and one with a
//! partitioned image.

use super::partitioned;
use super::scripts::script;
use anyhow::{Context, ensure};
use spline_harness::guest::Machine;
use spline_harness::vhost::DeviceOptions;
use spline_harness::{Cluster, Guest, Tool};

/// The name of the last volume is too long for a serial number.
const NAMES: [&str; 4] = ["of-512", "of-4096", "read-only", "debian-12-generic-amd64"];
/// SHA-256 of the third volume's content, which is written first: 64 KiB of 0x5a.
const HASH_COMMAND: &str = "head -c 65536 /dev/zero | tr '\\0' '\\132' | sha256sum | cut -d' ' -f1";

#[test]
fn are_what_the_volume_says_and_read_only_is_read_only() -> anyhow::Result<()> {
    let cluster = Cluster::start()?;
    for (name, block) in NAMES.into_iter().zip(["512", "4096", "4096"]) {
        cluster.spline(&["volume", "create", name, "64M", "--block-size", block])?;
    }
    partitioned::create(&cluster, NAMES[3])?;
    let mut writable = cluster.export(NAMES[2], false)?;
    Tool::new("qemu-io").args(["-f", "raw", "-c", "write -P 0x5a 0 64k", &writable.uri()]).run()?;
    writable.nebd.kill9()?;

    let mut exports = Vec::new();
    for name in NAMES {
        let shown = DeviceOptions { queues: 2, read_only: name == NAMES[2] };
        exports.push(cluster.export_to_guest(name, shown)?);
    }
    partitioned::boots(&cluster, &exports[3])?;

    let machine = Machine::new(exports.iter().map(|export| (&*export.socket, 2)));
    let text = script(&[], include_str!("scripts/block_sizes.sh"));
    let mut guest = Guest::start(cluster.dir(), "block-sizes", &machine, &text)?;
    let sizes = guest.wait_for("sizes ")?;
    ensure!(sizes == "512 4096 4096 512", "sizes={sizes}");
    for name in NAMES {
        let sizes = guest.wait_for("physical, minimum, optimal ")?;
        ensure!(sizes == "4096 4096 4096", "volume={name} sizes={sizes}");
    }
    let serial = guest.wait_for("serial ")?;
    let id = &cluster.spline(&["volume", "info", NAMES[3]])?["id"];
    ensure!(serial == format!("_{id}"), "serial={serial} id={id}");
    let partition = guest.wait_for("partition ")?;
    let wanted = format!("{} {} {}", partitioned::START, partitioned::SECTORS, partitioned::SAID);
    ensure!(partition == wanted, "partition={partition} wanted={wanted}");
    ensure!(guest.wait_for("read-only ")? == "1");
    let wanted = Tool::new("sh").args(["-c", HASH_COMMAND]).run()?;
    let holds = guest.wait_for("holds ").context("what the read-only disk holds")?;
    ensure!(holds == wanted.trim(), "holds={holds} wanted={wanted}");
    guest.finish().map(drop)
}
