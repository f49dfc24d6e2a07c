//! A discarded range reads as zeros and can be written again. The data around it does not change.

use crate::disk::Request;
use crate::disk_server::DiskServer;
use crate::{MIB, pattern};

pub(super) fn check(server: &DiskServer) -> anyhow::Result<()> {
    server.with_disk(64 * MIB, |disk| {
        let mut content = pattern(1, 0, 34 << 20);
        for (at, piece) in content.chunks(MIB as usize).enumerate() {
            disk.write(at as u64 * MIB, piece.to_vec())?;
        }
        for (offset, length) in [
            (512, 512),
            (4096, 4096),
            (8704, 7680),
            (MIB - 512, 1024),
            (2 * MIB, 3 * MIB),
            (16 * MIB - 4096, 8192),
            (20 * MIB + 512, 13 * MIB),
        ] {
            disk.succeed(Request::Discard { offset, length })?;
            content[offset as usize..(offset + length) as usize].fill(0);
        }
        for (at, piece) in content.chunks(MIB as usize).enumerate() {
            disk.holds(at as u64 * MIB, piece)?;
        }
        // A range that was never written.
        disk.succeed(Request::Discard { offset: 50 * MIB, length: MIB })?;
        disk.write(2 * MIB + 512, pattern(2, 0, 4096))?;
        disk.holds(2 * MIB + 512, &pattern(2, 0, 4096))?;
        disk.holds(2 * MIB, &[0; 512])
    })
}
