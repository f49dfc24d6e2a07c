//! A wrong magic number of an option: the server closes the connection, because it can not find the
//! next option.

use spline_conformance::fixture::play;
use spline_conformance::raw::{OPTION_MAGIC, Raw, opt, option, rep};

#[test]
fn closes_the_connection() -> anyhow::Result<()> {
    play(|fixture| {
        for bit in 0..64 {
            let mut bytes = option(opt::LIST, &[]);
            bytes[..8].copy_from_slice(&(OPTION_MAGIC ^ 1 << bit).to_be_bytes());
            Raw::haggling(fixture.socket())?.cut_by(&bytes)?;
        }
        let mut later = Raw::haggling(fixture.socket())?;
        later.expect(opt::LIST, &[], &[rep::SERVER, rep::ACK])?;
        later.cut_by(&[0; 16])?;
        // The server's own greeting, sent back.
        Raw::greeted(fixture.socket())?.cut_by(b"NBDMAGICIHAVEOPT\0\x03")?;
        Raw::haggling(fixture.socket())?.cut_by(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
    })
}
