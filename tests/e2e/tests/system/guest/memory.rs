//! QEMU boots from a volume and writes to it, with each kind of memory that its guide names.

use super::huge_pages::HugePages;
use anyhow::ensure;
use spline_harness::boot_sector::{self, DEBUG_EXIT, WROTE};
use spline_harness::nbd::{Connection, Kind};
use spline_harness::vhost::DeviceOptions;
use spline_harness::{Rig, wait_until};
use std::process::Command;
use std::time::Duration;

const MEMORY: &str = "16M";
const DISK_BYTES: u64 = 64 << 20;
const LIMIT: Duration = Duration::from_secs(60);

#[test]
fn each_kind_of_memory_reads_and_writes() -> anyhow::Result<()> {
    let _pages = HugePages::allow()?;
    for rig in [Rig::cluster()?, Rig::file()?, Rig::file_unlent()?] {
        boot(&rig, "memfd", "memory-backend-memfd")?;
        boot(&rig, "huge", "memory-backend-memfd,hugetlb=on,hugetlbsize=2M")?;
        boot(&rig, "file", "memory-backend-file,mem-path=/dev/shm")?;
    }
    Ok(())
}

fn boot(rig: &Rig, name: &str, backend: &str) -> anyhow::Result<()> {
    let volume = rig.create(name, DISK_BYTES)?;
    let sector = boot_sector::BYTES as u32;
    let request = |kind, offset, data: &[u8]| {
        let export = rig.export(&volume, false)?;
        Connection::open(&export.socket, "", LIMIT)?.succeed(kind, offset, sector, data)
    };
    request(Kind::Write, 0, &boot_sector::bytes())?;

    let export = rig.export_to_guest(&volume, DeviceOptions::default())?;
    let mut qemu = Command::new("qemu-system-x86_64")
        .args(DEBUG_EXIT.split(' '))
        .args(["-nic", "none", "-m", MEMORY, "-machine", "memory-backend=memory"])
        .args(["-object", &format!("{backend},id=memory,size={MEMORY},share=on")])
        .args(["-chardev", &format!("socket,id=disk,path={}", export.socket.display())])
        .args(["-device", "vhost-user-blk-pci,chardev=disk,num-queues=1"])
        .spawn()?;
    let ended =
        wait_until(&format!("the guest with {backend} to end"), LIMIT, || Ok(qemu.try_wait()?));
    let _ = qemu.kill();
    ensure!(ended?.code() == Some(WROTE), "the guest could not write: {backend}");
    drop(export);

    let copy = request(Kind::Read, sector.into(), &[])?;
    ensure!(copy == boot_sector::bytes(), "the guest wrote other bytes: {backend}");
    Ok(())
}
