//! The disk reports its exact size and its block size, and that it supports writes, discards and
//! zeroes.

use crate::MIB;
use crate::disk_server::{DiskServer, on};
use anyhow::ensure;

pub(super) fn check(server: &DiskServer) -> anyhow::Result<()> {
    for size in [MIB, 64 * MIB, 3 * 1024 * MIB] {
        let served = server.serve(size)?;
        on(&served, || {
            let disk = served.open()?;
            let properties = disk.properties();
            ensure!(properties.size == size, "{properties:?} wanted={size}");
            ensure!(
                properties.block_size.is_power_of_two()
                    && (512..=4096).contains(&properties.block_size),
                "{properties:?}"
            );
            ensure!(
                !properties.read_only && properties.discards && properties.zeroes,
                "{properties:?}"
            );
            Ok(())
        })?;
    }
    Ok(())
}
