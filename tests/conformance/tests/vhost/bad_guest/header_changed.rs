//! The guest changes a request after the device has fetched it: the device executes what it has
//! fetched.

use anyhow::ensure;
use spline_conformance::guest::fixture::play_unlent;
use spline_conformance::guest::ring::{Desc, WRITE};
use spline_conformance::guest::{OK, header, kind, write_request};

#[test]
fn nothing_changes() -> anyhow::Result<()> {
    play_unlent(|fixture| {
        let mut guest = fixture.recording_guest()?;
        guest.write(800, &[4; 512])?;
        fixture.gateway().stop()?;
        let chain = guest.ask(0, &write_request(0, vec![1; 512]))?;
        guest.wait_until_fetched(1)?;
        // Now change the header and the descriptors.
        guest.memory.write(chain.pieces[0].0, &header(kind::OUT, 800))?;
        for at in 0..3 {
            let elsewhere =
                Desc { address: u64::MAX - 4, length: u32::MAX, flags: WRITE, next: 60_000 };
            guest.rings[0].set(&guest.memory, chain.head + at, elsewhere)?;
        }
        fixture.gateway().cont()?;
        ensure!(guest.finish(0, &chain)? == OK);
        ensure!(guest.read(800, 512)? == [4; 512], "the changed header was obeyed");
        ensure!(guest.read(0, 512)? == [1; 512], "the fetched header was not obeyed");
        Ok(())
    })
}
