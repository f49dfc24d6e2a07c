//! For how long each path is given up. Pure.

use super::Path;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The pause after a failure. It doubles with each relapse, because a failure pauses guests,
const PAUSE_MIN: Duration = Duration::from_mins(10);
/// up to this time. A path that works for as long has its past forgotten.
const PAUSE_MAX: Duration = Duration::from_mins(160);
/// A failure still shows while the next attempt runs.
const ATTEMPT_TIME: Duration = Duration::from_secs(30);

struct Failure {
    pause: Duration,
    until: Instant,
    /// `None` if the path has worked since.
    reason: Option<String>,
}

/// `bounded` by the hosts to which the process has connected lately.
#[derive(Default)]
pub(super) struct Failures(BTreeMap<Path, Failure>);

impl Failures {
    /// Returns the pause. `None` during one: all connections to a host fail together.
    pub(super) fn note_failure(
        &mut self,
        path: Path,
        reason: &str,
        now: Instant,
    ) -> Option<Duration> {
        if self.pause_left(path, now).is_some() {
            return None;
        }
        self.0.retain(|_, it| now < it.until + PAUSE_MAX);
        let pause = self.0.get(&path).map_or(PAUSE_MIN, |it| PAUSE_MAX.min(2 * it.pause));
        self.0.insert(path, Failure { pause, until: now + pause, reason: Some(reason.to_owned()) });
        Some(pause)
    }

    /// During a pause, that is of a connection which was begun before the failure.
    pub(super) fn note_success(&mut self, path: Path, now: Instant) {
        if let Some(failure) = self.0.get_mut(&path).filter(|it| it.until <= now) {
            failure.reason = None;
        }
    }

    pub(super) fn pause_left(&self, path: Path, now: Instant) -> Option<Duration> {
        self.0.get(&path)?.until.checked_duration_since(now).filter(|left| !left.is_zero())
    }

    pub(super) fn current(&self, now: Instant) -> Vec<(Path, String)> {
        let lasting = self.0.iter().filter(|(_, it)| now < it.until + ATTEMPT_TIME);
        lasting.filter_map(|(path, it)| Some((*path, it.reason.clone()?))).collect()
    }

    pub(super) fn keep(&mut self, is_kept: impl Fn(&Path) -> bool) {
        self.0.retain(|path, _| is_kept(path));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Carrier;

    #[test]
    fn the_pause_doubles_with_each_relapse_and_is_forgotten_after_a_good_time() {
        let address = [10, 0, 0, 1].into();
        let path = Path { carrier: Carrier::Rdma, here: address, there: address };
        let (mut failures, mut now) = (Failures::default(), Instant::now());

        for minutes in [10, 20, 40, 80, 160, 160] {
            let pause = Duration::from_mins(minutes);
            assert_eq!(failures.note_failure(path, "first", now), Some(pause));
            assert_eq!(failures.note_failure(path, "of another connection", now), None);
            failures.note_success(path, now);
            assert_eq!(failures.pause_left(path, now), Some(pause));

            now += pause;
            assert_eq!(failures.current(now), [(path, "first".to_owned())]);
            failures.note_success(path, now);
            assert_eq!((failures.pause_left(path, now), failures.current(now)), (None, Vec::new()));
        }
        assert_eq!(failures.note_failure(path, "later", now + PAUSE_MAX), Some(PAUSE_MIN));
    }
}
