//! The disk of a guest under fio with verification moves from a file to Ceph, to the cluster, and
//! to an encrypted volume of another pool. Processes are killed during and after each copy.

mod soak {
    use crate::guest::scripts::script;
    use anyhow::{Context, ensure};
    use spline_harness::guest::Machine;
    use spline_harness::vhost::DeviceOptions;
    use spline_harness::{Ceph, Cluster, Guest, Rig, Shape, Tool, moves};

    const BEATS: usize = 5;

    fn rig(ceph: &Ceph) -> anyhow::Result<Rig> {
        let shape = Shape { chunkserver_config: "class = \"ssd\"\n", ..Shape::default() };
        let cluster = Cluster::start_as(&shape)?.with_key_dir()?.upgraded()?;
        let mut cluster = cluster.with_files(&ceph.section())?;
        cluster.spline(&["key", "add", "main"])?;
        cluster.spline(&["pool", "set", "default", "--class", "ssd"])?;
        cluster.add_chunkserver_in(4, "class = \"hdd\"\n")?;
        cluster.spline(&["pool", "create", "cold", "--class", "hdd", "--replicas", "1"])?;
        Ok(Rig::Cluster(Box::new(cluster)))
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

        guest.tell("stop")?;
        guest.wait_for("verified")?;
        let hash = guest.wait_for("hash")?;
        guest.finish()?;
        let last = rig.export("secret", true)?;
        let ours =
            Tool::new("sh").args(["-c", "nbdcopy \"$0\" - | sha256sum", &last.uri()]).run()?;
        ensure!(ours.trim() == hash, "guest={hash} destination={ours}");
        Ok(())
    }
}
