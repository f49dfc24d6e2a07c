//! Messages that come before others that they need: an error, a closed connection or no effect, but
//! no queue starts.

use spline_conformance::guest::PATIENCE;
use spline_conformance::guest::fixture::play;
use spline_conformance::guest::message::{Raw, Verdict, request, u32s, u64s};
use spline_conformance::guest::ring::Doorbell;
use std::os::fd::BorrowedFd;
use vhost::VhostBackend;

#[test]
fn everything_first() -> anyhow::Result<()> {
    play(|fixture| {
        let doorbell = Doorbell::new()?;
        let none: &[BorrowedFd<'_>] = &[];
        for (kind, body, fds) in [
            (request::GET_VRING_BASE, u32s(&[0, 0]), none),
            (request::SET_VRING_ENABLE, u32s(&[0, 1]), none),
            (request::SET_VRING_KICK, u64s(&[0]), &[doorbell.fd()]),
            (request::SET_VRING_CALL, u64s(&[0]), &[doorbell.fd()]),
            (
                request::SET_VRING_ADDR,
                [u32s(&[0, 0]), u64s(&[4096, 8192, 12_288, 0])].concat(),
                none,
            ),
            (request::SET_VRING_BASE, u32s(&[0, 70_000]), none),
            (request::GET_CONFIG, u32s(&[0, 60, 0]), none),
            (request::GET_INFLIGHT_FD, [u64s(&[0, 0]), u32s(&[0x0080_0001])].concat(), none),
            (request::RESET_DEVICE, vec![], none),
            (request::RESET_OWNER, vec![], none),
            (request::GET_QUEUE_NUM, vec![], none),
            (request::GET_MAX_MEM_SLOTS, vec![], none),
            (request::REM_MEM_REG, u64s(&[0, 0, 4096, 0, 0]), none),
            (request::SET_PROTOCOL_FEATURES, u64s(&[u64::MAX]), none),
            (request::SET_BACKEND_REQ_FD, vec![], none),
        ] {
            let raw = Raw::connect(fixture.socket())?;
            raw.say(kind, &body, fds)?;
            // An answer and a closed connection are both fine.
            let _ = raw.stream()?.shutdown(std::net::Shutdown::Write);
            raw.closed().map_err(|error| error.context(format!("kind={kind}")))?;
        }
        Ok(())
    })
}

#[test]
fn a_queue_without_memory() -> anyhow::Result<()> {
    play(|fixture| {
        let mut guest = fixture.greeted()?;
        // Without SET_MEM_TABLE, the addresses are invalid.
        let error = guest.start_queue(0);
        anyhow::ensure!(error.is_err(), "a queue without memory was started");
        Ok(())
    })
}

#[test]
fn a_queue_without_addresses_or_size() -> anyhow::Result<()> {
    play(|fixture| {
        for number in [false, true] {
            let mut guest = fixture.greeted()?;
            guest.frontend.set_mem_table(&[guest.memory.region()])?;
            if number {
                guest.frontend.set_vring_num(0, 128)?;
            }
            let kick = guest.rings[0].kick.fd();
            let mut verdict = guest.raw.verdict(request::SET_VRING_KICK, &u64s(&[0]), &[kick])?;
            if verdict == Verdict::Accepted {
                verdict = guest.raw.verdict(request::SET_VRING_ENABLE, &u32s(&[0, 1]), &[])?;
            }
            guest.memory.write(guest.rings[0].available + 2, &[1, 0])?;
            guest.rings[0].kick.ring()?;
            if verdict == Verdict::Accepted {
                // If the device continues, the queue must not run.
                guest.frontend.get_features()?;
                anyhow::ensure!(guest.rings[0].unseen(&guest.memory)? == 0);
            }
            guest.rings[0].offered = 0;
            guest.rings[0].clear(&guest.memory)?;
        }
        Ok(())
    })
}

#[test]
fn twice_over() -> anyhow::Result<()> {
    play(|fixture| {
        let mut guest = fixture.guest()?;
        guest.write(0, &[1; 512])?;
        // A front-end that repeats its messages: the device may refuse them, but must answer soon.
        for _ in 0..3 {
            if guest.raw.verdict(request::SET_OWNER, &[], &[])? == Verdict::Closed {
                return Ok(());
            }
            let number = u32s(&[0, 128]);
            if guest.raw.verdict(request::SET_VRING_NUM, &number, &[])? == Verdict::Closed {
                return Ok(());
            }
        }
        spline_harness::wait_until("an end", PATIENCE, || Ok(guest.read(0, 512).ok().map(drop)))
    })
}
