//! RESET_DEVICE and RESET_OWNER with requests in flight: no answer arrives afterwards, and the
//! device can be set up again.

use anyhow::ensure;
use spline_conformance::guest::fixture::{play, play_unlent};
use spline_conformance::guest::message::{Verdict, request};
use spline_conformance::guest::ring::Ring;
use spline_conformance::guest::{UNANSWERED, read_request};

#[test]
fn nothing_comes_late() -> anyhow::Result<()> {
    play_unlent(|fixture| {
        for reset in [request::RESET_DEVICE, request::RESET_OWNER] {
            let mut guest = fixture.recording_guest()?;
            guest.write(0, &[1; 4096])?;
            fixture.gateway().stop()?;
            let read = read_request(0, 4096);
            let chains =
                (0..16).map(|_| guest.ask(0, &read)).collect::<anyhow::Result<Vec<_>>>()?;
            guest.wait_until_fetched(16)?;
            guest.raw.say(reset, &[], &[])?;
            // The answers must come after the reset has begun.
            fixture.export.nebd.wait_until_idle()?;
            fixture.gateway().cont()?;
            // The answer comes when the reset is complete.
            guest.raw.call(request::GET_FEATURES, &[], &[])?;
            let answered = guest.rings[0].unseen(&guest.memory)?;
            ensure!(answered == 0, "answered after a reset: reset={reset} answered={answered}");
            let used = guest.rings[0].seen;
            // Set the device up again, with new rings.
            guest.rings[0] = Ring::new(0, 128)?;
            guest.rings[0].clear(&guest.memory)?;
            guest.inflight = None;
            guest.start()?;
            guest.write(0, &[2; 4096])?;
            ensure!(guest.read(0, 4096)? == [2; 4096]);
            ensure!(used == 1 && guest.rings[0].unseen(&guest.memory)? == 0, "an answer came late");
            for chain in chains {
                ensure!(
                    guest.memory.read(chain.status(), 1)? == [UNANSWERED],
                    "a status came late"
                );
            }
        }
        Ok(())
    })
}

#[test]
fn again_and_again() -> anyhow::Result<()> {
    play(|fixture| {
        let mut guest = fixture.guest()?;
        for round in 0..20u8 {
            guest.ask(0, &read_request(0, 4096))?;
            let verdict = guest.raw.verdict(request::RESET_DEVICE, &[], &[])?;
            ensure!(verdict == Verdict::Accepted, "{verdict:?}");
            guest.rings[0] = Ring::new(0, 128)?;
            guest.rings[0].clear(&guest.memory)?;
            guest.start()?;
            guest.write(0, &[round; 512])?;
        }
        Ok(())
    })
}
