//! Volumes that are files or block devices of the host. If the file's disk is full, the log
//! explains the guests' errors, and writes work again once there is room. Files and devices of any
//! size are served to the last byte. Needs root for a file system and a loop device.

use anyhow::ensure;
use spline_fault::eventually;
use spline_harness::loop_device::AttachedFile;
use spline_harness::nbd::{Kind, errno};
use spline_harness::small_disk::SmallDisk;
use spline_harness::{Export, Rig, Tool, ensure_contains, metrics, ports};
use std::fs::File;

const MIB: u64 = 1 << 20;

/// Writes and flushes with a client of another project.
fn write_through(export: &Export) -> Tool {
    Tool::new("qemu-io").args(["-f", "raw", "-c", "write -f 8M 64k", &export.uri()])
}

#[test]
fn guests_on_a_full_disk_get_errors_that_the_log_explains() -> anyhow::Result<()> {
    let disk = SmallDisk::mount(64 * MIB)?;
    let path = disk.path().canonicalize()?.join("disk.img");
    File::create(&path)?.set_len(32 * MIB)?;
    let page = ports::free(1)?[0];
    let rig = Rig::file_below(Some(disk.path()), &format!("metrics_listen = \"{page}\"\n"))?;
    let volume = format!("file:{}", path.display());
    let export = rig.export(&volume, false)?;
    disk.fill()?;

    let mut client = export.connect()?;
    for at in 0..5 {
        let (error, _) = client.call(Kind::Write, at * MIB, 65_536, &[1; 65_536])?;
        ensure!(error == errno::ENOSPC, "errno={error}");
    }
    ensure_contains(&write_through(&export).fails()?, "No space left on device")?;
    // nebd reports the errors of its guests to the gateway once a second.
    let counted =
        format!("spline_gateway_volume_faults_total{{volume=\"{volume}\",fault=\"no_space\"}}");
    eventually("the gateway to hear of it", || Ok(metrics::sum(page, &counted)? >= 6.0))?;
    let log = rig.gateway().log()?;
    let lines: Vec<&str> =
        log.lines().filter(|line| line.contains("requests of a guest fail")).collect();
    let [line] = lines[..] else { anyhow::bail!("not one line for one trouble:\n{log}") };
    for part in [&volume, "no_space", "df the disk of a file"] {
        ensure!(line.contains(part), "{part:?} is not in {line}");
    }
    disk.free()?;
    client.write(0, &[1; 65_536])?;
    write_through(&export).run().map(drop)
}

#[test]
fn files_and_devices_are_served_to_their_last_byte() -> anyhow::Result<()> {
    let dir = spline_harness::tempdir()?;
    // As small as a cloud-init image.
    let (small, large) = (dir.path().join("seed.iso"), dir.path().join("device.img"));
    let content: Vec<u8> = (0..374_001).map(|at| (at % 251) as u8 + 1).collect();
    std::fs::write(&small, &content)?;
    // The kernel reads whole sectors only, so nobody can use the last 512 bytes.
    File::create(&large)?.set_len(8 * MIB + 512)?;
    let device = AttachedFile::new(&large, &["--sector-size", "4096"])?;

    for (path, bytes, start) in
        [(&small, 374_272, content.as_slice()), (&device.0, 8 * MIB, &[0; 4096])]
    {
        let path = path.canonicalize()?;
        let rig = Rig::file_below(path.parent(), "")?;
        let volume = format!("file:{}", path.display());
        let export = rig.export(&volume, false)?;
        let mut client = export.connect()?;
        ensure!(client.size() == bytes, "{volume} size={}", client.size());
        let found = client.read(0, start.len() as u32)?;
        ensure!(found == start, "{volume} reads something else");
        let last = bytes - 512;
        client.write(last, &[9; 512])?;
        ensure!(client.read(last, 512)? == [9; 512], "{volume}");
        for kind in [Kind::WriteZeroes, Kind::Trim] {
            client.succeed(kind, last + 256, 256, &[])?;
        }
        ensure!(client.read(last, 512)? == [[9; 256], [0; 256]].concat(), "{volume}");
        client.succeed(Kind::Flush, 0, 0, &[])?;
    }

    ensure!(
        std::fs::read(&small)?[..content.len() - 300] == content[..content.len() - 300],
        "the rest stays"
    );
    Ok(())
}
