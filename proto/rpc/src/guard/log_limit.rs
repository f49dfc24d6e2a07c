//! Limits the lines that refusals write to the log. Pure: the caller brings the time.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// Lines a second for one address, so that it does not hide the others.
const LINES_MAX: u32 = 10;
/// Addresses that are logged in one second. The journal drops all of a unit's lines from about 300
/// a second.
const ADDRESSES_MAX: usize = 16;

/// The lines of the present second.
#[derive(Default)]
pub(super) struct LogLimit {
    since: Option<Instant>,
    written: HashMap<IpAddr, u32>,
}

impl LogLimit {
    pub(super) fn admit(&mut self, from: IpAddr, now: Instant) -> bool {
        if self.since.is_none_or(|since| now - since >= Duration::from_secs(1)) {
            *self = Self { since: Some(now), written: HashMap::new() };
        }
        if self.written.len() == ADDRESSES_MAX && !self.written.contains_key(&from) {
            return false;
        }
        let written = self.written.entry(from).or_default();
        *written += 1;
        *written <= LINES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_hides_no_other_and_many_do_not_fill_the_log() {
        let (mut lines, now, at) =
            (LogLimit::default(), Instant::now(), |last| IpAddr::from([192, 0, 2, last]));
        assert_eq!((0..100).filter(|_| lines.admit(at(0), now)).count(), 10);
        assert_eq!((1..100).filter(|last| lines.admit(at(*last), now)).count(), 15);
        assert!(lines.admit(at(0), now + Duration::from_secs(1)));
    }
}
