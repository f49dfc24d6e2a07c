//! The guest offers the same head again before it was answered. The queue breaks, or each offer
//! gets one answer.

use anyhow::ensure;
use spline_conformance::guest::fixture::play_unlent;
use spline_conformance::guest::{PATIENCE, Piece, Setup, header, kind};
use spline_harness::wait_until;

#[test]
fn while_it_is_in_flight() -> anyhow::Result<()> {
    play_unlent(|fixture| {
        let mut guest = fixture.guest_as(Setup { inflight: true, ..Setup::default() })?;
        fixture.gateway().stop()?;
        let pieces = [Piece::Out(header(kind::IN, 0)), Piece::In(512), Piece::In(1)];
        let chain = guest.ask(0, &pieces)?;
        wait_until("the request to be fetched", PATIENCE, || {
            Ok((guest.recorded(0)?.len() == 1).then_some(()))
        })?;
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
        let chain =
            guest.describe(0, &[Piece::Out(header(kind::IN, 0)), Piece::In(512), Piece::In(1)])?;
        for _ in 0..16 {
            guest.rings[0].offer(&guest.memory, chain.head)?;
        }
        guest.rings[0].kick.ring()?;
        guest.broken(0)?;
        fixture.gateway().cont()?;
        guest.repair(0)
    })
}
