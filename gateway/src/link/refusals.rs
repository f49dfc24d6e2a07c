//! The volumes whose nebd comes back again and again, and is refused. Their guests wait, although
//! no session shows it.

use spline_link::welcome::TEXT_BYTES_MAX;
use spline_types::VolumeName;
use spline_types::lock::Mutex;
use std::collections::BTreeMap;
use std::sync::MutexGuard;
use std::time::{Duration, Instant};

/// nebd tries again within a second, but an open may take many to fail. One that was not refused
/// for so long has ended.
const SILENCE_MAX: Duration = Duration::from_secs(15);
/// Most volumes that are kept. With their reasons, they fit into one report.
const VOLUMES_MAX: usize = 64;

/// The present refusals.
#[derive(Default)]
pub(crate) struct Refusals(Mutex<BTreeMap<VolumeName, RefusedVolume>>);

/// A volume that is refused.
#[derive(Clone, Debug)]
pub(crate) struct RefusedVolume {
    /// The first refusal.
    pub(crate) since: Instant,
    /// The last refusal.
    pub(crate) last: Instant,
    /// What nebd was told then.
    pub(crate) reason: String,
}

impl Refusals {
    pub(super) fn refused(&self, volume: &VolumeName, reason: &str, now: Instant) {
        let mut all = self.present(now);
        if all.len() < VOLUMES_MAX || all.contains_key(volume) {
            let since = all.get(volume).map_or(now, |known| known.since);
            let reason = reason[..reason.floor_char_boundary(TEXT_BYTES_MAX)].to_owned();
            all.insert(volume.clone(), RefusedVolume { since, reason, last: now });
        }
    }

    pub(super) fn accepted(&self, volume: &VolumeName, now: Instant) {
        self.present(now).remove(volume);
    }

    pub(crate) fn all(&self, now: Instant) -> BTreeMap<VolumeName, RefusedVolume> {
        self.present(now).clone()
    }

    fn present(&self, now: Instant) -> MutexGuard<'_, BTreeMap<VolumeName, RefusedVolume>> {
        let mut all = self.0.lock();
        all.retain(|_, volume| now < volume.last + SILENCE_MAX);
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_waits_from_its_first_refusal_until_it_is_accepted_or_its_nebd_ends() {
        let (refusals, start) = (Refusals::default(), Instant::now());
        let [db, web] = ["db", "web"].map(|name| name.parse::<VolumeName>().expect("a name"));
        let later = start + SILENCE_MAX / 2;
        refusals.refused(&db, "no key", start);
        refusals.refused(&web, "no key", start);
        refusals.refused(&db, "no leader", later);

        let left = refusals.all(start + SILENCE_MAX);
        assert_eq!((left.len(), left[&db].since, &*left[&db].reason), (1, start, "no leader"));
        refusals.accepted(&db, start + SILENCE_MAX);
        assert!(refusals.all(start + SILENCE_MAX).is_empty());
    }
}
