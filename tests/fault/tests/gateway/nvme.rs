//! Exports over NVMe/TCP: failovers, and hosts and gateways that fall silent.

use anyhow::{Context, ensure};
use rustix::process::Signal;
use spline_fault::eventually;
use spline_fault::history::History;
use spline_fault::nvme_fixture::{OTHER, allow_other, start, until_closed};
use spline_fault::nvme_load::{self, NvmeLoad, optimized};
use spline_fault::workload::{BLOCKS, RECOVERY_LIMIT};
use spline_harness::Rig;
use spline_harness::cluster::nvme::signal;
use spline_harness::nvme::{Command, INACCESSIBLE, Path};
use std::io::Write;
use std::net::TcpStream;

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
        eventually("access", || new.is_optimized())?;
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
        eventually("the loss", || Ok(!alert.is_optimized()?))?;
        rival.nebd.terminate(RECOVERY_LIMIT)?;
        until_closed(&mut deaf.io.socket)?;

        let write = Command::io(1, 0, 512);
        assert_eq!(alert.io.call(write, &mut [1; 512])?.status, INACCESSIBLE);
        ensure!(alert.is_optimized()?, "it serves again");
        alert.io.succeed(write, &mut [1; 512]).map(drop)
    }
}
