//! A client sends requests and never reads an answer: nebd stores a limited amount for it, and only
//! this client waits.

use anyhow::ensure;
use spline_conformance::fixture::{DISK, Fixture, play_on};
use spline_conformance::raw::{Raw, cmd, opt, option, request};
use std::io::Write;
use std::os::unix::net::UnixStream;

/// What all connections may use together, 64 MiB, and fragmentation.
const GROWTH_KIB: u64 = 80 << 10;
/// Number of clients that never read. Alone, each could use 52 MiB.
const CLIENTS: usize = 12;

/// Sends until the server accepts no more. Returns the number of accepted bytes.
fn flood(
    fixture: &Fixture,
    prefix: &[u8],
    message: &[u8],
    most: usize,
) -> anyhow::Result<(UnixStream, usize)> {
    let mut stream = UnixStream::connect(fixture.socket())?;
    stream.write_all(prefix)?;
    stream.set_nonblocking(true)?;
    let (mut sent, mut full) = (0, 0);
    let batch = message.repeat(1 + 65_536 / message.len());
    // The buffer stays full while another connection is served, so it is the server that does not
    // read.
    while full < 20 && sent < most {
        match stream.write(&batch[sent % message.len()..]) {
            Ok(bytes) => (sent, full) = (sent + bytes, 0),
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
                full += 1;
                fixture.works()?;
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok((stream, sent))
}

/// Client flags and EXPORT_NAME of the default export.
fn enter() -> Vec<u8> {
    [&3u32.to_be_bytes()[..], &option(opt::EXPORT_NAME, &[])].concat()
}

#[test]
fn large_reads() -> anyhow::Result<()> {
    play_on(&|rig| rig.serve("disk", DISK), GROWTH_KIB, |fixture| {
        let read = request(cmd::READ, 0, 1, (0, 8 << 20));
        let (stream, sent) = flood(fixture, &enter(), &read, 64 << 20)?;
        ensure!(sent < 8 << 20, "requests are taken without end: bytes={sent}");
        fixture.works()?;
        drop(stream);
        fixture.works()
    })
}

#[test]
fn small_reads() -> anyhow::Result<()> {
    play_on(&|rig| rig.serve("disk", DISK), GROWTH_KIB, |fixture| {
        let read = request(cmd::READ, 0, 1, (0, 4096));
        let (_stream, sent) = flood(fixture, &enter(), &read, 64 << 20)?;
        ensure!(sent < 8 << 20, "requests are taken without end: bytes={sent}");
        fixture.works()
    })
}

#[test]
fn refused_requests() -> anyhow::Result<()> {
    play_on(&|rig| rig.serve("disk", DISK), GROWTH_KIB, |fixture| {
        let unknown = request(99, 0, 1, (0, 4096));
        let (_stream, sent) = flood(fixture, &enter(), &unknown, 256 << 20)?;
        ensure!(sent < 64 << 20, "requests are answered without end: bytes={sent}");
        fixture.works()
    })
}

#[test]
fn many_at_once() -> anyhow::Result<()> {
    // Together they use as much as one client may, and in addition 1 MiB each.
    play_on(&|rig| rig.serve("disk", DISK), GROWTH_KIB + CLIENTS as u64 * 2048, |fixture| {
        let read = request(cmd::READ, 0, 1, (0, 1 << 20));
        let floods = (0..CLIENTS)
            .map(|_| flood(fixture, &enter(), &read, 64 << 20))
            .collect::<anyhow::Result<Vec<_>>>()?;
        ensure!(floods.iter().all(|(_, sent)| *sent < 8 << 20));
        let mut raw = Raw::entered(&fixture.export)?;
        for round in 0..50 {
            raw.write(round * 4096, &[round as u8; 4096])?;
        }
        Ok(())
    })
}

#[test]
fn writes_that_do_not_go_on() -> anyhow::Result<()> {
    play_on(&|rig| rig.serve("disk", DISK), GROWTH_KIB + CLIENTS as u64 * 2048, |fixture| {
        let length: u32 = 32 << 20;
        let begun = [enter(), request(cmd::WRITE, 0, 1, (0, length))].concat();
        // All but the last bytes, so the write is never executed.
        let most = length as usize - (1 << 20);
        let _halves = (0..CLIENTS)
            .map(|_| flood(fixture, &begun, &[7; 4096], most))
            .collect::<anyhow::Result<Vec<_>>>()?;
        fixture.works()
    })
}
