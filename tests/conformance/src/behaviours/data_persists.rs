//! The next client reads what was written, also after the server was killed.

use crate::disk_server::{DiskServer, on};
use crate::{MIB, pattern};

pub(super) fn check(server: &DiskServer) -> anyhow::Result<()> {
    let mut served = server.serve(64 * MIB)?;
    on(&served, || {
        for round in 0..5u64 {
            // The previous client has disconnected without DISC.
            let mut disk = served.open()?;
            for before in 0..round {
                disk.holds(before * 5 * MIB, &pattern(before, 0, 1 << 20))?;
            }
            disk.write(round * 5 * MIB, pattern(round, 0, 1 << 20))?;
        }
        Ok(())
    })?;
    served.restart()?;
    on(&served, || {
        let mut disk = served.open()?;
        (0..5u64).try_for_each(|round| disk.holds(round * 5 * MIB, &pattern(round, 0, 1 << 20)))
    })
}
