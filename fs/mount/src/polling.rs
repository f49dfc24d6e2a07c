//! When the client polls instead of sleeping. A program such as `tar` makes a dozen calls for each
//! file, and waking the client costs more than most of them. Pure.
//!
//! `bounded`: polling ends [`WINDOW`] after the last call or reply. A mount whose calls come
//! further apart does not poll at all.

use std::time::{Duration, Instant};

/// About a round trip to a file server on a fast network.
const WINDOW: Duration = Duration::from_micros(100);

pub(crate) struct Polling {
    /// With one processor, polling would delay the program.
    is_allowed: bool,
    /// The last call came within the window.
    is_busy: bool,
    until: Instant,
}

impl Polling {
    pub(crate) fn new(processors: usize, now: Instant) -> Self {
        Self { is_allowed: processors > 1, is_busy: false, until: now }
    }

    pub(crate) fn note_call(&mut self, now: Instant) {
        self.is_busy = now < self.until;
        self.until = now + WINDOW;
    }

    pub(crate) fn note_reply(&mut self, now: Instant) {
        self.until = now + WINDOW;
    }

    pub(crate) fn is_due(&self, now: Instant) -> bool {
        self.is_allowed && self.is_busy && now < self.until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_calls_that_follow_closely_cause_polling_and_only_for_the_window() {
        for (processors, gap, polls) in
            [(2, WINDOW / 2, true), (2, WINDOW, false), (1, WINDOW / 2, false)]
        {
            let start = Instant::now();
            let mut polling = Polling::new(processors, start);
            polling.note_reply(start);
            polling.note_call(start + gap);

            assert_eq!(polling.is_due(start + gap), polls);
            assert!(!polling.is_due(start + gap + WINDOW));
        }
    }
}
