//! Notification descriptors that are not eventfds, or full or blocking ones: at worst the guest
//! gets no notification.

use spline_conformance::guest::fixture::play;
use spline_conformance::guest::message::request;
use spline_conformance::guest::{Guest, read_request};
use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd};

fn give(guest: &Guest, request: u32, fd: BorrowedFd<'_>) -> anyhow::Result<()> {
    guest.raw.verdict(request, &0u64.to_le_bytes(), &[fd]).map(drop)
}

/// Sends requests, which may or may not be served.
fn ask(guest: &mut Guest) -> anyhow::Result<()> {
    for _ in 0..4 {
        guest.ask(0, &read_request(0, 512))?;
    }
    Ok(())
}

#[test]
fn a_full_counter_that_would_block() -> anyhow::Result<()> {
    play(|fixture| {
        for request in [request::SET_VRING_CALL, request::SET_VRING_ERR] {
            let mut guest = fixture.guest()?;
            let full = rustix::event::eventfd(0, rustix::event::EventfdFlags::CLOEXEC)?;
            rustix::io::write(&full, &(u64::MAX - 1).to_ne_bytes())?;
            give(&guest, request, full.as_fd())?;
            ask(&mut guest)?;
            guest.offer(0, 9999)?;
            // If a thread of nebd hung now, the next guest would not be served.
            drop(guest);
            fixture.works(false)?;
        }
        Ok(())
    })
}

#[test]
fn files_pipes_and_sockets() -> anyhow::Result<()> {
    play(|fixture| {
        let (reader, writer) = std::io::pipe()?;
        let (socket, other) = std::os::unix::net::UnixStream::pair()?;
        let (null, zero) =
            (File::options().read(true).write(true).open("/dev/null")?, File::open("/dev/zero")?);
        drop(other);
        for request in [request::SET_VRING_KICK, request::SET_VRING_CALL, request::SET_VRING_ERR] {
            for fd in [reader.as_fd(), writer.as_fd(), socket.as_fd(), null.as_fd(), zero.as_fd()] {
                let mut guest = fixture.guest()?;
                give(&guest, request, fd)?;
                let _ = ask(&mut guest);
                let _ = guest.offer(0, 9999);
            }
        }
        fixture.works(false)
    })
}
