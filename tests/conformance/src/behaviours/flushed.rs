//! Flushes succeed without writes, after writes, and between them.

use crate::disk::Request;
use crate::disk_server::DiskServer;
use crate::{MIB, pattern};

pub(super) fn check(server: &DiskServer) -> anyhow::Result<()> {
    server.with_disk(64 * MIB, |disk| {
        disk.succeed(Request::Flush)?;
        disk.write(0, pattern(1, 0, 4096))?;
        disk.succeed(Request::Flush)?;
        let mixed = (0..64).map(|number| {
            let offset = number * 4096;
            (
                0,
                if number % 4 == 3 {
                    Request::Flush
                } else {
                    Request::write(offset, pattern(2, offset, 4096))
                },
            )
        });
        disk.all_succeed(mixed.collect())?;
        for number in (0..64).filter(|number| number % 4 != 3) {
            disk.holds(number * 4096, &pattern(2, number * 4096, 4096))?;
        }
        disk.all_succeed(vec![(0, Request::Flush); 100]).map(drop)
    })
}
