//! Shows snapshots and their clones.

use super::Snapshots;
use crate::ops::volume::no_such_volume;
use spline_metadata::MetaState;
use spline_metadata::record::snapshots::{Snapshot, SnapshotId, Stage};
use spline_metadata::refusal::Refusal;
use spline_types::{LabelSelector, TenantId, VolumeId, VolumeName};
use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};

/// Most rows that one page looks at. Commands wait meanwhile, and with the longest names it still
/// fits into a message.
const PAGE_ROWS: usize = 2000;

/// A snapshot with the information that is shown to users.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotInfo {
    /// Its id.
    pub id: SnapshotId,
    /// The name that its volume has, or had last.
    pub volume: String,
    /// The stored row.
    pub row: Snapshot,
    /// Clones that need it.
    pub children: u32,
}

impl SnapshotInfo {
    /// Completes a row.
    pub(crate) fn of(state: &MetaState, id: SnapshotId, row: &Snapshot) -> Self {
        let volume = state
            .owner(id.volume)
            .map(|volume| volume.snapshots_name().to_string())
            .unwrap_or_default();
        Self {
            id,
            volume,
            row: row.clone(),
            children: state.snapshots().children(id..=id).count() as u32,
        }
    }
}

impl Snapshots {
    /// One snapshot.
    ///
    /// # Errors
    /// `NotFound`.
    pub(crate) async fn get(&self, id: SnapshotId) -> Result<SnapshotInfo, Refusal> {
        self.context
            .meta_log
            .read(|state| Ok(SnapshotInfo::of(state, id, state.snapshots().ready(id)?)))
            .await?
    }

    /// A page of the snapshots of all volumes, of a tenant's, or of those that have or had a name;
    /// and `after` for the next page.
    ///
    /// # Errors
    /// `NotFound`.
    pub(crate) async fn list(
        &self,
        volume: Option<&VolumeName>,
        hidden: bool,
        selectors: &[LabelSelector],
        after: Option<SnapshotId>,
        tenant: Option<TenantId>,
    ) -> Result<(Vec<SnapshotInfo>, Option<SnapshotId>), Refusal> {
        let page = |state: &MetaState| {
            let rows: Vec<_> = match volume {
                None => {
                    // No snapshot has era 0.
                    let first = tenant.map(|it| SnapshotId::new(it.volume_ids().start().get(), 0));
                    let later = state
                        .snapshots()
                        .range((after.max(first).map_or(Unbounded, Excluded), Unbounded));
                    let own = later
                        .take_while(|(id, _)| tenant.is_none_or(|it| it == id.volume.tenant()));
                    own.take(PAGE_ROWS).collect()
                }
                Some(name) => {
                    let all = owners(state, name)?
                        .into_iter()
                        .flat_map(|id| state.snapshots().of_volume(id));
                    all.filter(|(id, _)| Some(*id) > after).take(PAGE_ROWS).collect()
                }
            };
            let shown = rows.iter().filter(|(id, row)| {
                (row.stage == Stage::Listed || (hidden && row.stage == Stage::Hidden))
                    && state.in_trash(id.volume).is_none_or(|(_, it)| it.keeps_snapshots)
                    && selectors.iter().all(|selector| selector.matches(&row.labels))
            });
            Ok((
                shown.map(|(id, row)| SnapshotInfo::of(state, *id, row)).collect(),
                rows.get(PAGE_ROWS - 1).map(|(id, _)| *id),
            ))
        };
        self.context.meta_log.read(page).await?
    }

    /// The names of the clones that need a snapshot, or any snapshot of a volume.
    ///
    /// # Errors
    /// `NotFound`.
    pub(crate) async fn children(
        &self,
        name: &VolumeName,
    ) -> Result<BTreeSet<VolumeName>, Refusal> {
        let names = |state: &MetaState| {
            let layers = match name.snapshot() {
                Some(_) => vec![state.snapshot_named(name).map(|(id, _)| id..=id)?],
                None => owners(state, name)?.into_iter().map(SnapshotId::all_of).collect(),
            };
            let clones = layers.into_iter().flat_map(|layers| state.snapshots().children(layers));
            Ok(clones.filter_map(|id| Some(state.owner(id)?.name.clone())).collect())
        };
        self.context.meta_log.read(names).await?
    }
}

fn owners(state: &MetaState, name: &VolumeName) -> Result<BTreeSet<VolumeId>, Refusal> {
    state.require_recovered()?;
    Some(state.owners_named(name))
        .filter(|owners| !owners.is_empty())
        .ok_or_else(|| no_such_volume(name))
}
