//! A chain continues at a descriptor that the table does not have.

use spline_conformance::guest::fixture::play;
use spline_conformance::guest::ring::{Desc, NEXT};
use spline_conformance::guest::{Piece, Setup, header, kind};

#[test]
fn breaks_the_queue() -> anyhow::Result<()> {
    play(|fixture| {
        for next in [128, 129, 1024, 32_768, 65_535] {
            fixture.breaks(Setup::default(), |guest| {
                let buffer = guest.allocate(&[Piece::Out(header(kind::OUT, 0))])?[0];
                let desc = Desc { address: buffer.0, length: 16, flags: NEXT, next };
                guest.rings[0].set(&guest.memory, 0, desc)?;
                guest.offer(0, 0)
            })?;
        }
        Ok(())
    })
}
