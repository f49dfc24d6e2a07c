//! File systems of a guest: created, written through four queues, trimmed, and intact after a
//! reboot.

use super::scripts::script;
use anyhow::ensure;
use spline_harness::cluster::START_LIMIT;
use spline_harness::guest::Machine;
use spline_harness::vhost::DeviceOptions;
use spline_harness::{Cluster, Guest, wait_until};

/// mkfs.xfs needs at least 300 MB.
const SIZE: &str = "512M";
/// The guest has written and deleted more than this, in bytes.
const GIVEN_BACK: u64 = 24 << 20;

fn stored(cluster: &Cluster) -> anyhow::Result<u64> {
    Ok(cluster.spline(&["volume", "info", "disk"])?["bytes_stored"].as_u64().unwrap_or(0))
}

mod soak {
    use super::*;

    #[test]
    fn are_made_verified_trimmed_and_survive_a_reboot() -> anyhow::Result<()> {
        let cluster = Cluster::start()?;
        cluster.create_volume("disk", SIZE)?;
        let shown = DeviceOptions { queues: 4, ..DeviceOptions::default() };
        let export = cluster.export_to_guest("disk", shown)?;
        let machine = Machine { cpus: 4, ..Machine::new([(&*export.socket, 4)]) };
        let text = script(&[], include_str!("scripts/file_systems.sh"));
        let mut guest = Guest::start(cluster.dir(), "file-systems", &machine, &text)?;
        ensure!(guest.wait_for("queues ")? == "4");
        ensure!(guest.wait_for("serial ")? == "disk", "the serial number is the volume's name");

        guest.wait_for("full")?;
        // Chunkservers report their stored bytes at intervals.
        let full = wait_until("the volume to be full", START_LIMIT, || {
            let full = stored(&cluster)?;
            ensure!(full > GIVEN_BACK, "stored={full}");
            Ok(Some(full))
        })?;
        guest.ask("trim", "trimmed")?;
        wait_until("the space to be given back", START_LIMIT, || {
            let left = stored(&cluster)?;
            ensure!(left + GIVEN_BACK <= full, "full={full} left={left}");
            Ok(Some(()))
        })?;
        guest.ask("go on", "rebooting")?;
        guest.wait_for("found after the reboot")?;
        guest.finish().map(drop)
    }
}
