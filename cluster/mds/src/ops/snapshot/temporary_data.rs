//! Tells whether a disk holds data of snapshots that Spline is about to give up by itself. If the
//! disk is full, guests then wait instead of getting an error (`background_never_fills`).
//!
//! Called for each heartbeat of a disk with little room. Pure. Must never know: the topology.

use spline_metadata::MetaState;
use spline_metadata::record::snapshots::{SnapshotId, Stage};
use spline_types::CopysetId;
use std::collections::BTreeSet;

/// Whether one of these copysets holds such data.
pub(crate) fn has_temporary_data(state: &MetaState, copysets: &BTreeSet<CopysetId>) -> bool {
    let snapshots = state.snapshots();
    let is_there = |id: SnapshotId| {
        let mut used = state.segments(id.volume).flat_map(|(_, segment)| segment.turns());
        used.any(|copyset| copysets.contains(copyset))
    };
    copysets.iter().any(|copyset| snapshots.orders_for(*copyset).next().is_some())
        || snapshots.loose().any(|id| is_temporary(state, id) && is_there(id))
}

/// The snapshot of a backup counts while that still runs: a chunkserver would hear of its end only
/// with the next heartbeat, and a backup that is in the way gives its snapshot up.
fn is_temporary(state: &MetaState, id: SnapshotId) -> bool {
    let Some(row) = state.snapshots().get(id).filter(|row| row.stage == Stage::Hidden) else {
        return false;
    };
    let backups = || state.task_table().backups().filter(|(_, it)| it.snapshot() == id).count();
    match state.needs(id).count() {
        // A deleted snapshot that is still there has an export, which may last.
        0 => row.name.is_none(),
        // The backup of a deleted volume never gives up.
        needs => state.volume(id.volume).is_some() && needs == backups(),
    }
}
