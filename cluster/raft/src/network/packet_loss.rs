//! How many packets a connection has lost lately, by the kernel's counts. Pure.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use spline_wire::Segments;

/// The least time between two samples.
const SAMPLE_EVERY: Duration = Duration::from_millis(200);
/// Older samples do not count.
const WINDOW: Duration = Duration::from_secs(5);
/// Packets must be lost between so many pairs of samples. One burst says little.
const LOSSES_MIN: usize = 3;

/// The samples of one connection, oldest first.
#[derive(Default)]
pub(super) struct PacketLoss(VecDeque<(Instant, Segments)>);

impl PacketLoss {
    /// Takes a sample if one is due.
    pub(super) fn sample(&mut self, now: Instant, counts: impl FnOnce() -> Option<Segments>) {
        if self.0.back().is_none_or(|(at, _)| now >= *at + SAMPLE_EVERY) {
            self.0.retain(|(at, _)| now < *at + WINDOW);
            self.0.extend(counts().map(|counts| (now, counts)));
        }
    }

    /// The samples after which packets were lost, newest first.
    fn before_losses(&self, now: Instant) -> impl Iterator<Item = Segments> {
        let pairs = self
            .0
            .iter()
            .zip(self.0.iter().skip(1))
            .rev()
            .take_while(move |((at, _), _)| now < *at + WINDOW);
        pairs.filter(|((_, from), (_, to))| lost(*from, *to) > 0).map(|((_, from), _)| *from)
    }

    /// Whether any packet was lost.
    pub(super) fn is_any(&self, now: Instant) -> bool {
        self.before_losses(now).next().is_some()
    }

    /// Whether `percent` of the packets were lost since the losses began. Earlier traffic would
    /// hide them.
    pub(super) fn exceeds(&self, percent: u32, now: Instant) -> bool {
        let since = self.before_losses(now).nth(LOSSES_MIN - 1).zip(self.0.back());
        since.is_some_and(|(from, (_, to))| {
            100 * lost(from, *to) >= i64::from(percent) * i64::from(to.sent.wrapping_sub(from.sent))
        })
    }
}

fn lost(from: Segments, to: Segments) -> i64 {
    to.lost.wrapping_sub(from.lost).cast_signed().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether 2 % are exceeded after periods with so many packets sent and lost.
    fn is_bad(periods: &[(u32, i32)]) -> bool {
        let (mut loss, mut now, mut counts) =
            (PacketLoss::default(), Instant::now(), Segments { sent: u32::MAX, lost: u32::MAX });
        for (sent, lost) in [(0, 0)].iter().chain(periods) {
            now += SAMPLE_EVERY;
            counts = Segments {
                sent: counts.sent.wrapping_add(*sent),
                lost: counts.lost.wrapping_add_signed(*lost),
            };
            loss.sample(now, || Some(counts));
        }
        assert!(!loss.exceeds(2, now + WINDOW) && !loss.is_any(now + WINDOW), "it is forgotten");
        loss.exceeds(2, now)
    }

    #[test]
    fn only_lasting_loss_counts() {
        assert!(is_bad(&[(90_000, 0), (100, 5), (100, 0), (100, 4), (100, 6)]));
        assert!(!is_bad(&[(100, 0), (100, 45), (100, 0)]), "one burst");
        assert!(!is_bad(&[(1000, 5), (1000, 5), (1000, 5)]), "too few");
        assert!(
            !is_bad(&[(100, 5), (100, -5), (100, 5), (100, -5), (100, 5), (100, -5)]),
            "they had arrived"
        );
    }
}
