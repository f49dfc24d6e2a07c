//! Completes a catalogue with what only an older copy of the metadata has.

use crate::MetaState;
use crate::record::{Volume, Writer};
use crate::row_key::Key;
use spline_types::VolumeId;

impl MetaState {
    /// This catalogue with the audit log of `older`, and with those of its segments whose volumes
    /// and copysets still exist. A segment never moves, and no id is used twice.
    ///
    /// # Errors
    /// If the rows contradict each other.
    pub fn completed_by(&self, older: &Self) -> Result<Self, String> {
        let is_wanted = |key: &Key| match *key {
            Key::Audit(_) => true,
            Key::Segment(id, index) if self.owner(id).is_some() => older
                .segment(id, index)
                .is_some_and(|it| it.turns().iter().all(|id| self.copysets.contains_key(id))),
            _ => false,
        };
        let own = self.keys().filter_map(|key| Some((key, self.row(key)?)));
        let added = older.keys().filter(is_wanted).filter_map(|key| Some((key, older.row(key)?)));
        Self::from_rows(added.chain(own))
    }

    /// The volumes that have segments in `older`, and may have got more since.
    pub fn written_since(&self, older: &Self) -> Vec<VolumeId> {
        let was_open = |volume: &&Volume| {
            let before = older.owner(volume.id);
            before.is_some_and(|it| it.session.is_some() || it.epoch != volume.epoch)
        };
        let ids = self.volumes().filter(was_open).map(|volume| volume.id);
        ids.filter(|id| older.segment_count(*id) > 0).collect()
    }

    /// Records that the segments of these volumes may be incomplete. Their epochs are those of the
    /// catalogue, so the inventory cannot tell. Call it after the recovery has begun.
    pub fn doubt_segments(&mut self, volumes: &[VolumeId]) {
        for id in volumes {
            self.change_volume(*id, |volume| volume.writer = Some(Writer::Unheard));
        }
    }
}
