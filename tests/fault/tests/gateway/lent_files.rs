//! Files that a gateway has lent to nebd: clients keep working without the gateway, after the file
//! was deleted, with a failing disk, and without io_uring.

use anyhow::{Context, ensure};
use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};
use spline_fault::eventually;
use spline_fault::guest::GuestLoad;
use spline_fault::history::History;
use spline_fault::workload::{BLOCKS, EXPORT_BYTES, RECOVERY_LIMIT, Workload};
use spline_harness::nbd::{Kind, errno};
use spline_harness::vhost::DeviceOptions;
use spline_harness::{Export, Rig, ensure_contains, rounds, wait_until};
use std::fs::File;
use std::path::Path;
use std::time::Duration;

const MIB: u64 = 1 << 20;
/// Enough answers to show that a client keeps working.
const PROGRESS: u64 = 200;

/// Number of links whose nebd has the file.
fn lent_links(rig: &Rig) -> anyhow::Result<u64> {
    let status = rig.gateway_status()?;
    status["sessions"][0]["lent_links"].as_u64().context("a session with links")
}

#[test]
fn a_lent_file_is_used_without_its_gateway() -> anyhow::Result<()> {
    let mut rig = Rig::file()?;
    let volume = rig.create("disk", EXPORT_BYTES)?;
    let disk =
        rig.export_to_guest(&volume, DeviceOptions { queues: 2, ..DeviceOptions::default() })?;
    let export = rig.serve("other", EXPORT_BYTES)?;

    let guest = GuestLoad::start(&disk.socket, History::new(BLOCKS), 1);
    let client = Workload::start(&export, 2);
    let both = || {
        guest.wait_for_progress(PROGRESS)?;
        client.wait_for_progress(PROGRESS)
    };

    for _ in 0..rounds(3) {
        both()?;
        rig.gateway().stop()?;
        both().context("with a gateway that stands still")?;
        rig.gateway_mut().kill9()?;
        both().context("without a gateway")?;
        rig.gateway_mut().start()?;
        // Every thread has its file again, and no other process can get it.
        eventually("the gateway to know its files again", || {
            Ok(lent_links(&rig).unwrap_or(0) >= 1
                && rig.gateway_status()?["sessions"][1].is_object())
        })?;
        let refused = Export::refused(rig.dir(), &rig.gateway_socket(), &volume)?;
        ensure!(refused.contains("already exported for writing"), "{refused}");
        both()?;
    }

    let gap = guest.longest_gap().max(client.longest_wait());
    eprintln!("longest gap: {gap:?}");
    guest.finish()?;
    client.finish().map(drop)
}

/// The other process waits for the file, because its nebd may still have writes in the kernel. When
/// that nebd returns, it keeps the file.
#[test]
fn a_file_stays_with_a_nebd_that_stood_still_during_an_upgrade() -> anyhow::Result<()> {
    let mut rig = Rig::file()?;
    let export = rig.serve("disk", EXPORT_BYTES)?;
    let mut client = export.connect()?;
    client.write(0, &[7; 4096])?;
    export.nebd.stop()?;
    rig.upgrade(None)?;
    let refused = std::thread::scope(|scope| {
        let (dir, socket) = (rig.dir(), rig.gateway_socket());
        let other = scope.spawn(move || Export::refused(dir, &socket, &export.volume));
        let waits = eventually("the other process to wait for the file", || {
            Ok(rig.gateway_status()?["sessions"][0]["links"] == 1)
        });
        export.nebd.cont()?;
        waits?;
        other.join().map_err(|_| anyhow::anyhow!("panicked"))?
    })?;
    ensure!(refused.contains("already exported for writing"), "{refused}");
    ensure!(client.read(0, 4096)? == [7; 4096]);
    Ok(())
}

#[test]
fn a_file_that_was_deleted_is_used_until_its_export_ends() -> anyhow::Result<()> {
    let mut rig = Rig::file()?;
    let export = rig.serve("disk", EXPORT_BYTES)?;
    let mut client = export.connect()?;
    client.write(0, &[7; 4096])?;
    std::fs::remove_file(rig.dir().join("disk.img"))?;
    // Another file with the same name must not be mistaken for it.
    rig.create("disk", EXPORT_BYTES)?;
    rig.gateway_mut().restart()?;
    export.nebd.wait_for_log("gateway no longer recognises the volume's file", RECOVERY_LIMIT)?;
    ensure!(client.read(0, 4096)? == [7; 4096]);
    client.write(4096, &[8; 4096])?;
    client.succeed(Kind::Flush, 0, 0, &[])?;
    ensure!(
        std::fs::read(rig.dir().join("disk.img"))?.iter().all(|byte| *byte == 0),
        "the new file is touched"
    );
    Ok(())
}

/// Long reads of data in the page cache reach clients without a copy, in pipes. There are fewer
/// pipes than this client asks for.
#[test]
fn a_client_that_does_not_read_its_replies_delays_no_other() -> anyhow::Result<()> {
    const READS: u64 = 48;
    let rig = Rig::file_below(None, "file_io = \"buffered\"")?;
    let export = rig.serve("disk", READS * MIB)?;
    let open = || export.connect();
    let (mut other, content) = (open()?, |at: u64| vec![at as u8 + 1; MIB as usize]);
    for at in 0..READS {
        other.write(at * MIB, &content(at))?;
    }

    let (mut sender, mut receiver) = open()?.split()?;
    for at in 0..READS {
        sender.send(Kind::Read, at, at * MIB, MIB as u32, &[])?;
    }
    for at in (0..READS).rev() {
        ensure!(other.read(at * MIB, MIB as u32)? == content(at), "at={at}");
    }

    let mut data = vec![0; MIB as usize];
    for _ in 0..READS {
        let reply = receiver.reply()?.context("an answer")?;
        receiver.data(&mut data)?;
        ensure!(
            reply.errno == 0 && data == content(reply.cookie),
            "errno={} at={}",
            reply.errno,
            reply.cookie
        );
    }
    Ok(())
}

/// Forbids io_uring to this thread and the processes that it starts. The error is that of
/// `kernel.io_uring_disabled` and of containers.
fn forbid_io_uring() -> anyhow::Result<()> {
    let rules = [(libc::SYS_io_uring_setup, Vec::new())].into();
    let refusal = SeccompAction::Errno(libc::EPERM as u32);
    let filter = SeccompFilter::new(
        rules,
        SeccompAction::Allow,
        refusal,
        std::env::consts::ARCH.try_into()?,
    )?;
    Ok(seccompiler::apply_filter(&BpfProgram::try_from(filter)?)?)
}

#[test]
fn without_io_uring_threads_serve_the_file() -> anyhow::Result<()> {
    // A file system in memory may not support direct IO either.
    let memory = tempfile::tempdir_in("/dev/shm")?;
    let rig = Rig::file_below(Some(memory.path()), "")?;
    let path = memory.path().canonicalize()?.join("disk.img");
    File::create(&path)?.set_len(EXPORT_BYTES)?;
    forbid_io_uring()?;
    let disk =
        rig.export_to_guest(&format!("file:{}", path.display()), DeviceOptions::default())?;
    let guest = GuestLoad::start(&disk.socket, History::new(BLOCKS), 1);
    guest.finish_after(10 * PROGRESS)?;
    let log = disk.nebd.log()?;
    ensure!(log.contains("io_uring is not available") && log.contains("ring=false"), "{log}");
    wait_until("idle threads to end", Duration::from_secs(30), || {
        let id = disk.nebd.id().context("nebd runs")?;
        let names = std::fs::read_dir(format!("/proc/{id}/task"))?.flatten();
        let mut names =
            names.filter_map(|task| std::fs::read_to_string(task.path().join("comm")).ok());
        Ok((!names.any(|name| name.trim_end() == "file-io")).then_some(()))
    })
}

mod system {
    use super::*;
    use spline_harness::loop_device::AttachedFile;

    #[test]
    fn a_read_error_of_the_disk_affects_only_its_range() -> anyhow::Result<()> {
        let dir = spline_harness::tempdir()?;
        let backing = dir.path().join("backing.img");
        let file = File::create(&backing)?;
        file.set_len(16 * MIB)?;
        let device = AttachedFile::new(&backing, &[])?;
        let rig = Rig::file_below(Some(Path::new("/dev")), "")?;
        let export = rig.export(&format!("file:{}", device.0.display()), false)?;
        let mut client = export.connect()?;
        client.write(0, &[7; 65_536])?;
        client.succeed(Kind::Flush, 0, 0, &[])?;
        file.set_len(MIB)?;
        let (error, _) = client.call(Kind::Read, 8 * MIB, 4096, &[])?;
        ensure!(error == errno::EIO, "errno={error}");
        ensure!(client.read(0, 65_536)? == [7; 65_536]);
        let log = export.nebd.log()?;
        ensure_contains(&log, "request to the volume's file failed")?;
        ensure_contains(&log, "what=read")?;
        file.set_len(16 * MIB)?;
        client.read(8 * MIB, 4096).map(drop)
    }
}
