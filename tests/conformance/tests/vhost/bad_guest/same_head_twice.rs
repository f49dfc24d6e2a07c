//! The guest offers the same head again before it was answered. The queue breaks, or each offer
//! gets one answer.

use anyhow::ensure;
use spline_conformance::guest::fixture::play_unlent;
use spline_conformance::guest::read_request;

#[test]
fn while_it_is_in_flight() -> anyhow::Result<()> {
    play_unlent(|fixture| {
        let mut guest = fixture.recording_guest()?;
        fixture.gateway().stop()?;
        let chain = guest.ask(0, &read_request(0, 512))?;
        guest.wait_until_fetched(1)?;
        for _ in 0..8 {
            guest.offer(0, chain.head)?;
        }
        guest.broken(0)?;
        fixture.gateway().cont()?;
        // A request that was fetched before gets one answer.
        ensure!(guest.used(0)?.0 == u32::from(chain.head));
        guest.repair(0)?;
        ensure!(guest.rings[0].unseen(&guest.memory)? == 0, "answered more than once");
        Ok(())
    })
}

#[test]
fn in_one_go() -> anyhow::Result<()> {
    play_unlent(|fixture| {
        let mut guest = fixture.guest()?;
        fixture.gateway().stop()?;
        let chain = guest.describe(0, &read_request(0, 512))?;
        for _ in 0..16 {
            guest.rings[0].offer(&guest.memory, chain.head)?;
        }
        guest.rings[0].kick.ring()?;
        guest.broken(0)?;
        fixture.gateway().cont()?;
        guest.repair(0)
    })
}
