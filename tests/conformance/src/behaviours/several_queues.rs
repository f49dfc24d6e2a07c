//! Four queues at once: after a write on one queue was answered, the others read its data. No queue
//! waits for another.

use crate::disk::{Request, same};
use crate::disk_server::{DiskServer, QUEUES, on};
use crate::{MIB, pattern};
use anyhow::ensure;

const EACH: u64 = 64;

pub(super) fn check(server: &DiskServer) -> anyhow::Result<()> {
    let served = server.serve(64 * MIB)?;
    on(&served, || {
        let queues = usize::from(QUEUES);
        let mut disk = served.open_with(queues, false)?;
        ensure!(disk.queues() == queues);
        let offset = |number: u64| number * 8192;
        let all = EACH * u64::from(QUEUES);
        let writes = (0..all).map(|number| {
            let data = pattern(number, offset(number), 8192);
            (number as usize % queues, Request::write(offset(number), data))
        });
        disk.all_succeed(writes.collect())?;
        // Each queue reads what the next one has written.
        let reads = (0..all)
            .map(|number| ((number as usize + 1) % queues, Request::read(offset(number), 8192)));
        for (number, found) in (0..).zip(disk.all_succeed(reads.collect())?) {
            same(offset(number), &found, &pattern(number, offset(number), 8192))?;
        }
        // Use one queue while the others are idle.
        for queue in 0..queues {
            let at = offset(all + queue as u64);
            disk.all_succeed(vec![(queue, Request::write(at, pattern(7, at, 4096)))])?;
            let found =
                disk.all_succeed(vec![(queue, Request::read(at, 4096)), (queue, Request::Flush)])?;
            same(at, &found[0], &pattern(7, at, 4096))?;
        }
        Ok(())
    })
}
