//! Sectors after the end of the disk, and sector numbers that overflow.

use anyhow::ensure;
use spline_conformance::guest::fixture::{SECTORS, play};
use spline_conformance::guest::{IOERR, OK, kind, range_request, read_request, write_request};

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
            guest.expect(&read_request(sector, 4096), IOERR)?;
            guest.expect(&write_request(sector, vec![9; 4096]), IOERR)?;
            for kind in [kind::DISCARD, kind::WRITE_ZEROES] {
                guest.expect(&range_request(kind, sector, 8, 0), IOERR)?;
            }
        }
        guest.expect(&read_request(SECTORS - 8, 4096), OK)?;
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
