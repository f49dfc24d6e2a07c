//! Names the volumes that a set of copysets concerns.

use super::phrases::NAMED_MAX;
use spline_metadata::MetaState;
use spline_metadata::record::Volume;
use spline_types::CopysetId;
use std::collections::BTreeSet;

/// The first volumes with data in these copysets, and how many more there are; `None` if there is
/// none. Reads all segments.
pub(crate) fn volumes_in(state: &MetaState, copysets: &BTreeSet<CopysetId>) -> Option<String> {
    some_volumes_in(state, copysets, |_| true)
}

/// As [`volumes_in`], for the volumes that are meant.
pub(crate) fn some_volumes_in(
    state: &MetaState,
    copysets: &BTreeSet<CopysetId>,
    is_meant: impl Fn(&Volume) -> bool,
) -> Option<String> {
    let is_hit = |volume: &&Volume| {
        is_meant(volume) && state.copysets_read_by(volume).any(|id| copysets.contains(&id))
    };
    let mut hit = state.owners().filter(is_hit);

    let named = Vec::from_iter(hit.by_ref().take(NAMED_MAX).map(label));
    match hit.count() {
        _ if named.is_empty() => None,
        0 => Some(named.join(", ")),
        more => Some(format!("{} and {more} more", named.join(", "))),
    }
}

pub(super) fn label(volume: &Volume) -> String {
    match (volume.lineage.deleted, volume.trashed) {
        (true, _) => format!("{} (its snapshots)", volume.name),
        (false, Some(_)) => format!("{} (in the trash)", volume.name),
        (false, None) => volume.name.to_string(),
    }
}
