//! Which of two peers gets entries first. Pure.

use fnv::FnvHashMap;
use std::time::Duration;

use crate::vocabulary::HostId;

/// One answer changes a peer's time by this part of the difference, so a single slow answer rarely
/// changes the order.
const SMOOTHING: u32 = 16;
/// A longer append tells more about its length than about the peer.
const SAMPLE_BYTES_MAX: usize = 64 << 10;

/// How long each peer of a host takes to accept a small append.
pub(super) struct Ranking {
    host: HostId,
    times: FnvHashMap<HostId, Duration>,
}

impl Ranking {
    pub(super) fn new(host: HostId) -> Self {
        Self { host, times: FnvHashMap::default() }
    }

    pub(super) fn note_append(&mut self, peer: HostId, bytes: usize, took: Duration) {
        if (1..=SAMPLE_BYTES_MAX).contains(&bytes) {
            let time = self.times.entry(peer).or_insert(took);
            *time = (*time * (SMOOTHING - 1) + took) / SMOOTHING;
        }
    }

    /// Zero if the peer has not answered yet.
    pub(super) fn time_of(&self, peer: HostId) -> Duration {
        self.times.get(&peer).copied().unwrap_or_default()
    }

    /// The peer whose id comes next after this host's, so that the load spreads; but the other
    /// peer, if the next one takes half as long again.
    pub(super) fn first_of(&self, one: HostId, other: HostId) -> HostId {
        let distance = |peer: HostId| peer.0.wrapping_sub(self.host.0);
        let (next, last) =
            if distance(one) < distance(other) { (one, other) } else { (other, one) };
        if 2 * self.time_of(next) > 3 * self.time_of(last) { last } else { next }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn among_equals_each_host_is_the_first_follower_of_one_other() {
        let first =
            |host, one, other| Ranking::new(HostId(host)).first_of(HostId(one), HostId(other)).0;
        assert_eq!([first(1, 2, 3), first(2, 1, 3), first(3, 1, 2)], [2, 3, 1]);
        assert_eq!([first(1, 3, 2), first(2, 3, 1), first(3, 2, 1)], [2, 3, 1]);
    }

    #[test]
    fn only_a_lasting_difference_of_small_appends_changes_the_order() {
        let (mut ranking, next, last) = (Ranking::new(HostId(1)), HostId(2), HostId(3));
        [next, last].into_iter().for_each(|peer| ranking.note_append(peer, 4096, MS));

        ranking.note_append(next, 4096, 5 * MS);
        ranking.note_append(next, 1 << 20, 500 * MS);
        assert_eq!(ranking.first_of(next, last), next);

        (0..SMOOTHING).for_each(|_| ranking.note_append(next, 4096, 2 * MS));
        assert_eq!(ranking.first_of(next, last), last);

        (0..SMOOTHING).for_each(|_| ranking.note_append(next, 4096, MS));
        assert_eq!(ranking.first_of(next, last), next);
    }
}
