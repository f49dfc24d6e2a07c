//! A buffer for the device to read comes after one for it to write, which virtio 1.2, 2.7.4.2
//! forbids.

use spline_conformance::guest::fixture::play;
use spline_conformance::guest::{Piece, Setup, header, kind};

#[test]
fn breaks_the_queue() -> anyhow::Result<()> {
    play(|fixture| {
        for pieces in [
            vec![Piece::In(512), Piece::Out(header(kind::IN, 0)), Piece::In(1)],
            vec![Piece::Out(header(kind::OUT, 0)), Piece::In(1), Piece::Out(vec![1; 512])],
            vec![Piece::In(1), Piece::Out(header(kind::FLUSH, 0))],
        ] {
            fixture.breaks(Setup::default(), |guest| guest.ask(0, &pieces).map(drop))?;
        }
        Ok(())
    })
}
