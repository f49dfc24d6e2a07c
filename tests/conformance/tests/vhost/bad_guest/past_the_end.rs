//! Sectors after the end of the disk, and sector numbers that overflow.

use anyhow::ensure;
use spline_conformance::guest::fixture::{SECTORS, play};
use spline_conformance::guest::{IOERR, OK, Piece, header, kind, range};

#[test]
fn is_refused() -> anyhow::Result<()> {
    play(|fixture| {
        let mut guest = fixture.guest()?;
        for sector in [
            SECTORS,
            SECTORS - 7,
            1 << 40,
            u64::MAX / 512,
            u64::MAX / 512 + 1,
            u64::MAX - 7,
            u64::MAX,
        ] {
            let header_of = |kind| Piece::Out(header(kind, sector));
            guest.expect(&[header_of(kind::IN), Piece::In(4096), Piece::In(1)], IOERR)?;
            guest
                .expect(&[header_of(kind::OUT), Piece::Out(vec![9; 4096]), Piece::In(1)], IOERR)?;
            for kind in [kind::DISCARD, kind::WRITE_ZEROES] {
                let pieces =
                    [Piece::Out(header(kind, 0)), Piece::Out(range(sector, 8, 0)), Piece::In(1)];
                guest.expect(&pieces, IOERR)?;
            }
        }
        guest.expect(
            &[Piece::Out(header(kind::IN, SECTORS - 8)), Piece::In(4096), Piece::In(1)],
            OK,
        )?;
        let log = fixture.export.nebd.log()?;
        let told: Vec<_> =
            log.lines().filter(|line| line.contains("guest gets an error")).collect();
        ensure!(
            told.len() == 1 && told[0].contains("remedy="),
            "one line for all of them: {told:?}"
        );
        Ok(())
    })
}
