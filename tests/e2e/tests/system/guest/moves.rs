//! The disk of a guest under fio with verification moves from a file to Ceph, to the cluster, and
//! to an encrypted volume of another pool; and within the cluster under its own name. Processes are
//! killed during and after each copy.

mod soak {
    use crate::guest::scripts::script;
    use anyhow::{Context, ensure};
    use spline_harness::cluster::START_LIMIT;
    use spline_harness::guest::Machine;
    use spline_harness::migrating_guest::{Disk, Qemu};
    use spline_harness::vhost::DeviceOptions;
    use spline_harness::{Ceph, Cluster, Guest, Host, Rig, Shape, Tool, moves, wait_until};

    const BEATS: usize = 5;

    fn rig(ceph: &Ceph) -> anyhow::Result<Rig> {
        let shape = Shape { chunkserver_config: "class = \"ssd\"\n", ..Shape::default() };
        let cluster = Cluster::start_as(&shape)?.with_cold_pool()?.with_files(&ceph.section())?;
        Ok(Rig::Cluster(Box::new(cluster)))
    }

    #[test]
    fn a_guest_changes_pool_and_gets_encrypted_under_its_own_name_and_migrates()
    -> anyhow::Result<()> {
        let mut cluster = Cluster::for_moves()?;
        cluster.create_volume("db", "128M")?;
        let mut source = Host::of(&cluster, "source", &cluster.key_setting())?;
        let mut export = source.vhost("db", &[])?;
        // A guest that migrates has one CPU, and its own disk first.
        let text = include_str!("scripts/faults.sh").replace("vda", "vdb");
        let script = script(&[], &text.replace("/mnt 4 2", "/mnt 4 1"));
        let mut qemu = Qemu::boot(&source.dir, &[Disk::Vhost(export.socket.clone())], &script)?;
        qemu.guest.wait_for_beats(BEATS)?;

        let start = |cluster: &Cluster, pool, rate| {
            let line =
                ["volume", "move", "db", "--encrypt", "--no-wait", "--pool", pool, "--rate", rate];
            wait_until("the move", START_LIMIT, || cluster.spline(&line).map(Some))
        };
        let phases = [
            ("cold", "1K", "session is open"),
            ("default", "1K", "copying"),
            ("cold", "none", "move switches"),
            ("default", "none", "volume has moved"),
        ];
        for (victim, (pool, rate, phase)) in
            ["gateway", "metadata", "nebd"].iter().flat_map(|it| phases.map(|phase| (*it, phase)))
        {
            // A gateway logs only the first few lines of each kind.
            source.restart()?;
            qemu.guest.wait_for_beats(BEATS)?;

            let before = source.gateway.log()?.matches(phase).count();
            start(&cluster, pool, rate)?;
            let begun = std::time::Instant::now();
            while source.gateway.log()?.matches(phase).count() == before {
                let moves =
                    || source.spline(&["gateway", "status"]).map(|it| it["moves"].to_string());
                if phase == "copying" && moves()?.contains(phase) {
                    break;
                }
                ensure!(begun.elapsed() < START_LIMIT, "{phase}: {}", source.gateway.log_tail());
            }

            match victim {
                "gateway" => source.restart()?,
                "metadata" => cluster.mds.restart()?,
                _ => export.nebd.restart()?,
            }
            qemu.guest.wait_for_beats(BEATS).with_context(|| format!("{victim}: {phase}"))?;
            wait_until("the switch", START_LIMIT, || {
                Ok((start(&cluster, pool, "none")?["state"] == "done").then_some(()))
            })?;
        }
        let volume = cluster.spline(&["volume", "info", "db"])?;
        ensure!(volume["key"] == "main", "{volume}");

        let destination = Host::of(&cluster, "destination", &cluster.key_setting())?;
        let waiting = destination.vhost("db", &["--migrate"])?;
        let mut arrived =
            Qemu::destination(&destination.dir, &[Disk::Vhost(waiting.socket.clone())], &script)?;
        qemu.send(&mut arrived)?;
        arrived.resume()?;
        arrived.guest.wait_for_beats(BEATS)?;
        arrived.guest.ask("stop", "verified")?;
        arrived.guest.finish().map(drop)
    }

    #[test]
    fn a_guest_moves_through_every_engine() -> anyhow::Result<()> {
        let ceph = Ceph::start(1)?;
        let mut rig = rig(&ceph)?;
        let first = moves::file(&rig, "disk");
        std::fs::File::create(rig.dir().join("disk.img"))?.set_len(128 << 20)?;
        let mut export = rig.export_to_guest(&first, DeviceOptions::default())?;
        let text = include_str!("scripts/faults.sh").to_owned()
            + "echo \"hash $(dd if=/dev/vda bs=1M iflag=direct 2>/run/dd2 | sha256sum)\"\n";
        let machine = Machine::new([(&*export.socket, 4)]);
        let mut guest = Guest::start(rig.dir(), "moves", &machine, &script(&[], &text))?;

        for to in ["rbd:rbd/disk", "plain", "secret --pool cold --encrypt"] {
            guest.wait_for_beats(BEATS)?;
            let mut command = moves::spawn(&rig, &format!("{first} {to} --rate 1K"))?;
            for is_copying in [true, false] {
                for fault in ["gateway", "upgrade", "nebd"] {
                    if is_copying {
                        moves::until(&rig, "copying")?;
                    }
                    match fault {
                        "gateway" => rig.gateway_mut().restart()?,
                        "upgrade" => drop(rig.upgrade(None)?),
                        _ => export.nebd.restart()?,
                    }
                    guest.wait_for_beats(BEATS).with_context(|| format!("{to}: {fault}"))?;
                }
                command.kill().and_then(|()| command.wait())?;
                moves::run(&rig, &format!("{first} {to} --rate none"))?;
            }
        }

        guest.ask("stop", "verified")?;
        let hash = guest.wait_for("hash")?;
        guest.finish()?;
        let last = rig.export("secret", true)?;
        let ours =
            Tool::new("sh").args(["-c", "nbdcopy \"$0\" - | sha256sum", &last.uri()]).run()?;
        ensure!(ours.trim() == hash, "guest={hash} destination={ours}");
        Ok(())
    }
}
