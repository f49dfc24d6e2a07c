//! A read-only disk reports that it is one. It can be read, and refuses all changes.

use crate::MIB;
use crate::disk::Request;
use crate::disk_server::{DiskServer, on};
use anyhow::ensure;

pub(super) fn check(server: &DiskServer) -> anyhow::Result<()> {
    let served = server.serve_read_only(8 * MIB)?;
    on(&served, || {
        // A driver that wants to write refuses the disk. NBD clients see it in the flags.
        ensure!(
            served.open().map_or(true, |disk| disk.properties().read_only),
            "it does not say that it is read-only"
        );
        let mut disk = served.open_with(1, true)?;
        ensure!(
            disk.properties().read_only && disk.properties().size == 8 * MIB,
            "{:?}",
            disk.properties()
        );
        disk.holds(0, &vec![0; MIB as usize])?;
        disk.refuse(Request::write(0, vec![1; 4096]))?;
        disk.refuse(Request::Discard { offset: 0, length: 4096 })?;
        disk.refuse(Request::Zero { offset: 0, length: 4096, unmap: false })?;
        disk.succeed(Request::Flush)?;
        disk.holds(0, &[0; 4096])
    })
}
