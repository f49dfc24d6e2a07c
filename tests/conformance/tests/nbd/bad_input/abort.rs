//! ABORT at any point of the handshake: the server answers ACK and closes the connection. It
//! ignores what was sent after it (NBD proto.md, "NBD_OPT_ABORT").

use spline_conformance::fixture::play;
use spline_conformance::raw::{
    BASE_ALLOCATION, Raw, context_data, info_data, opt, option, option_of, rep,
};

#[test]
fn ends_the_session_wherever_it_stands() -> anyhow::Result<()> {
    play(|fixture| {
        let contexts = context_data(fixture.name(), &[BASE_ALLOCATION]);
        let steps: [(u32, &[u8], &[u32]); 4] = [
            (opt::LIST, &[], &[rep::SERVER, rep::ACK]),
            (opt::STRUCTURED_REPLY, &[], &[rep::ACK]),
            (opt::SET_META_CONTEXT, &contexts, &[rep::META_CONTEXT, rep::ACK]),
            (opt::STARTTLS, &[], &[rep::ERR_UNSUP]),
        ];
        for before in 0..=steps.len() {
            for data in [&b""[..], b"bye", &[0xff; 4000]] {
                let mut raw = Raw::haggling(fixture.socket())?;
                for (name, data, kinds) in &steps[..before] {
                    raw.expect(*name, data, kinds)?;
                }
                raw.expect(opt::ABORT, data, &[rep::ACK])?;
                raw.closed()?;
            }
        }
        Ok(())
    })
}

#[test]
fn nothing_behind_it_is_carried_out() -> anyhow::Result<()> {
    play(|fixture| {
        let mut raw = Raw::haggling(fixture.socket())?;
        let go = option(opt::GO, &info_data(fixture.name(), &[]));
        raw.send(
            &[option(opt::LIST, &[]), option(opt::ABORT, &[]), go, vec![0x55; 3000]].concat(),
        )?;
        raw.expect_replies(opt::LIST, &[rep::SERVER, rep::ACK])?;
        raw.expect_replies(opt::ABORT, &[rep::ACK])?;
        raw.closed()?;
        // A client that does not wait for the answer.
        let mut rude = Raw::haggling(fixture.socket())?;
        rude.send(&option(opt::ABORT, &[]))?;
        drop(rude);
        // A client that disconnects within the option.
        let mut cut = Raw::haggling(fixture.socket())?;
        cut.send(&option_of(opt::ABORT, 100, b"abc"))
    })
}
