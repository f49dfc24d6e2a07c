//! Exports over NVMe/TCP: their commands, initiators that break the protocol, and failovers.

use anyhow::{Context, ensure};
use rustix::process::Signal;
use spline_fault::history::History;
use spline_fault::nvme_load::{self, HOST, NvmeLoad, optimized};
use spline_fault::workload::{BLOCKS, EXPORT_BYTES, RECOVERY_LIMIT};
use spline_harness::cluster::nvme::{Portal, signal};
use spline_harness::nvme::{Command, Controller, DISCOVERY, INACCESSIBLE, Path, Queue};
use spline_harness::{Cluster, Rig, Shape, wait_until};
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;

const OTHER: &str = "nqn.2014-08.org.example:other";
const MIB: usize = 1 << 20;

fn start(lease: &'static str) -> anyhow::Result<(Cluster, Portal)> {
    let shape = Shape { copysets: Some(3), lease, ..Shape::default() };
    let cluster = Cluster::start_as(&shape)?.upgraded()?;
    cluster.create_volume("vm", &EXPORT_BYTES.to_string())?;
    let portal = cluster.start_portal("portal1", &cluster.gateway_socket())?;
    Ok((cluster, portal))
}

fn allow_other(cluster: &Cluster, path: &Path) -> anyhow::Result<Path> {
    cluster.spline(&["nvme", "allow", "vm", OTHER, "--from", "127.0.0.0/8"])?;
    let other = Path { host: OTHER.into(), ..path.clone() };
    wait_until("the host to be allowed", RECOVERY_LIMIT, || other.connect().map(Some))?;
    Ok(other)
}

/// Waits until the target closes a socket.
fn until_closed(socket: &mut TcpStream) -> anyhow::Result<()> {
    socket.set_read_timeout(Some(RECOVERY_LIMIT))?;
    match socket.read_to_end(&mut Vec::new()) {
        Err(error) if error.kind() != ErrorKind::ConnectionReset => Err(error.into()),
        _ => Ok(()),
    }
}

#[test]
fn an_export_serves_its_hosts_and_only_them() -> anyhow::Result<()> {
    let (cluster, portal) = start("")?;
    let path = nvme_load::export(&cluster, "vm", &[portal.address])?.remove(0);
    for digests in [false, true] {
        let mut controller = optimized(&[Path { digests, ..path.clone() }])?;
        commands(&mut controller.io, u8::from(digests) + 1).context(digests)?;
    }

    let mut controller = path.connect()?;
    growth(&cluster, &mut controller)?;
    strangers(&cluster, &path)?;
    let other = allow_other(&cluster, &path)?;
    violations(&Path { digests: true, ..other.clone() })?;
    let mut greedy = greedy(&other, portal.nebd_of("vm")?, &mut controller)?;

    cluster.spline(&["nvme", "deny", "vm", OTHER])?;
    until_closed(&mut greedy.admin.socket)?;
    controller.io.fetch(Command::io(2, 0, 4096))?;

    // Half a write is on its way when its host connects again.
    let late = controller.io.capsule(1, Command::io(1, 0, 512), &[8; 512]);
    controller.io.socket.write_all(&late[..100])?;
    let mut again = path.connect()?;
    again.io.succeed(Command::io(1, 0, 512), &mut [9; 512])?;
    let _ = controller.io.socket.write_all(&late[100..]);
    until_closed(&mut controller.io.socket)?;
    assert_eq!(again.io.fetch(Command::io(2, 0, 512))?, [9; 512]);
    Ok(())
}

fn commands(io: &mut Queue, byte: u8) -> anyhow::Result<()> {
    let mut model = vec![byte; MIB];
    io.succeed(Command::io(1, 0, MIB), &mut model)?;
    let mut durable = Command::io(1, 512, 1024);
    durable.0[12] |= 1 << 30;
    io.succeed(durable, &mut [7; 1024])?;
    model[512..1536].fill(7);
    io.succeed(Command::io(8, 8192, 512), &mut [])?;
    model[8192..8704].fill(0);

    let mut ranges = [0u32, 128, 128, 0, 0, 1, 300, 0].map(u32::to_le_bytes).concat();
    io.succeed(Command::new(9, &[1, 4], ranges.len()), &mut ranges)?;
    model[128 * 512..256 * 512].fill(0);
    model[300 * 512..301 * 512].fill(0);
    io.succeed(Command::new(0, &[], 0), &mut [])?;

    for (command, status) in [
        (Command::io(2, EXPORT_BYTES, 512), 0x80),
        (Command::new(2, &[u32::MAX, u32::MAX, 0], 512), 0x80),
        (Command::io(2, 0, 2 * MIB), 0x02),
        (Command::new(2, &[0, 0, 0], 4096), 0x0f),
        (Command::new(0x7c, &[], 0), 0x01),
    ] {
        assert_eq!(io.call(command, &mut [])?.status, status, "{command:x?}");
    }
    ensure!(io.fetch(Command::io(2, 0, MIB))? == model, "the volume differs");
    Ok(())
}

fn growth(cluster: &Cluster, Controller { admin, io }: &mut Controller) -> anyhow::Result<()> {
    admin.succeed(Command::new(9, &[0x0b, 1 << 8], 0), &mut [])?;
    admin.submit(7, Command::new(0x0c, &[], 0), &[])?;
    cluster.spline(&["volume", "resize", "vm", "1G"])?;

    assert_eq!(admin.complete(&mut [])?.result, 0x04_00_02);
    assert_eq!(admin.fetch(Command::new(6, &[0], 4096))?[..8], (1u64 << 21).to_le_bytes());
    io.succeed(Command::io(1, (1 << 30) - 512, 512), &mut [1; 512])?;

    // Once more, for a host that has read the old size at another portal meanwhile.
    admin.fetch(Command::log(0x04, 4096))?;
    assert_eq!(admin.call(Command::new(0x0c, &[], 0), &mut [])?.result, 0x04_00_02);
    Ok(())
}

fn strangers(cluster: &Cluster, path: &Path) -> anyhow::Result<()> {
    let to = |subsystem: &str, host: &str| {
        Path { subsystem: subsystem.into(), host: host.into(), ..path.clone() }.queue(0, 0xffff)
    };
    let log = to(DISCOVERY, HOST)?.0.fetch(Command::log(0x70, 2048))?;
    assert!(log[8] == 1 && log[1024 + 256..].starts_with(path.subsystem.as_bytes()));

    cluster.spline(&["nvme", "allow", "vm", OTHER, "--from", "192.0.2.0/24"])?;
    for host in [OTHER, "nqn.2014-08.org.example:unlisted"] {
        for subsystem in [DISCOVERY, &path.subsystem] {
            let refused = to(subsystem, host).expect_err(host).to_string();
            assert!(refused.contains("status=0x184"), "{refused}");
        }
    }
    Ok(())
}

fn violations(path: &Path) -> anyhow::Result<()> {
    let Controller { admin: _admin, mut io } = path.connect()?;
    let write = io.capsule(1, Command::io(1, 0, 512), &[5; 512]);
    let damaged = |at: usize| [&write[..at], &[!write[at]], &write[at + 1..]].concat();
    io.socket.write_all(&damaged(200))?;
    assert_eq!(io.complete(&mut [])?.status, 0x22);
    write.iter().try_for_each(|byte| io.socket.write_all(&[*byte]))?;
    assert_eq!(io.complete(&mut [])?.status, 0);

    for (bytes, reason) in [
        (damaged(0), 1),
        (damaged(20), 3),
        (io.header(6, &[0, 0, 512, 0], 512), 2),
        (io.header(4, &[0; 16], 1 << 31), 5),
    ] {
        let mut broken = path.connect()?;
        broken.io.socket.write_all(&bytes)?;
        let error = broken.io.complete(&mut []).expect_err("ends");
        assert_eq!(error.to_string(), format!("terminated: reason={reason}"));
        until_closed(&mut broken.io.socket)?;

        let mut first = TcpStream::connect(path.portal)?;
        first.write_all(&bytes)?;
        until_closed(&mut first)?;
    }

    let mut flood = path.connect()?;
    let writes = (0..200).flat_map(|id| io.capsule(id, Command::io(1, 0, MIB), &[]));
    flood.io.socket.write_all(&Vec::from_iter(writes))?;
    until_closed(&mut flood.io.socket)
}

/// A host that asks for much and reads nothing takes little, and holds up nobody.
fn greedy(path: &Path, nebd: u32, neighbour: &mut Controller) -> anyhow::Result<Controller> {
    let mut greedy = path.connect()?;
    (0..127).try_for_each(|id| greedy.io.submit(id, Command::io(2, 0, MIB), &[]))?;
    (0..20).try_for_each(|_| neighbour.io.fetch(Command::io(2, 0, MIB)).map(drop))?;

    for entry in std::fs::read_dir(format!("/proc/{nebd}/fd"))? {
        // Its shared memory, among others. A socket may be closed meanwhile.
        let file = entry?.path().metadata();
        let bytes = file.map_or(0, |it| 512 * std::os::unix::fs::MetadataExt::blocks(&it));
        ensure!(bytes < 32 << 20, "bytes={bytes}");
    }
    Ok(greedy)
}

fn failovers(lease: &'static str, rounds: usize) -> anyhow::Result<()> {
    let (cluster, first) = start(lease)?;
    let (mut gateway, socket) = cluster.second_gateway()?;
    let mut portals = [first, cluster.start_portal("portal2", &socket)?];
    let paths = nvme_load::export(&cluster, "vm", &portals.each_ref().map(|it| it.address))?;
    allow_other(&cluster, &paths[0])?;
    let others = Vec::from_iter(paths.iter().map(|it| Path { host: OTHER.into(), ..it.clone() }));
    let load = NvmeLoad::start(paths, History::new(BLOCKS), 1);
    let mut rig = Rig::Cluster(Box::new(cluster));

    for fault in ["nebd", "gateway", "upgrade", "planned", "upgrade", "host"].repeat(rounds) {
        load.wait_for_progress(100)?;
        let serving = optimized(&others)?.io.socket.peer_addr()?;
        let at = usize::from(serving == portals[1].address);
        let (portal, gateway) =
            (&mut portals[at], if at == 0 { rig.gateway_mut() } else { &mut gateway });

        load.take_gap();
        match fault {
            "nebd" => signal(portal.nebd_of("vm")?, Signal::KILL)?,
            "gateway" => gateway.restart()?,
            "upgrade" => drop(rig.upgrade(None)?),
            "planned" => {
                portal.process.terminate(RECOVERY_LIMIT)?;
                load.wait_for_progress(100)?;
                portal.start()?;
            }
            _ => {
                // The gateway comes back with the requests that it had.
                gateway.stop()?;
                portal.kill_with_nebds()?;
                load.wait_for_progress(200)?;
                gateway.cont()?;
                portal.start()?;
            }
        }
        load.wait_for_progress(100).context(fault)?;
        println!("{fault}: {:?} without an answer", load.take_gap());
    }
    load.finish().map(drop)
}

#[test]
fn no_write_is_lost_or_late_through_failovers() -> anyhow::Result<()> {
    failovers("3s", 1)
}

mod soak {
    use super::*;

    #[test]
    fn failovers_with_default_settings() -> anyhow::Result<()> {
        failovers("", spline_harness::rounds(2))
    }

    #[test]
    fn unfinished_pdus_end_their_connections() -> anyhow::Result<()> {
        let (cluster, portal) = start("")?;
        let paths = nvme_load::export(&cluster, "vm", &[portal.address])?;
        let mut controller = optimized(&paths)?;
        let mut silent = TcpStream::connect(portal.address)?;
        controller.io.socket.write_all(&[4, 0, 72])?;

        until_closed(&mut silent)?;
        until_closed(&mut controller.io.socket)?;
        ensure!(controller.is_optimized()?, "the admin queue goes on");
        Ok(())
    }

    #[test]
    fn a_retry_waits_for_its_first_copy_and_a_silent_gateway_ends_access() -> anyhow::Result<()> {
        let (cluster, portal) = start("60s")?;
        let paths = nvme_load::export(&cluster, "vm", &[portal.address])?;
        let (write, read) = (Command::io(1, 0, 512), Command::io(2, 0, 512));
        let mut old = optimized(&paths)?;

        // nebd refuses an unknown command itself, so its answer shows that the write has begun.
        let unknown = Command::new(0x7c, &[], 0);
        cluster.gateway.stop()?;
        old.io.submit(5, write, &[8; 512])?;
        assert_eq!(old.io.call(unknown, &mut [])?.status, 1);

        let mut new = paths[0].connect()?;
        assert_eq!(new.io.call(write, &mut [9; 512])?.status, INACCESSIBLE);
        ensure!(!new.is_optimized()?, "the first copy may still land");
        cluster.gateway.cont()?;
        wait_until("access", RECOVERY_LIMIT, || Ok(new.is_optimized()?.then_some(())))?;
        assert_eq!(new.io.fetch(read)?, [8; 512], "the retry has not reached the gateway");

        cluster.gateway.stop()?;
        assert_eq!(new.io.call(write, &mut [9; 512])?.status, INACCESSIBLE);
        cluster.gateway.cont()?;
        assert_eq!(optimized(&paths)?.io.fetch(read)?, [9; 512]);
        Ok(())
    }

    #[test]
    fn a_long_fail_after_reaches_the_host() -> anyhow::Result<()> {
        let (mut cluster, portal) = start("")?;
        cluster.spline(&["volume", "create", "db", "64M", "--on-unavailable=fail-after:15"])?;
        let mut controller = optimized(&nvme_load::export(&cluster, "db", &[portal.address])?)?;
        let write = Command::io(1, 0, 512);
        controller.io.succeed(write, &mut [1; 512])?;

        cluster.chunkservers.iter_mut().try_for_each(spline_harness::Process::kill9)?;
        assert_eq!(controller.io.call(write, &mut [2; 512])?.status, 0x06);
        Ok(())
    }

    /// Its host may have repeated its commands at the other portal meanwhile.
    #[test]
    fn a_controller_that_has_missed_a_failover_gets_no_access_back() -> anyhow::Result<()> {
        let (cluster, portal) = start("")?;
        let paths = nvme_load::export(&cluster, "vm", &[portal.address])?;
        let mut deaf = optimized(&paths)?;
        let mut alert = allow_other(&cluster, &paths[0])?.connect()?;

        let (_gateway, socket) = cluster.second_gateway()?;
        let mut rival = spline_harness::Export::start_by_force(cluster.dir(), &socket, "vm")?;
        wait_until("the loss", RECOVERY_LIMIT, || Ok((!alert.is_optimized()?).then_some(())))?;
        rival.nebd.terminate(RECOVERY_LIMIT)?;
        until_closed(&mut deaf.io.socket)?;

        let write = Command::io(1, 0, 512);
        assert_eq!(alert.io.call(write, &mut [1; 512])?.status, INACCESSIBLE);
        ensure!(alert.is_optimized()?, "it serves again");
        alert.io.succeed(write, &mut [1; 512]).map(drop)
    }
}
