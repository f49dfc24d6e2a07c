//! Decides which repeated messages are written, and which are only counted.
//!
//! Called by the [formatter](super::formatter), which passes the time. Must not know: tracing, or
//! how messages are written.
//!
//! Invariants: the first message of each kind is written. At most [`KINDS_MAX`] kinds are
//! remembered, and one more for each place in the source. Messages that are held back are counted,
//! and each count is reported once.

use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Interval at which a repeating message is written. After this time without one, it counts as
/// stopped.
pub(super) const MINUTE: Duration = Duration::from_secs(60);
/// Most kinds of messages that are remembered, of at most half a KiB each. Far fewer problems occur
/// at a time, and nebd stays small.
const KINDS_MAX: usize = 512;

/// Identifies the kind of a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct MessageKind {
    /// Hash of the place in the source.
    pub site: u64,
    /// Hash of the place and of what the message concerns.
    pub whole: u64,
    /// How many are written before others of this kind are held back.
    pub few: u32,
    /// An error is always written, even if there are too many kinds to count it separately.
    pub error: bool,
}

/// What happens to a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    /// It is written. `held` messages of this kind were held back since the last one.
    Write {
        /// Number of messages that were held back.
        held: u64,
        /// Whether messages of this kind are held back from now on.
        last_of_few: bool,
    },
    /// It is only counted.
    Hold {
        /// It is the first since one was written, so its text must be [kept](Repeats::keep) now.
        first: bool,
    },
}

/// Messages that were held back and have stopped since.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct EndedRepeats<W> {
    /// Their text.
    pub words: W,
    /// How many were held back.
    pub held: u64,
    /// How long ago the last one came.
    pub ago: Duration,
}

#[derive(Debug)]
struct KindHistory<W> {
    last: Instant,
    written: Instant,
    shown: u32,
    held: u64,
    words: Option<W>,
}

/// Recent messages. `W` is the stored text of a message.
#[derive(Debug)]
pub(super) struct Repeats<W> {
    kinds: HashMap<u64, KindHistory<W>>,
}

impl<W> Default for Repeats<W> {
    fn default() -> Self {
        Self { kinds: HashMap::new() }
    }
}

impl<W> Repeats<W> {
    /// Decides on one message.
    pub(super) fn judge(&mut self, kind: MessageKind, now: Instant) -> Verdict {
        let Some(key) = self.key(kind, now) else {
            return Verdict::Write { held: 0, last_of_few: false };
        };
        let new = KindHistory { last: now, written: now, shown: 0, held: 0, words: None };
        let seen = self.kinds.entry(key).or_insert(new);
        if now.saturating_duration_since(seen.last) >= MINUTE {
            seen.shown = 0;
        }
        seen.last = now;
        if seen.shown >= kind.few && now.saturating_duration_since(seen.written) < MINUTE {
            seen.held += 1;
            return Verdict::Hold { first: seen.held == 1 };
        }
        seen.written = now;
        seen.shown = seen.shown.saturating_add(1);
        // Most messages occur once. They do not mention others of their kind.
        let last_of_few = seen.shown == kind.few && kind.few > 1;
        Verdict::Write { held: std::mem::take(&mut seen.held), last_of_few }
    }

    /// The key under which a message is counted; `None` if it is not counted.
    fn key(&mut self, kind: MessageKind, now: Instant) -> Option<u64> {
        if self.kinds.len() < KINDS_MAX || self.kinds.contains_key(&kind.whole) {
            return Some(kind.whole);
        }
        self.kinds
            .retain(|_, seen| seen.held > 0 || now.saturating_duration_since(seen.last) < MINUTE);
        if self.kinds.len() < KINDS_MAX {
            return Some(kind.whole);
        }
        // A program logs in a few hundred places at most.
        (!kind.error).then_some(kind.site)
    }

    /// Stores the text of the first message that is held back, to report it when the message has
    /// stopped.
    pub(super) fn keep(&mut self, kind: MessageKind, words: W) {
        let key = if self.kinds.contains_key(&kind.whole) { kind.whole } else { kind.site };
        if let Some(seen) = self.kinds.get_mut(&key) {
            seen.words = Some(words);
        }
    }

    /// Removes and returns the messages that were held back and have not occurred for `pause`.
    pub(super) fn stopped(&mut self, pause: Duration, now: Instant) -> Vec<EndedRepeats<W>> {
        let over = |seen: &KindHistory<W>| {
            seen.held > 0 && now.saturating_duration_since(seen.last) >= pause
        };
        let taken = self.kinds.extract_if(|_, seen| over(seen));
        let told = taken.filter_map(|(_, seen)| {
            let ago = now.saturating_duration_since(seen.last);
            seen.words.map(|words| EndedRepeats { words, held: seen.held, ago })
        });
        told.collect()
    }

    /// When to call [`stopped`](Self::stopped) next; `None` if no messages are held back.
    pub(super) fn next_look(&self) -> Option<Instant> {
        self.kinds.values().filter(|seen| seen.held > 0).map(|seen| seen.last + MINUTE).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const FEW: u32 = 3;

    fn kind(site: u64, about: u64) -> MessageKind {
        MessageKind { site, whole: site << 32 | about | 1 << 63, few: FEW, error: false }
    }

    fn written(verdict: Verdict) -> bool {
        matches!(verdict, Verdict::Write { .. })
    }

    #[test]
    fn what_repeats_is_a_few_lines_then_one_a_minute_then_its_end() {
        let (begin, mut repeats) = (Instant::now(), Repeats::default());
        let at = |tenths: u64| begin + Duration::from_millis(100 * tenths);
        let mut lines = Vec::new();
        // Ten messages a second for three minutes.
        for tenth in 0..1800 {
            match repeats.judge(kind(1, 1), at(tenth)) {
                Verdict::Write { held, last_of_few } => lines.push((tenth, held, last_of_few)),
                Verdict::Hold { first: true } => repeats.keep(kind(1, 1), tenth),
                Verdict::Hold { first: false } => {}
            }
        }
        let expected =
            [(0, 0, false), (1, 0, false), (2, 0, true), (602, 599, false), (1202, 599, false)];
        assert_eq!(lines, expected);
        assert_eq!(repeats.next_look(), Some(at(1799 + 600)));
        assert_eq!(repeats.stopped(MINUTE, at(1799 + 599)), []);
        let end = EndedRepeats { words: 1203, held: 597, ago: MINUTE };
        assert_eq!(repeats.stopped(MINUTE, at(1799 + 600)), [end]);
        assert_eq!(
            (repeats.next_look(), repeats.stopped(MINUTE, at(9999))),
            (None, vec![]),
            "told once"
        );
        assert!(written(repeats.judge(kind(1, 1), at(2400))), "it begins anew");
    }

    #[test]
    fn one_trouble_does_not_hide_another() {
        let (now, mut repeats) = (Instant::now(), Repeats::<()>::default());
        for _ in 0..100 {
            repeats.judge(kind(1, 1), now);
        }
        assert!(!written(repeats.judge(kind(1, 1), now)));
        assert!(written(repeats.judge(kind(1, 2), now)), "of another volume");
        assert!(written(repeats.judge(kind(2, 1), now)), "another message");
    }

    #[test]
    fn what_comes_less_than_once_a_minute_is_always_written() {
        let (begin, mut repeats) = (Instant::now(), Repeats::<()>::default());
        for minute in 0..100 {
            assert!(written(repeats.judge(kind(1, 1), begin + MINUTE * minute)));
        }
    }

    #[test]
    fn errors_are_written_however_many_there_are() {
        let (now, mut repeats) = (Instant::now(), Repeats::<()>::default());
        for about in 0..10_000 {
            assert!(
                written(repeats.judge(MessageKind { error: true, ..kind(1, about) }, now)),
                "{about}"
            );
        }
        assert!(repeats.kinds.len() <= KINDS_MAX);
        let others =
            (0..10_000).filter(|about| written(repeats.judge(kind(2, *about), now))).count();
        assert_eq!(others, FEW as usize, "they are counted by their place in the source");
    }

    proptest! {
        #[test]
        fn memory_is_bounded_and_nothing_is_lost(
            messages in proptest::collection::vec(
                (0u64..40, 0u64..10_000, 0u64..200, any::<bool>()),
                0..3000,
            ),
        ) {
            let (mut now, mut repeats) = (Instant::now(), Repeats::default());
            let (mut held, mut told) = (0, 0);
            for (site, about, pause, error) in messages {
                now += Duration::from_millis(pause);
                // Few kinds at first, so that some repeat.
                let about = if about < 5000 { about % 3 } else { about };
                let kind = MessageKind { error, ..kind(site, about) };
                match repeats.judge(kind, now) {
                    Verdict::Write { held, .. } => told += held,
                    Verdict::Hold { first } => {
                        held += 1;
                        if first {
                            repeats.keep(kind, ());
                        }
                    }
                }
                prop_assert!(repeats.kinds.len() <= KINDS_MAX + 40);
            }
            let ended = repeats.stopped(Duration::ZERO, now);
            told += ended.iter().map(|stopped| stopped.held).sum::<u64>();
            prop_assert_eq!(told, held);
        }
    }
}
