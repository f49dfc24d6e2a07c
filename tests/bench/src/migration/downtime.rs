//! The downtime of a guest in QEMU that writes to a volume, and of the same guest on a file that
//! QEMU opens itself.

use super::client::{AnyExport, Protocol};
use super::{GIB, cells, milliseconds};
use spline_harness::migrating_guest::{Disk, Qemu};
use spline_harness::{Cluster, Host};

/// Writes all the time. Answers each line when the disk has answered 100 further writes.
const SCRIPT: &str = r#"
# A library of fio maps more memory than the guest has, and does not use it.
echo 1 >/proc/sys/vm/overcommit_memory
{
	fio --max-jobs=2 --thread --name=load --filename=/dev/vdb --size=16M --rw=randwrite --bs=4k --ioengine=libaio --direct=1 \
		--iodepth=8 --time_based --runtime=1d
	echo "failed: fio has ended"
} &
while read -r _; do
	read -r _ _ _ _ before _ </sys/block/vdb/stat
	until read -r _ _ _ _ now _ </sys/block/vdb/stat && [ "$now" -ge $((before + 100)) ]; do sleep 0.1; done
	echo writes
done
"#;

pub(super) fn table(cluster: &Cluster, hosts: &[Host; 2], moves: u32) -> anyhow::Result<String> {
    let mut text = format!(
        "\n\
         A guest in QEMU keeps 8 writes of 4 KiB in flight. The downtime is the one that the \
         source's QEMU reports; it includes the stop of the\n\
         queues. `cont` starts them on the destination. The guest already runs during the \
         takeover, so neither includes that.\n\n\
         | {moves} moves, ms | downtime, median | worst | `cont`, median | worst |\n\
         |---|---:|---:|---:|---:|\n"
    );

    let file = cluster.dir().join("guest.img");
    std::fs::File::create(&file)?.set_len(GIB)?;
    cluster.create_volume("guest", &GIB.to_string())?;

    for protocol in [None, Some(Protocol::Nbd), Some(Protocol::Vhost)] {
        let serve =
            |host| protocol.map(|protocol| AnyExport::waiting(host, protocol, "guest")).transpose();
        let disks = |export: &Option<AnyExport>| {
            [export.as_ref().map_or(Disk::File(file.clone()), AnyExport::disk)]
        };
        let mut export = serve(&hosts[1])?;
        let mut source = Qemu::boot(&hosts[1].dir, &disks(&export), SCRIPT)?;
        writes(&mut source)?;
        let mut times = Vec::new();
        for host in hosts.iter().cycle().take(moves as usize) {
            let next = serve(host)?;
            let mut destination = Qemu::destination(&host.dir, &disks(&next), SCRIPT)?;
            let downtime = source.send(&mut destination)?;
            times.push([downtime.as_secs_f64() * 1e3, milliseconds(|| destination.resume())?]);
            writes(&mut destination)?;
            std::mem::replace(&mut source, destination).guest.leave()?;
            std::mem::replace(&mut export, next).map(AnyExport::end).transpose()?;
        }
        source.guest.leave()?;
        export.map(AnyExport::end).transpose()?;
        text += &format!(
            "| {} |{}\n",
            protocol.map_or("a file, without Spline", Protocol::name),
            cells(&times)
        );
    }
    Ok(text)
}

fn writes(qemu: &mut Qemu) -> anyhow::Result<()> {
    qemu.guest.ask("", "writes").map(drop)
}
