//! The scenario of a full pool or tenant beside another, and deletions while all is full.

use super::{Filler, Space, add_tenant, copies};
use crate::coverage;
use crate::operator::shared_files::create_clone;
use crate::ownership::Account;
use crate::plan::chance;
use spline_types::VolumeName;

/// The fill at which the snapshot is made. The volume ends well within its second chunk then.
const SNAPSHOT_PERCENT: u64 = 70;
/// So many parts are overwritten after the snapshot, and so many are discarded at each end.
const PARTS: u64 = 32;
/// By so many slots a volume may be larger than its data: the maps of a tenant count too.
const MAP_SLOTS: u64 = 8;
const OTHER_TENANT: &str = "other";

/// A volume with a snapshot, which will take all space.
pub(super) struct FullVolume {
    pub(super) filler: Filler,
    snapshot: VolumeName,
}

impl FullVolume {
    pub(super) async fn prepare(space: &Space) -> Self {
        let filler = space.fill_to(SNAPSHOT_PERCENT).await;
        let (snapshot, end) = (filler.cut().await, filler.end());
        filler.write(end.saturating_sub(PARTS)..end, 0).await;
        Self { filler, snapshot }
    }

    /// Checks `deleting_works`. Most runs discard and delete the snapshot before the volume goes.
    pub(super) async fn empty(self, space: &Space) {
        let (Self { filler, snapshot }, calls) = (self, &space.calls);
        space.calls.within_limit("deleting_works", "read a full volume", filler.check()).await;

        if chance(0.7) {
            let end = filler.end();
            let deleted = async {
                // The first chunk has not changed since the snapshot, so this needs a new map.
                filler.discard(0..PARTS).await;
                filler.discard(end - PARTS..end).await;
                let delete = async || calls.mds.delete_snapshot(snapshot.as_str()).await;
                calls.persist(&format!("delete {snapshot}"), delete).await;
            };
            space
                .calls
                .within_limit("deleting_works", "discard, and delete a snapshot", deleted)
                .await;
            space.see_shrink(&filler.name, filler.slots() + MAP_SLOTS).await;
            filler.check().await;
            coverage::add("check.discard_when_full", 1);
        }
        space.delete(filler).await;
    }
}

pub(super) async fn run(space: &Space, begin_faults: impl FnOnce()) {
    let calls = &space.calls;
    let mut prefix = "neighbour".to_owned();
    if space.plan.limits_tenant {
        add_tenant(calls, OTHER_TENANT, None).await;
        prefix = format!("{OTHER_TENANT}/{prefix}");
    }
    let full = FullVolume::prepare(space).await;
    full.filler.take_all_space().await;
    begin_faults();

    let work = async {
        let neighbour = Filler::create(calls, Account::DefaultPool, &prefix).await;
        neighbour.grow(PARTS).await;
        let clone = create_clone(calls, &neighbour.cut().await, &prefix).await;
        space.ownership().add(Account::DefaultPool, &clone, PARTS);

        let flatten = async || calls.mds.flatten(&clone).await;
        calls.persist(&format!("flatten {clone}"), flatten).await;
        copies::wait_until_flat(calls, &clone).await;
        neighbour.check_copy(&clone, "clone_is_its_model").await;
        neighbour.close().await;
    };
    space
        .calls
        .within_limit("full_is_local", "write, cut and flatten beside a full one", work)
        .await;
    coverage::add("check.full_neighbour", 1);

    full.empty(space).await;
    let filler = space.fill_to(0).await;
    filler.write_until_accepted(0..PARTS).await;
    filler.close().await;
}
