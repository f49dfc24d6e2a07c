//! The grants that a leader has given: for how long sessions may still read from followers. Pure.
//!
//! Called by the copyset. `no_stale_read`: a command that ends a session is logged only after all
//! grants of that session have run out. Nothing here is replicated, so a new leader counts its
//! election as a grant.

use fnv::FnvHashMap;
use spline_process::clock::Moment;
use spline_types::{Epoch, VolumeId};
use spline_wire::chunk_messages::GRANT;
use std::time::Duration;

/// How long a leader waits for a grant. It is a tenth longer, because clocks run at different
/// speeds.
pub(super) const GRANT_WAIT: Duration = GRANT.saturating_add(Duration::from_millis(25));
/// How long a volume gets no grants after a read of an export that waits for it. Such an export
/// reads twice in this time, so its takeover need not wait.
const TAKEOVER_NOTICE: Duration = Duration::from_secs(10);
/// Up to so many volumes, none is forgotten.
const KEPT_MIN: usize = 64;

/// The grants of one copyset.
#[derive(Debug, Default)]
pub(super) struct Grants {
    volumes: FnvHashMap<VolumeId, VolumeGrants>,
    /// The number of volumes that the last [`Grants::trim`] has left.
    kept: usize,
}

#[derive(Debug, Default)]
struct VolumeGrants {
    last: Option<Moment>,
    /// Older sessions get none: a command that ends them may be on its way.
    lowest: Epoch,
    paused_until: Option<Moment>,
}

impl Grants {
    /// Gives a session a grant, if it may have one.
    pub(super) fn give(&mut self, volume: VolumeId, epoch: Epoch, now: Moment) -> bool {
        let grants = self.volumes.entry(volume).or_default();
        let may = epoch >= grants.lowest && grants.paused_until <= Some(now);
        if may {
            grants.last = grants.last.max(Some(now));
        }
        may
    }

    /// Notes that another gateway waits for the volume.
    pub(super) fn expect_takeover(&mut self, volume: VolumeId, now: Moment) {
        self.volumes.entry(volume).or_default().paused_until = Some(now + TAKEOVER_NOTICE);
    }

    /// Gives the sessions before `epoch` no more grants. Returns when the last one was given.
    pub(super) fn stop_before(&mut self, volume: VolumeId, epoch: Epoch) -> Option<Moment> {
        let grants = self.volumes.entry(volume).or_default();
        grants.lowest = grants.lowest.max(epoch);
        grants.last
    }

    /// Forgets volumes of which nothing counts any more, if there are many (`bounded`).
    /// `is_fenced` says whether the log refuses a volume's sessions before an epoch.
    pub(super) fn trim(&mut self, now: Moment, is_fenced: impl Fn(VolumeId, Epoch) -> bool) {
        if self.volumes.len() < 2 * self.kept.max(KEPT_MIN) {
            return;
        }

        self.volumes.retain(|volume, grants| {
            grants.last.map(|last| last + GRANT_WAIT).max(grants.paused_until) > Some(now)
                || !is_fenced(*volume, grants.lowest)
        });
        self.kept = self.volumes.len();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOLUME: VolumeId = VolumeId::new(1);

    #[test]
    fn a_session_gets_no_grant_once_a_successor_is_near() {
        let (mut grants, now) = (Grants::default(), Moment::now());
        assert!(grants.give(VOLUME, Epoch::new(1), now));
        assert_eq!(grants.stop_before(VOLUME, Epoch::new(2)), Some(now));
        assert!(!grants.give(VOLUME, Epoch::new(1), now + GRANT));
        assert_eq!(grants.stop_before(VOLUME, Epoch::new(2)), Some(now));
        assert!(grants.give(VOLUME, Epoch::new(2), now));

        grants.expect_takeover(VOLUME, now);
        assert!(!grants.give(VOLUME, Epoch::new(2), now + GRANT));
        assert!(grants.give(VOLUME, Epoch::new(2), now + TAKEOVER_NOTICE));
    }

    #[test]
    fn only_what_no_longer_counts_is_forgotten() {
        let (mut grants, now) = (Grants::default(), Moment::now());
        let (one, later) = (Epoch::new(1), now + GRANT_WAIT);
        assert!((0..1000).all(|id| grants.give(VolumeId::new(id), one, now)));
        grants.stop_before(VOLUME, Epoch::new(2));
        grants.give(VolumeId::new(2), one, later);
        grants.expect_takeover(VolumeId::new(3), now);

        grants.trim(later, |_, epoch| epoch <= one);
        assert_eq!(grants.volumes.len(), 3);
    }
}
