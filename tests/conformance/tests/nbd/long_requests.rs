//! Extended headers: one request zeroes, discards, caches or maps more than 4 GiB.

use anyhow::ensure;
use spline_conformance::extended::{Extended, PAYLOAD};
use spline_conformance::raw::{chunk, cmd, errno, flag};
use spline_harness::Rig;

const GIB: u64 = 1 << 30;
const SIZE: u64 = 10 * GIB;
const BLOCK: u64 = 64 << 10;
/// Each has a block of data before and after it: the ends of [`RANGE`], and a place where two of
/// its pieces meet.
const MARKS: [u64; 3] = [BLOCK, 4 * GIB, SIZE - BLOCK];
const RANGE: (u64, u64) = (BLOCK, SIZE - 2 * BLOCK);

fn mark(client: &mut Extended) -> anyhow::Result<()> {
    for at in MARKS {
        client.expect(
            (cmd::WRITE, PAYLOAD),
            (at - BLOCK, 2 * BLOCK),
            &vec![1; 2 * BLOCK as usize],
            0,
        )?;
    }
    Ok(())
}

fn only_the_range_is_zero(client: &mut Extended) -> anyhow::Result<()> {
    for (at, bytes) in MARKS.into_iter().zip([[1, 0], [0, 0], [0, 1]]) {
        let wanted = bytes.map(|byte| vec![byte; BLOCK as usize]).concat();
        ensure!(client.read(at - BLOCK, 2 * BLOCK)? == wanted, "offset={at}");
    }
    Ok(())
}

#[test]
fn they_cover_their_range_exactly() -> anyhow::Result<()> {
    Rig::both(|rig| {
        let export = rig.serve("disk", SIZE)?;
        let mut client = Extended::entered(&export)?;
        ensure!(client.status(0, (0, SIZE))? == [(SIZE, 3)]);
        client.expect((cmd::WRITE, PAYLOAD), (9 * GIB, 1), &[1], 0)?;
        ensure!(client.status(flag::REQ_ONE, (GIB, 9 * GIB))? == [(8 * GIB, 3)]);
        for command in [(cmd::TRIM, 0), (cmd::WRITE_ZEROES, flag::FUA)] {
            mark(&mut client)?;
            client.expect(command, RANGE, &[], 0)?;
            only_the_range_is_zero(&mut client)?;
        }
        client.expect((cmd::CACHE, 0), RANGE, &[], 0)?;
        client.expect((cmd::READ, 0), RANGE, &[], errno::EINVAL).map(drop)
    })
}

#[test]
fn one_outlives_its_gateway() -> anyhow::Result<()> {
    let mut rig = Rig::file_unlent()?;
    let export = rig.serve("disk", SIZE)?;
    let mut client = Extended::entered(&export)?;
    mark(&mut client)?;
    client.expect((cmd::FLUSH, 0), (0, 0), &[], 0)?;
    rig.gateway().stop()?;
    client.ask((cmd::WRITE_ZEROES, 0), RANGE, &[])?;
    // When a later client is served, nebd has passed the request on.
    Extended::entered(&export)?;
    rig.gateway_mut().restart()?;
    let reply = client.chunk()?;
    ensure!(reply.done && reply.kind == chunk::NONE, "{reply:?}");
    only_the_range_is_zero(&mut client)
}
