//! The guest moves the available index further than the queue is long, or backwards.

use spline_conformance::guest::fixture::play;
use spline_conformance::guest::{Guest, Setup};

fn jump(guest: &mut Guest, to: u16) -> anyhow::Result<()> {
    guest.memory.write(guest.rings[0].available + 2, &to.to_le_bytes())?;
    guest.rings[0].kick.ring()
}

#[test]
fn ahead_of_the_queue() -> anyhow::Result<()> {
    play(|fixture| {
        for to in [129, 1000, 40_000] {
            fixture.breaks(Setup::default(), |guest| jump(guest, to))?;
        }
        Ok(())
    })
}

#[test]
fn back() -> anyhow::Result<()> {
    play(|fixture| {
        fixture.breaks(Setup::default(), |guest| {
            for sector in 0..10 {
                guest.read(sector, 512)?;
            }
            jump(guest, 5)
        })
    })
}
