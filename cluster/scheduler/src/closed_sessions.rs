//! Keeps the evidence that sessions hand in when they are closed. Pure.
//!
//! A stamp proves a closed volume only after a majority has reported. This evidence also proves one
//! that was closed just before its copysets lost their quorum, or afterwards.

use spline_metadata::record::Volume;
use spline_metadata::record::salvage::Stamp;
use spline_types::{CopysetId, LogPosition, VolumeId};
use std::collections::BTreeMap;

/// Most volumes and copysets that are kept, some megabytes. The oldest go first, because their
/// stamps are the most likely to suffice (`bounded`).
const ENTRIES_MAX: usize = 1 << 16;

/// How far the log of a copyset's survivor must reach.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogNeeds {
    /// To have the changes of some sessions. `None` if there were none.
    pub changes: Option<LogPosition>,
    /// To have those of earlier sessions. `None` if that is not known.
    pub older: Option<LogPosition>,
}

/// The evidence of the last sessions of a volume.
#[derive(Debug)]
pub struct ClosedEvidence {
    /// The volume's stamp before the first of them.
    pub earlier: Stamp,
    /// Its stamp after the last.
    pub closed: Stamp,
    /// They have changed no other copyset.
    pub needs: BTreeMap<CopysetId, LogNeeds>,
}

/// The soft state of one leadership.
#[derive(Debug, Default)]
pub struct ClosedSessions {
    volumes: BTreeMap<VolumeId, ClosedEvidence>,
    entries: usize,
}

impl ClosedEvidence {
    fn entries(&self) -> usize {
        1 + self.needs.len()
    }
}

impl ClosedSessions {
    /// Adds the evidence of a session to that of the sessions directly before it.
    pub fn add(&mut self, volume: VolumeId, mut new: ClosedEvidence) {
        if let Some(old) = self.remove(volume).filter(|old| old.closed == new.earlier) {
            new.earlier = old.earlier;
            for (copyset, LogNeeds { changes, older }) in old.needs {
                let needs = new.needs.entry(copyset).or_default();
                (needs.changes, needs.older) = (needs.changes.max(changes), older.or(needs.older));
            }
        }
        self.entries += new.entries();
        self.volumes.insert(volume, new);

        while self.entries > ENTRIES_MAX
            && let Some((&oldest, _)) = self.volumes.iter().min_by_key(|(_, it)| it.closed)
        {
            self.remove(oldest);
        }
    }

    /// The evidence of a volume, unless a rollback or a session without evidence has followed.
    pub fn of(&self, volume: &Volume) -> Option<&ClosedEvidence> {
        self.volumes.get(&volume.id).filter(|it| it.closed == volume.stamps.closed)
    }

    fn remove(&mut self, volume: VolumeId) -> Option<ClosedEvidence> {
        let removed = self.volumes.remove(&volume)?;
        self.entries -= removed.entries();
        Some(removed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_evidence_goes_first() {
        let (mut all, mut closed) = (ClosedSessions::default(), Stamp::default());
        for volume in [3, 1, 2].map(VolumeId::new) {
            let copysets = (0..ENTRIES_MAX as u32 / 3).map(CopysetId::new);
            let needs = copysets.map(|copyset| (copyset, LogNeeds::default())).collect();
            closed = closed.next();
            all.add(volume, ClosedEvidence { earlier: Stamp::NEVER, closed, needs });
        }
        assert_eq!(Vec::from_iter(all.volumes.keys().map(|id| id.get())), [1, 2]);
    }
}
