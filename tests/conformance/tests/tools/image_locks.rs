//! A local image: QEMU and an export can not write to it at the same time, whichever opens it
//! first.

use spline_conformance::MIB;
use spline_harness::cluster::START_LIMIT;
use spline_harness::{Export, Rig, Tool, wait_until};
use std::os::unix::fs::MetadataExt;
use std::process::{Command, Stdio};

#[test]
fn qemu_and_an_export_keep_each_other_from_an_image() -> anyhow::Result<()> {
    let rig = Rig::file()?;
    let volume = rig.create("disk", MIB)?;
    let image = volume.trim_start_matches("file:");

    // Keeps the image open until its input ends. The locks on bytes 100 and 101 mean that it reads
    // and writes.
    let mut qemu =
        Command::new("qemu-io").args(["-f", "raw", image]).stdin(Stdio::piped()).spawn()?;
    let locks = format!(":{} 100 101\n", std::fs::metadata(image)?.ino());
    wait_until("QEMU to have the image", START_LIMIT, || {
        Ok(std::fs::read_to_string("/proc/locks")?.contains(&locks).then_some(()))
    })?;
    let refused = Export::refused(rig.dir(), &rig.gateway_socket(), &volume);
    drop(qemu.stdin.take());
    qemu.wait()?;
    let refused = refused?;
    anyhow::ensure!(refused.contains("program of QEMU uses the file"), "{refused}");

    let _export = rig.export(&volume, false)?;
    let said = Tool::new("qemu-io").args(["-f", "raw", "-c", "write 0 64k", image]).fails()?;
    anyhow::ensure!(said.contains("lock"), "{said}");
    Ok(())
}
