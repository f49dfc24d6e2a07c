//! Data whose length is not a multiple of a sector is refused. Empty data, and more than a request
//! may have, does no harm.

use anyhow::ensure;
use spline_conformance::guest::fixture::play;
use spline_conformance::guest::ring::Desc;
use spline_conformance::guest::{IOERR, OK, Piece, header, kind, read_request, write_request};

#[test]
fn not_a_multiple_of_a_sector() -> anyhow::Result<()> {
    play(|fixture| {
        let mut guest = fixture.guest()?;
        guest.write(0, &[1; 4096])?;
        for length in [1, 511, 513, 1000, 4095] {
            guest.expect(&write_request(0, vec![2; length]), IOERR)?;
            guest.expect(&read_request(0, length as u32), IOERR)?;
        }
        ensure!(guest.read(0, 4096)? == [1; 4096], "half a sector was written");
        Ok(())
    })
}

#[test]
fn nothing() -> anyhow::Result<()> {
    play(|fixture| {
        let mut guest = fixture.guest()?;
        for kind in [kind::IN, kind::OUT] {
            let status = guest.status(0, &[Piece::Out(header(kind, 0)), Piece::In(1)])?;
            ensure!(status == OK || status == IOERR, "kind={kind} status={status}");
        }
        Ok(())
    })
}

#[test]
fn flushes_with_data() -> anyhow::Result<()> {
    play(|fixture| {
        let mut guest = fixture.guest()?;
        for pieces in [
            vec![Piece::Out(header(kind::FLUSH, u64::MAX)), Piece::In(1)],
            vec![Piece::Out(header(kind::FLUSH, 0)), Piece::Out(vec![3; 700]), Piece::In(1)],
            vec![Piece::Out(header(kind::FLUSH, 0)), Piece::In(700)],
        ] {
            let status = guest.status(0, &pieces)?;
            ensure!(status == OK || status == IOERR, "status={status}");
        }
        Ok(())
    })
}

#[test]
fn four_mebibytes_and_more_in_one_request() -> anyhow::Result<()> {
    play(|fixture| {
        let mut guest = fixture.guest()?;
        // The same buffer many times: 100 times 1 MiB is more than a request may have.
        let (address, length) = guest.allocate(&[Piece::Out(vec![5; 1 << 20])])?[0];
        let data = Desc { address, length, flags: 0, next: 0 };
        for (count, wanted) in [(4, OK), (40, IOERR), (100, IOERR)] {
            let at = guest.ask_with(header(kind::OUT, 0), &vec![data; count])?;
            guest.used(0)?;
            let status = guest.memory.read(at, 1)?[0];
            ensure!(status == wanted, "count={count} status={status} wanted={wanted}");
        }
        Ok(())
    })
}
