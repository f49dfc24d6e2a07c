//! When a link connects. Time is passed in; no gateway listens.

use super::*;
use spline_link::{Identity, InstanceId, Mode, Refusal};

/// A link that has not connected.
pub(super) fn link(now: Instant) -> Link {
    let hello = Hello::new("disk0".parse().expect("a name"), InstanceId(1));
    Link::new("/nowhere/gateway.sock".into(), hello, now)
}

/// Milliseconds between `count` attempts that fail in the same way.
fn waits(count: usize, mut attempt: impl FnMut(&mut Link, Instant) -> LinkDown) -> Vec<u128> {
    let start = Instant::now();
    let mut link = link(start);
    let mut now = start;
    let mut waits = Vec::new();
    for _ in 0..count {
        let why = attempt(&mut link, now);
        assert_eq!(link.fail(&why, 0, now), Next::Retry);
        let next = link.deadline().expect("it is tried again");
        waits.push((next - now).as_millis());
        now = next;
    }
    waits
}

#[test]
fn a_gateway_that_is_started_anew_is_found_at_once_and_one_that_stays_away_is_not_looked_for_all_the_time()
 {
    let poller = Poller::new().expect("creates");
    let waits =
        waits(120, |link, now| link.tick(now, &poller, 1, || false).expect_err("nobody is there"));
    let quick = waits.iter().take_while(|wait| **wait == 20).count();
    // One attempt at the beginning, and one just after the restart time.
    assert_eq!(quick as u128, RESTART_TIME.as_millis() / 20 + 2);
    assert_eq!(waits[quick..quick + 6], [40, 80, 160, 320, 500, 500]);
}

#[test]
fn a_gateway_that_accepts_links_and_drops_them_is_asked_less_and_less_often() {
    let up_for = |lasted: Duration| {
        waits(7, move |link, now| {
            let (socket, _) = std::os::unix::net::UnixStream::pair().expect("opens");
            link.state = State::Up { socket: socket.into(), since: now - lasted, leaving: None };
            LinkDown::Closed
        })
    };
    assert_eq!(up_for(Duration::ZERO), [20, 40, 80, 160, 320, 500, 500]);
    assert_eq!(up_for(SETTLED), [0; 7]);
}

#[test]
fn a_gateway_that_serves_and_dies_again_is_found_as_fast_each_time() {
    let waits = waits(5, |link, now| {
        let (socket, _) = std::os::unix::net::UnixStream::pair().expect("opens");
        link.state = State::Up { socket: socket.into(), since: now, leaving: None };
        link.note_served();
        LinkDown::Closed
    });
    assert_eq!(waits, [20; 5]);
}

#[test]
fn a_gateway_that_refuses_is_asked_less_and_less_often() {
    let refused = Refused { refusal: Refusal::Unavailable, text: String::new() };
    let waits = waits(6, |_, _| LinkDown::Refused(refused.clone()));
    assert_eq!(waits, [20, 40, 80, 160, 320, 500]);
}

#[test]
fn a_process_that_takes_over_from_another_learns_that_the_volume_is_lost() {
    let now = Instant::now();
    let held = LinkDown::Refused(Refused { refusal: Refusal::Held, text: String::new() });
    assert!(matches!(link(now).fail(&held, 0, now), Next::GiveUp(_)), "nobody uses it yet");
    let hello = Hello {
        mode: Mode::Resume { epoch: Epoch::new(3) },
        identity: Identity::new(0, 7),
        ..link(now).hello.clone()
    };
    let mut resumed = Link::new("/nowhere/gateway.sock".into(), hello, now);
    assert_eq!(resumed.fail(&held, 0, now), Next::Fenced);
}

#[test]
fn a_takeover_has_no_pause_but_a_gateway_that_drops_waiting_links_gets_one() {
    let waits = waits(3, |link, now| {
        let (socket, _) = std::os::unix::net::UnixStream::pair().expect("opens");
        link.hello.features = FEATURE_WAITS;
        link.state = State::Up { socket: socket.into(), since: now, leaving: Some(now) };
        LinkDown::Closed
    });
    assert_eq!(waits, [0, 20, 40]);
}
