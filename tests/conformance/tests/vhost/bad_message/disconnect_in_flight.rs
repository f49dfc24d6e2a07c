//! A front-end disconnects with requests in flight: they end without an answer before requests of
//! the next guest start.

use anyhow::ensure;
use spline_conformance::guest::fixture::{play, play_unlent};
use spline_conformance::guest::write_request;

#[test]
fn nothing_comes_late() -> anyhow::Result<()> {
    play_unlent(|fixture| {
        for round in 0..4u8 {
            let mut guest = fixture.recording_guest()?;
            fixture.gateway().stop()?;
            for sector in 0..16 {
                guest.ask(0, &write_request(sector, vec![100 + round; 512]))?;
            }
            guest.wait_until_fetched(16)?;
            let memory = guest.memory.file.try_clone()?;
            drop(guest);
            fixture.gateway().cont()?;
            let mut next = fixture.guest()?;
            next.write(0, &[round; 8192])?;
            ensure!(
                next.read(0, 8192)? == [round; 8192],
                "a write of a guest that has gone came late"
            );
            drop(memory);
        }
        Ok(())
    })
}

#[test]
fn two_at_a_time() -> anyhow::Result<()> {
    play(|fixture| {
        let mut first = fixture.guest()?;
        // The second front-end is refused, or waits until the first one has disconnected. The first
        // one does not notice.
        let second = std::os::unix::net::UnixStream::connect(fixture.socket())?;
        for sector in 0..100 {
            first.write(sector, &[7; 512])?;
        }
        drop(second);
        first.read(0, 512).map(drop)
    })
}
