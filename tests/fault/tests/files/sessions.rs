//! When a file server keeps, yields and closes the session of a file system.

use crate::fixture::{Fixture, check, ensure_fails, shell, spline, start_cluster};
use anyhow::{Context, Result, ensure};
use rustix::io::Errno;
use spline_fault::operator::{ensure_refused, list, restore_metadata, stop};
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::cluster::configured;
use spline_harness::network::Namespace;
use spline_harness::{Cluster, Mount, Process, wait_calmly};
use std::fs;
use std::time::Duration;

fn wait_for_log(server: &Process, words: &[&str]) -> Result<()> {
    let has_all = |line: &str| words.iter().all(|word| line.contains(word));
    let look = || Ok(server.log()?.lines().any(has_all).then_some(()));
    wait_calmly(&words.join(", "), RECOVERY_LIMIT, look).with_context(|| server.log_tail())
}

fn wait_for_failure(server: &Process, why: &str) -> Result<()> {
    wait_for_log(server, &["file system can not be served", why])
}

fn is_open(cluster: &Cluster, name: &str) -> Result<bool> {
    Ok(!spline(cluster, &format!("volume info {name}"))?["session"].is_null())
}

mod system {
    use super::*;

    #[test]
    fn a_server_that_stops_closes_the_session_only_without_mounts() -> Result<()> {
        let Fixture { cluster, mut server, a, b, .. } = Fixture::start()?;
        stop(&mut server)?;
        ensure_refused(&cluster, &["volume", "rm", "shared", "--yes"], "--force")?;

        server.start()?;
        shell(a.path(), "echo kept >file; sync file")?;
        [a, b].into_iter().try_for_each(Mount::unmount)?;
        stop(&mut server)?;
        ensure!(!is_open(&cluster, "shared")?);
        Ok(())
    }

    #[test]
    fn a_server_of_another_host_does_not_serve_on_loopback() -> Result<()> {
        let first = Namespace::with_switch()?;
        let (cluster, second) = (first.within(start_cluster)?, first.attach(2)?);
        let start = |name, more| {
            let text = format!("mds = [\"{}\"]\n{more}", cluster.mds_address());
            let mut server = configured(cluster.dir(), name, "spline-fileserver", &text)?;
            server.start().map(|()| server)
        };

        second.within(|| {
            let local = start("local", "listen = \"127.0.0.1:0\"")?;
            wait_for_log(&local, &["set listen or advertise", "127.0.0.1"])?;

            shell(cluster.dir(), "ip link set eth0 down")?;
            let early = start("early", "")?;
            wait_for_log(&early, &["waiting for DNS and a route"])?;
            shell(cluster.dir(), "ip link set eth0 up")?;
            wait_for_log(&early, &["the metadata server knows this file server"])
        })
    }
}

mod soak {
    use super::*;

    #[test]
    fn a_server_that_reaches_no_chunkserver_yields() -> Result<()> {
        let first = Namespace::with_switch()?;
        let second = first.attach(2)?;
        first.within(|| {
            let cluster = start_cluster()?;
            let server = second.within(|| cluster.start_file_server())?;
            spline(&cluster, "fs create shared 1G")?;
            let trust = format!("trust_dir={}", cluster.dir().join("trust").display());
            let mount = Mount::new(&cluster, "shared", "a", &[&trust])?;

            second
                .drop_packets("cut", &format!("tcp sport != {}", cluster.mds_address().port()))?;
            wait_for_failure(&server.process, "no chunkserver of its volume answers")?;
            wait_for_failure(&server.process, "must be shut out")?;
            ensure!(is_open(&cluster, "shared")?);

            let _other = cluster.start_file_server()?;
            shell(mount.path(), "echo served >file; sync file")?;
            mount.unmount()
        })
    }

    #[test]
    fn force_deletes_a_file_system_whose_copysets_are_lost() -> Result<()> {
        let mut fixture = Fixture::start()?;
        fixture.cluster.chunkservers[1..].iter_mut().try_for_each(Process::kill9)?;
        wait_for_log(&fixture.server, &["mounts wait", "does not answer"])?;

        ensure_refused(&fixture.cluster, &["volume", "rm", "shared", "--yes"], "--force")?;
        spline(&fixture.cluster, "volume rm shared --yes --force").map(drop)
    }

    #[test]
    fn mounts_go_on_after_a_salvage_that_has_lost_nothing() -> Result<()> {
        /// Longer than a server that is cut off keeps its session.
        const OUTAGE: Duration = Duration::from_secs(20);
        let mut fixture = Fixture::start()?;
        // The unused part of the grant is retired during the outage, so the server wants a fence
        // that can not succeed.
        let large = "dd if=/dev/zero of=large bs=1M count=2 conv=fsync";
        shell(fixture.a.path(), &format!("echo old >file; sync file; {large}; sleep 3"))?;
        let lost = [fixture.cluster.chunkserver_id(1)?, fixture.cluster.chunkserver_id(2)?];
        fixture.cluster.chunkservers[1..].iter_mut().try_for_each(Process::kill9)?;
        std::thread::sleep(OUTAGE);

        let cluster = &fixture.cluster;
        for id in lost {
            spline(cluster, &format!("cluster rm {id} --lost --force"))?;
        }
        let done = spline(cluster, &format!("cluster salvage {} {} --yes", lost[0], lost[1]))?;
        ensure!(done["volumes"][0]["verdict"] == "intact", "{done}");
        shell(fixture.b.path(), "prints old cat file; echo new >file; sync file")?;
        fixture.finish()
    }

    #[test]
    fn a_closed_file_system_is_intact_although_it_was_asked_for_without_a_quorum() -> Result<()> {
        let Fixture { mut cluster, server, a, b, .. } = Fixture::start()?;
        shell(a.path(), "echo old >file; sync file")?;
        [a, b].into_iter().try_for_each(Mount::unmount)?;
        cluster.wait_until_closed("shared")?;
        let lost = [cluster.chunkserver_id(1)?, cluster.chunkserver_id(2)?];
        cluster.chunkservers[1..].iter_mut().try_for_each(Process::kill9)?;

        ensure!(cluster.spline(&["fs", "quota", "shared"]).is_err(), "it is served");
        wait_for_failure(&server, "must be shut out")?;
        for id in lost {
            spline(&cluster, &format!("cluster rm {id} --lost --force"))?;
        }
        let done = spline(&cluster, &format!("cluster salvage {} {} --yes", lost[0], lost[1]))?;
        ensure!(done["volumes"][0]["verdict"] == "intact", "{done}");

        let new = Mount::new(&cluster, "shared", "c", &[])?;
        shell(new.path(), "prints old cat file")?;
        new.unmount()
    }

    #[test]
    fn a_loss_can_be_checked_before_it_is_accepted_and_ends_old_mounts() -> Result<()> {
        let Fixture { mut cluster, mut server, a, b, .. } = Fixture::start()?;
        b.unmount()?;
        shell(a.path(), "echo old >file; sync file")?;
        let lost = [cluster.chunkserver_id(1)?, cluster.chunkserver_id(2)?];
        server.kill9()?;
        cluster.chunkservers[1..].iter_mut().try_for_each(Process::kill9)?;

        for id in lost {
            spline(&cluster, &format!("cluster rm {id} --lost --force"))?;
        }
        let done = spline(&cluster, &format!("cluster salvage {} {} --yes", lost[0], lost[1]))?;
        ensure!(done["volumes"][0]["verdict"] == "unknown", "{done}");
        check(&cluster, "shared")?;
        server.start()?;
        wait_for_failure(&server, "spline volume losses shared")?;

        spline(&cluster, "volume accept-loss shared")?;
        ensure_fails(fs::create_dir(a.path().join("stale")), Errno::STALE)?;
        let new = Mount::new(&cluster, "shared", "c", &[])?;
        shell(new.path(), "mkdir new; sync .")?;
        [a, new].into_iter().try_for_each(Mount::unmount)
    }

    #[test]
    fn file_systems_are_served_again_after_old_metadata_has_forgotten_them() -> Result<()> {
        let mut fixture = Fixture::start()?;
        let backup = fixture.cluster.dir().join("backup");
        spline(&fixture.cluster, &format!("mds backup {}", backup.display()))?;
        spline(&fixture.cluster, "volume resize shared 3G")?;
        spline(&fixture.cluster, "fs create newer 4G")?;
        let newer = Mount::new(&fixture.cluster, "newer", "a", &[])?;
        shell(newer.path(), "echo newer >file; sync file")?;
        newer.unmount()?;
        let size = || rustix::fs::statvfs(fixture.a.path()).map(|it| it.f_blocks * it.f_frsize);
        wait_calmly("the new size", RECOVERY_LIMIT, || Ok((size()? > 2 << 30).then_some(())))?;
        shell(fixture.a.path(), "sync .; echo closed >file")?;

        fixture.server.kill9()?;
        restore_metadata(&mut fixture.cluster, &backup)?;
        fixture.server.start()?;
        let cluster = &fixture.cluster;
        wait_for_failure(&fixture.server, "volume resize")?;
        ensure_refused(cluster, &["snapshot", "create", "shared@early"], "")?;
        spline(cluster, "volume resize shared 3G")?;
        shell(fixture.b.path(), "prints closed cat file")?;

        let volumes = spline(cluster, "volume ls")?;
        let mut names = list(&volumes).iter().filter_map(|it| it["name"].as_str());
        let found = names.find(|it| it.starts_with("found-")).context(volumes.to_string())?;
        cluster.spline(&["volume", "set", found, "encrypted=false"])?;
        ensure_refused(cluster, &["fs", "adopt", found], "export or mount it once")?;
        stop(&mut cluster.export(found, false)?.nebd)?;
        spline(cluster, &format!("fs adopt {found}"))?;
        cluster.spline(&["volume", "resize", found, "4G"])?;
        cluster.spline(&["volume", "rename", found, "newer"])?;
        let newer = Mount::new(cluster, "newer", "a", &[])?;
        shell(newer.path(), "prints newer cat file")?;
        newer.unmount()?;
        fixture.finish()
    }

    #[test]
    fn a_damaged_file_system_is_closed() -> Result<()> {
        let cluster = start_cluster()?;
        let server = cluster.start_file_server()?.process;
        let image = cluster.dir().join("image");
        spline(&cluster, "fs create whole 1G")?;
        spline(&cluster, "fs info whole")?;
        spline(&cluster, &format!("volume save whole {}", image.display()))?;
        // Only the superblock and the journal stay.
        shell(cluster.dir(), "truncate -s 16M image; truncate -s 1G image")?;
        cluster.spline(&["volume", "load", &image.to_string_lossy(), "damaged"])?;
        spline(&cluster, "fs adopt damaged")?;

        // A failed fence leaves a session that was not given back.
        cluster.chunkservers.iter().try_for_each(Process::stop)?;
        ensure!(cluster.spline(&["fs", "evict", "damaged", "a"]).is_err());
        wait_for_log(&server, &["damaged", "must be shut out"])?;
        cluster.chunkservers.iter().try_for_each(Process::cont)?;

        wait_for_failure(&server, "database")?;
        ensure!(!is_open(&cluster, "damaged")?);
        Ok(())
    }
}
