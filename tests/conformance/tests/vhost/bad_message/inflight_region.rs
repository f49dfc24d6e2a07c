//! The front-end returns the in-flight record with a wrong size, without a file, or full of
//! garbage. nebd checks everything before it uses it.

use spline_conformance::guest::fixture::{Fixture, play};
use spline_conformance::guest::message::{request, u64s};
use spline_conformance::guest::ring::Doorbell;
use spline_conformance::guest::{Guest, Setup};
use spline_conformance::pattern;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use vhost::vhost_user::VhostUserFrontend;
use vhost::vhost_user::message::VhostUserInflight;

fn setup() -> Setup {
    Setup { inflight: true, queues: 2, ..Setup::default() }
}

/// The body of SET_INFLIGHT_FD.
fn body(bytes: u64, offset: u64, queues: u16, size: u16) -> Vec<u8> {
    let mut body = u64s(&[bytes, offset]);
    body.extend(queues.to_le_bytes());
    body.extend(size.to_le_bytes());
    body
}

#[test]
fn of_a_wrong_size() -> anyhow::Result<()> {
    play(|fixture| {
        let mut guest = Guest::greeted(fixture.socket(), setup())?;
        let (area, file) = guest.frontend.get_inflight_fd(&VhostUserInflight::new(0, 0, 2, 128))?;
        drop(guest);
        let bytes = area.mmap_size;
        for wrong in [
            body(0, 0, 2, 128),
            body(1, 0, 2, 128),
            body(bytes - 1, 0, 2, 128),
            body(bytes, u64::MAX, 2, 128),
            body(bytes, 1, 2, 128),
            body(bytes, bytes, 2, 128),
            body(bytes, 0, 0, 128),
            body(bytes, 0, 3, 128),
            body(bytes, 0, u16::MAX, u16::MAX),
            body(bytes, 0, 2, 0),
            body(bytes, 0, 2, 256),
        ] {
            let guest = Guest::greeted(fixture.socket(), setup())?;
            guest.turned_down(request::SET_INFLIGHT_FD, &wrong, &[file.as_fd()])?;
        }
        Ok(())
    })
}

#[test]
fn of_no_file() -> anyhow::Result<()> {
    play(|fixture| {
        let (reader, _writer) = std::io::pipe()?;
        let doorbell = Doorbell::new()?;
        let none: Vec<BorrowedFd<'_>> = Vec::new();
        for fds in [none, vec![reader.as_fd()], vec![doorbell.fd()], vec![doorbell.fd(); 2]] {
            let guest = Guest::greeted(fixture.socket(), setup())?;
            guest.turned_down(request::SET_INFLIGHT_FD, &body(1 << 16, 0, 2, 128), &fds)?;
        }
        Ok(())
    })
}

#[test]
fn too_much_is_asked_for() -> anyhow::Result<()> {
    play(|fixture| {
        for (queues, size) in [
            (0, 0),
            (0, 128),
            (2, 0),
            (17, 128),
            (u16::MAX, 128),
            (2, u16::MAX),
            (u16::MAX, u16::MAX),
        ] {
            let guest = Guest::greeted(fixture.socket(), setup())?;
            guest.turned_down(request::GET_INFLIGHT_FD, &body(0, 0, queues, size), &[])?;
        }
        Ok(())
    })
}

/// Damages the record of a guest while it is disconnected. The device may accept the record or not,
/// and the queue may break.
fn spoilt(fixture: &Fixture, spoil: impl Fn(u64) -> Vec<(u64, Vec<u8>)>) -> anyhow::Result<()> {
    let mut guest = fixture.guest_as(setup())?;
    guest.write(0, &[1; 512])?;
    // The connection is closed, but memory and record stay.
    guest.raw.stream()?.shutdown(std::net::Shutdown::Both)?;
    if let Some((area, file)) = &guest.inflight {
        let each = area.mmap_size / u64::from(area.num_queues);
        for (at, bytes) in spoil(each) {
            file.write_all_at(&bytes, at)?;
        }
    }
    if guest.reconnect(fixture.socket()).is_ok() {
        guest.rings[0].kick.ring()?;
        let _ = guest.raw.verdict(request::GET_FEATURES, &[], &[])?;
    }
    drop(guest);
    fixture.works(false)
}

#[test]
fn full_of_garbage() -> anyhow::Result<()> {
    play(|fixture| {
        spoilt(fixture, |each| vec![(0, vec![0xff; each as usize])])?;
        spoilt(fixture, |each| vec![(0, vec![0; each as usize])])?;
        (0..8)
            .try_for_each(|seed| spoilt(fixture, |each| vec![(0, pattern(seed, 0, each as usize))]))
    })
}

#[test]
fn wrong_version_or_corrupt_chain_links() -> anyhow::Result<()> {
    play(|fixture| {
        let word = |number: u16| number.to_le_bytes().to_vec();
        // struct QueueRegionSplit: features, version at 8, desc_num at 10, last_batch_head at 12,
        // used_idx at 14; then of each descriptor: inflight, 5 bytes, next at 6, counter at 8.
        for (at, number) in [
            (8, 0),
            (8, 2),
            (8, 65_535),
            (10, 0),
            (10, 64),
            (10, 65_535),
            (12, 128),
            (12, 65_535),
            (14, 60_000),
        ] {
            spoilt(fixture, |_| vec![(at, word(number))])?;
        }
        // All requests are in flight, and their links form loops or are out of range. The used
        // index means that a batch was interrupted.
        for next in [0u16, 1, 127, 128, 65_535] {
            spoilt(fixture, |_| {
                let state =
                    [&[1, 0, 0, 0, 0, 0][..], &next.to_le_bytes(), &7u64.to_le_bytes()].concat();
                vec![(14, word(0)), (12, word(3)), (16, state.repeat(128))]
            })?;
        }
        // Counters with their highest value.
        spoilt(fixture, |_| {
            let state = [&[1, 0, 0, 0, 0, 0, 0, 0][..], &u64::MAX.to_le_bytes()].concat();
            vec![(16, state.repeat(128))]
        })
    })
}
