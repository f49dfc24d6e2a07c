//! A volume or snapshot as `/dev/nbdX` of a guest that runs Spline itself. nebd and the gateway are
//! killed while it is in use.

use super::scripts::script;
use anyhow::ensure;
use spline_harness::guest::{Machine, Suite};
use spline_harness::vhost::DeviceOptions;
use spline_harness::{Guest, Rig, Stalls, Tool, binaries, rounds};
use std::io::Write;
use std::path::Path;

const MIB: u64 = 1 << 20;
/// Answers of the disk to wait for before and after a fault.
const BEATS: usize = 5;
/// Rounds in `make test-system`.
const USUAL_ROUNDS: usize = 1;

/// A disk with the usual programs under test, and `more`.
pub(super) fn programs(rig: &Rig, more: &[&str]) -> anyhow::Result<String> {
    let dir = rig.dir().join("programs");
    std::fs::create_dir(&dir)?;
    for name in ["spline", "spline-gateway", "spline-nebd"].iter().chain(more) {
        // Without what only a debugger needs, which is most of them.
        Tool::new("strip")
            .args(["-o"])
            .args([dir.join(name)])
            .args([binaries::find(name)?])
            .run()?;
    }
    let image = rig.dir().canonicalize()?.join("programs.img");
    Tool::new("mkfs.ext4").args(["-q", "-d"]).args([&dir, &image]).args(["512M"]).run()?;
    Ok(format!("file:{}", image.display()))
}

#[test]
fn outlives_nebd_and_the_gateway() -> anyhow::Result<()> {
    outlives(Suite::Bookworm)
}

fn outlives(suite: Suite) -> anyhow::Result<()> {
    let rig = Rig::file()?;
    let disk = rig.export_to_guest(&programs(&rig, &[])?, DeviceOptions::default())?;
    let text = script(&[], include_str!("scripts/nbd_device.sh"));
    let machine = Machine { suite, ..Machine::new([(Path::new(&disk.socket), 2)]) };
    let mut guest = Guest::start(rig.dir(), "nbd-device", &machine, &text)?;

    let took = guest.wait_for("took ")?;
    let mapped = guest.wait_for("mapped ")?;
    ensure!(mapped == format!("/dev/nbd0 {}", 96 * MIB), "mapped={mapped}");

    let mut stalls = Stalls::default();
    let mut disturb = |guest: &mut Guest, what: &str, name: &'static str, answer: &str| {
        guest.wait_for_beats(BEATS)?;
        guest.longest_gap()?;
        guest.ask(what, answer)?;
        guest.wait_for_beats(BEATS)?;
        stalls.add(name, guest.longest_gap()?);
        anyhow::Ok(())
    };
    for _ in 0..rounds(USUAL_ROUNDS) {
        disturb(&mut guest, "nebd", "nebd, under /dev/nbd0", "killed nebd")?;
        disturb(&mut guest, "gateway", "gateway, under /dev/nbd0", "killed gateway")?;
    }

    // Without a gateway nothing is answered, and nothing fails.
    guest.ask("away", "away")?;
    guest.ask("back", "back")?;
    guest.wait_for_beats(BEATS)?;

    let grown: u64 = guest.ask(&format!("grow {}", 128 * MIB), "grown ")?.parse()?;
    ensure!(grown > 100 * MIB, "the file system has not grown: bytes={grown}");
    guest.wait_for_beats(BEATS)?;

    guest.ask("stop", "unmapped")?;
    guest.finish()?;
    // Not with a macro, because the test harness would hide the table of a successful test.
    let _ = write!(std::io::stderr(), "\nfrom map to the first answer: {took}\n{stalls}");
    Ok(())
}

mod soak {
    use super::*;

    #[test]
    fn a_device_takes_its_volume_over_once_whatever_is_killed() -> anyhow::Result<()> {
        let rig = Rig::file()?;
        let disk = rig.export_to_guest(&programs(&rig, &[])?, DeviceOptions::default())?;
        let text = script(&[], include_str!("scripts/nbd_migration.sh"));
        let machine = Machine {
            suite: Suite::Trixie,
            memory_kib: 2 << 20,
            ..Machine::new([(Path::new(&disk.socket), 2)])
        };
        let mut guest = Guest::start(rig.dir(), "nbd-migration", &machine, &text)?;

        while guest.wait_for("passed ").inspect(|step| println!("{step}"))? != "all" {}
        // The kernel complains of the writes that must fail.
        guest.wait_for_end()
    }

    /// Linux 6.12 changes a device's size in another way.
    #[test]
    fn outlives_nebd_and_the_gateway_on_a_newer_kernel() -> anyhow::Result<()> {
        outlives(Suite::Trixie)
    }

    /// This runs a whole cluster in the guest. Emulated, only optimised binaries are fast enough.
    #[test]
    fn a_snapshot_is_read_only_and_stays_the_same() -> anyhow::Result<()> {
        let rig = Rig::file()?;
        let disk = rig.export_to_guest(&programs(&rig, &[])?, DeviceOptions::default())?;
        let text = script(&[], include_str!("scripts/nbd_snapshot.sh"));
        let machine =
            Machine { memory_kib: 2 << 20, ..Machine::new([(Path::new(&disk.socket), 2)]) };
        let mut guest = Guest::start(rig.dir(), "nbd-snapshot", &machine, &text)?;
        guest.wait_for("unmapped")?;
        guest.finish().map(drop)
    }
}
