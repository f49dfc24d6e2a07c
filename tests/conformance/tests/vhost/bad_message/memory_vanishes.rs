//! A front-end truncates the memory that it has shared: nebd survives, other exports keep working,
//! and the next guest is served.

use spline_conformance::guest::fixture::{play, play_unlent};
use spline_conformance::guest::message::request;
use spline_conformance::guest::{Piece, header, kind, read_request};

#[test]
fn all_of_it() -> anyhow::Result<()> {
    play(|fixture| {
        for _ in 0..3 {
            let guest = fixture.guest()?;
            guest.memory.file.set_len(0)?;
            guest.rings[0].kick.ring()?;
            // The queue may break, but messages must be answered or the connection closed.
            let _ = guest.raw.verdict(request::GET_FEATURES, &[], &[])?;
            drop(guest);
            fixture.works(false)?;
        }
        Ok(())
    })
}

#[test]
fn the_buffers() -> anyhow::Result<()> {
    play(|fixture| {
        for kind in [kind::IN, kind::OUT] {
            let mut guest = fixture.guest()?;
            let data =
                if kind == kind::IN { Piece::In(65_536) } else { Piece::Out(vec![1; 65_536]) };
            let chain = guest.describe(0, &[Piece::Out(header(kind, 0)), data, Piece::In(1)])?;
            // The rings stay in memory.
            guest.memory.file.set_len(4 << 20)?;
            guest.offer(0, chain.head)?;
            let _ = guest.raw.verdict(request::GET_FEATURES, &[], &[])?;
            drop(guest);
            fixture.works(false)?;
        }
        Ok(())
    })
}

#[test]
fn while_requests_are_in_flight() -> anyhow::Result<()> {
    play_unlent(|fixture| {
        let mut guest = fixture.recording_guest()?;
        guest.write(0, &[1; 4096])?;
        fixture.gateway().stop()?;
        for _ in 0..16 {
            guest.ask(0, &read_request(0, 4096))?;
        }
        guest.wait_until_fetched(16)?;
        guest.memory.file.set_len(0)?;
        fixture.gateway().cont()?;
        drop(guest);
        fixture.works(false)
    })
}

#[test]
fn the_record_of_what_is_in_flight() -> anyhow::Result<()> {
    play(|fixture| {
        let mut guest = fixture.recording_guest()?;
        guest.write(0, &[1; 512])?;
        if let Some((_, file)) = &guest.inflight {
            // The device may have sealed the file or not.
            let _ = file.set_len(0);
        }
        let _ = guest.ask(0, &read_request(0, 512))?;
        let _ = guest.raw.verdict(request::GET_FEATURES, &[], &[])?;
        drop(guest);
        fixture.works(false)
    })
}
