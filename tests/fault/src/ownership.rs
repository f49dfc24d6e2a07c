//! Checks that a gateway stops to answer when another one serves the volume (`one_writer`).
//!
//! Has no side effects. The workload reports answers, and the test reports when another gateway
//! opens the volume.

use spline_types::lock::Mutex;
use std::time::Instant;

/// State of the gateway to which a workload is connected.
#[derive(Debug, Default)]
pub struct Ownership(Mutex<State>);

#[derive(Clone, Copy, Debug, Default)]
enum State {
    /// No other gateway wants the volume, so any error is a defect.
    #[default]
    Safe,
    /// Another gateway may take it at any moment.
    Threatened,
    /// Another gateway has served it since this time.
    Over(Instant),
}

impl Ownership {
    fn set(&self, state: State) {
        *self.0.lock() = state;
    }

    /// Records that another gateway is about to open the volume.
    pub fn threaten(&self) {
        self.set(State::Threatened);
    }

    /// Records that another gateway serves the volume since `at`.
    pub fn end(&self, at: Instant) {
        self.set(State::Over(at));
    }

    /// Checks the answer to a request that was sent at this time. `fenced` means that the answer
    /// was the error for a lost session. Returns whether the session is lost.
    ///
    /// # Errors
    /// If the gateway had to answer differently.
    pub fn judge(&self, sent: Instant, fenced: bool) -> Result<bool, String> {
        let state = *self.0.lock();
        match (state, fenced) {
            (State::Safe, true) => {
                Err("session is over, though nobody else has opened the volume".into())
            }
            (State::Over(since), false) if sent > since => Err(format!(
                "request was served although another gateway has the volume: sent_later={:?}",
                sent - since
            )),
            _ => Ok(fenced),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn nothing_is_served_that_was_sent_after_its_end() {
        let (ownership, sent) = (Ownership::default(), Instant::now());
        assert_eq!(ownership.judge(sent, false), Ok(false));
        assert!(ownership.judge(sent, true).is_err(), "no reason for an error");
        ownership.threaten();
        assert_eq!(
            (ownership.judge(sent, false), ownership.judge(sent, true)),
            (Ok(false), Ok(true))
        );
        let end = sent + Duration::from_secs(1);
        ownership.end(end);
        assert_eq!(ownership.judge(sent, false), Ok(false), "was under way");
        let later = end + Duration::from_millis(1);
        assert!(ownership.judge(later, false).is_err());
        assert_eq!(ownership.judge(later, true), Ok(true));
    }
}
