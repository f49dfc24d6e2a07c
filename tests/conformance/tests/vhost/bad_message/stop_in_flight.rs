//! GET_VRING_BASE with requests in flight: the answer comes after theirs, and nothing follows it.

use anyhow::ensure;
use spline_conformance::guest::fixture::play_unlent;
use spline_conformance::guest::message::{request, u32s};
use spline_conformance::guest::{OK, read_request};

#[test]
fn waits_for_the_answers() -> anyhow::Result<()> {
    play_unlent(|fixture| {
        let mut guest = fixture.recording_guest()?;
        guest.write(0, &[1; 4096])?;
        fixture.gateway().stop()?;
        let read = read_request(0, 4096);
        let chains = (0..16).map(|_| guest.ask(0, &read)).collect::<anyhow::Result<Vec<_>>>()?;
        guest.wait_until_fetched(16)?;
        guest.raw.say(request::GET_VRING_BASE, &u32s(&[0, 0]), &[])?;
        fixture.gateway().cont()?;
        let base = guest.raw.reply(request::GET_VRING_BASE)?;
        ensure!(base == u32s(&[0, 17]), "base={base:?}");
        ensure!(guest.rings[0].unseen(&guest.memory)? == 16, "answered before the requests were");
        for chain in &chains {
            ensure!(guest.memory.read(chain.status(), 1)? == [OK]);
        }
        Ok(())
    })
}
