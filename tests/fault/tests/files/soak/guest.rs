//! The kills on Linux 6.1: a guest has both mounts, and reaches the cluster over TLS.

use crate::fixture::{check, shell, spline, start_cluster};
use anyhow::{Result, ensure};
use spline_harness::guest::{self, Machine};
use spline_harness::network::Namespace;
use spline_harness::{Guest, binaries, rounds};

/// Each has five kills.
const ROUND_CYCLES: usize = 8;

#[test]
fn no_call_fails_under_kills_on_linux_6_1() -> Result<()> {
    guest::image("tools")?;
    Namespace::with_switch()?.within(|| {
        let cluster = start_cluster()?;
        let mut server = cluster.start_file_server()?.process;
        spline(&cluster, "fs create shared 1G")?;

        let (dir, program) = (cluster.dir(), binaries::find("spline-mount")?);
        shell(dir, &format!("strip -o spline-mount {program:?}; tar cf disk spline-mount trust"))?;
        let drive = format!("if=none,id=files,format=raw,file={}/disk", dir.display());
        let more = ["-drive", &drive, "-device", "virtio-blk-pci,drive=files"].map(String::from);
        let machine = Machine { memory_kib: 1 << 20, more: more.into(), ..Machine::new([]) };
        let script = format!("mds={}\n{}", cluster.mds_address(), include_str!("guest.sh"));
        let mut guest = Guest::start(dir, "files", &machine, &script)?;
        let linux = guest.wait_for("mounted on")?;
        ensure!(linux.starts_with("6.1."), "{linux}");

        let mut run = |command: &str| guest.ask(command, "done");
        for mount in ["a", "b"].iter().cycle().take(rounds(1) * ROUND_CYCLES) {
            run(&format!("replace serve {mount}; probe; replace hold {mount}"))?;
            server.restart()?;
            run("probe")?;
            server.kill9()?;
            run(&format!("replace serve {mount}"))?;
            server.start()?;
            run("probe")?;
        }

        guest.tell("break")?;
        guest.finish()?.iter().filter(|line| *line != "done").for_each(|line| println!("{line}"));
        check(&cluster, "shared")
    })
}
