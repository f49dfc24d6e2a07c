//! A front-end sends requests and never reads an answer: nebd stores a limited amount for it, and
//! only this front-end waits.

use anyhow::ensure;
use spline_conformance::guest::fixture::play;
use spline_conformance::guest::message::{PLAIN, Raw, message, request};
use std::io::{ErrorKind, Write};

#[test]
fn is_bounded() -> anyhow::Result<()> {
    play(|fixture| {
        let raw = Raw::connect(fixture.socket())?;
        let batch = message(request::GET_FEATURES, PLAIN, &[]).repeat(4096);
        let mut stream = raw.stream()?;
        stream.set_nonblocking(true)?;
        let (mut sent, mut full) = (0, 0);
        let mut neighbour = fixture.neighbour()?;
        // The buffer stays full while the neighbour is served, so it is the device that does not
        // read.
        while full < 20 && sent < 64 << 20 {
            match stream.write(&batch[sent % 12..]) {
                Ok(bytes) => (sent, full) = (sent + bytes, 0),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    full += 1;
                    neighbour.read(0, 512)?;
                }
                // The device may also close the connection.
                Err(_) => return Ok(()),
            }
        }
        ensure!(sent < 8 << 20, "answered without end: bytes={sent}");
        Ok(())
    })
}
