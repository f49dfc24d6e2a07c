//! What the leader remembers about the space of tasks. Callers pass the time.

use spline_metadata::record::tasks::RowId;
use spline_metadata::task_table::TaskTable;
use spline_types::{Epoch, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

/// It has at most one entry of each kind for an open task or a pin.
#[derive(Default)]
pub(crate) struct TaskSpace {
    /// Flattens that begin whatever their need is.
    forced: BTreeSet<RowId>,
    /// When the last attempt of a task has ended for lack of space.
    paused: BTreeMap<RowId, Instant>,
    /// The most data that the backups of this leadership's restores have, by their ids as layers.
    backups: BTreeMap<VolumeId, u64>,
    /// For a backup, the last epoch in which its volume was seen without a rollback since the cut.
    without_rollback: BTreeMap<RowId, Epoch>,
    /// The tasks that waited for space at the last look, each with the reason.
    waits: BTreeMap<RowId, String>,
}

impl TaskSpace {
    pub(in crate::ops) fn force(&mut self, task: RowId) {
        self.forced.insert(task);
        self.paused.remove(&task);
        self.waits.remove(&task);
    }

    pub(in crate::ops) fn is_forced(&self, task: RowId) -> bool {
        self.forced.contains(&task)
    }

    pub(in crate::ops) fn pause(&mut self, task: RowId, now: Instant) {
        self.paused.insert(task, now);
    }

    pub(in crate::ops) fn paused_at(&self, task: RowId) -> Option<Instant> {
        self.paused.get(&task).copied()
    }

    pub(in crate::ops) fn note_backup(&mut self, layer: VolumeId, bytes: u64) {
        self.backups.insert(layer, bytes);
    }

    pub(in crate::ops) fn bytes_of_backup(&self, layer: VolumeId) -> Option<u64> {
        self.backups.get(&layer).copied()
    }

    pub(in crate::ops) fn note_no_rollback(&mut self, task: RowId, epoch: Epoch) {
        self.without_rollback.insert(task, epoch);
    }

    pub(in crate::ops) fn has_no_rollback(&self, task: RowId, epoch: Epoch) -> bool {
        self.without_rollback.get(&task) == Some(&epoch)
    }

    /// Replaces the waits, and forgets what the table no longer has.
    pub(in crate::ops) fn set_waits(&mut self, waits: BTreeMap<RowId, String>, table: &TaskTable) {
        self.waits = waits;
        self.forced.retain(|task| table.open.contains_key(task));
        self.paused.retain(|task, _| table.open.contains_key(task));
        self.without_rollback.retain(|task, _| table.open.contains_key(task));

        let layers: BTreeSet<_> = table.pins.values().map(|pin| pin.layer).collect();
        self.backups.retain(|layer, _| layers.contains(layer));
    }

    /// Why a task that has no worker waits for space, if it does.
    pub(in crate::ops) fn wait_of(&self, task: RowId) -> Option<&str> {
        self.waits.get(&task).map(String::as_str)
    }
}
