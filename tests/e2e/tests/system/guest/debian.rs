//! A Debian system with Spline is copied to a volume, and a guest boots from it to a login prompt.
//! It maps and mounts a volume of its own at boot, and shuts down although that can not be reached
//! any more.

use anyhow::Context;
use spline_harness::guest::{self, BootSource, Machine};
use spline_harness::vhost::DeviceOptions;
use spline_harness::{Cluster, Guest, Tool, binaries};
use std::path::{Path, PathBuf};

const VOLUME: &str = "root";

/// A copy of guest-image's Debian with Spline installed.
fn image(dir: &Path) -> anyhow::Result<PathBuf> {
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let copy = dir.join("root.img");
    std::fs::copy(guest::image("debian")?, &copy)?;
    let programs = binaries::find("spline")?;
    let programs = programs.parent().context("a directory of binaries")?;
    Tool::new("sh")
        .args(["-euc", include_str!("scripts/install.sh"), "sh"])
        .args([&copy, &guest::image("tools")?, &repository, programs])
        .run()
        .context("install Spline, which needs root")?;
    Ok(copy)
}

mod soak {
    use super::*;

    #[test]
    fn boots_from_a_volume_and_mounts_its_own() -> anyhow::Result<()> {
        let cluster = Cluster::start()?;
        cluster.create_volume(VOLUME, "1G")?;
        let image = image(cluster.dir())?;
        let mut copied = cluster.export(VOLUME, false)?;
        Tool::new("qemu-img")
            .args([
                "convert",
                "-n",
                "-f",
                "raw",
                "-O",
                "raw",
                &image.to_string_lossy(),
                &copied.uri(),
            ])
            .run()
            .context("import")?;
        copied.nebd.kill9()?;
        std::fs::remove_file(image)?;

        let export = cluster.export_to_guest(VOLUME, DeviceOptions::default())?;
        let machine = Machine {
            boots: BootSource::Root("/dev/vda".into()),
            ..Machine::new([(&*export.socket, 4)])
        };
        let mut guest = Guest::start(cluster.dir(), "debian", &machine, "")?;
        guest.wait_for_console("login: ")?;
        guest.tell("root")?;
        guest.wait_for_console("root@guest:")?;
        // A sum, because the console also shows the typed command, which must not be mistaken for
        // the answer.
        guest.tell(
            "echo answer $((40 + 2)) $(systemctl is-active multi-user.target) $(findmnt -no SOURCE /)",
        )?;
        guest.wait_for_console("answer 42 active /dev/vda")?;
        guest.tell("cat /srv/data/note; findmnt -no SOURCE /srv/data")?;
        guest.wait_for_console("kept since before the boot")?;
        guest.wait_for_console("/dev/nbd3")?;
        // Of supervisor, nebd, porter and standby, only the first has capabilities.
        guest.tell(
            "echo powerless $(for p in $(cat \
             /sys/fs/cgroup/*/*/spline-nbd@nbd3.service/cgroup.procs); do cat /proc/$p/status; done | \
             grep -c 'CapPrm:.0*$')",
        )?;
        guest.wait_for_console("powerless 3")?;
        // It overwrites a file: a new file may have to read a bitmap, and would wait for ever.
        guest.tell(
            "cp /bin/bash /srv/data; sync; systemctl stop spline-gateway.socket \
             spline-gateway.service; dd if=/bin/bash of=/srv/data/bash bs=4k conv=notrunc; poweroff",
        )?;
        // The kernel complains about the lost data, as it should.
        guest.wait_for_end()
    }
}
