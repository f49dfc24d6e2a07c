//! The scenario of a full or nearly full cluster whose metadata is restored from an older backup.

use super::Space;
use super::neighbours::FullVolume;
use crate::operator::servers::Servers;
use crate::operator::volumes::Volumes;
use crate::plan::chance;
use anyhow::Context;
use spline_admin::volumes::Filter;
use spline_types::VolumeName;

/// The fill with the volume that the backup lacks.
const NEARLY_FULL_PERCENT: u64 = 90;
/// So many slots are written at the end.
const NEW_SLOTS: u64 = 8;

/// A closed volume that is newer than the backup, and so loses its name.
struct Unknown {
    id: u64,
    name: VolumeName,
}

pub(super) async fn run(space: &Space, servers: &Servers, begin_faults: impl FnOnce()) {
    let known = FullVolume::prepare(space).await;
    let mut unknown = None;
    let after_backup = async {
        let filler = space.fill_to(NEARLY_FULL_PERCENT).await;
        filler.cut().await;
        unknown = Some(Unknown { id: filler.id().await, name: filler.name.clone() });
        filler.close().await;

        if chance(0.7) {
            known.filler.take_all_space().await;
        }
        begin_faults();
    };
    let restored = Box::pin(servers.restore_metadata_after(after_backup));
    space.calls.within_limit("liveness", "restore the metadata of a full cluster", restored).await;

    let unknown = unknown.expect("it was made before the restore");
    if chance(0.5) {
        delete_found(space, &unknown).await;
        known.empty(space).await;
    } else {
        known.empty(space).await;
        delete_found(space, &unknown).await;
    }

    let filler = space.fill_to(0).await;
    filler.write_until_accepted(0..NEW_SLOTS).await;
    filler.close().await;
}

/// Deletes the volume that the restored server has found, with the snapshot that it has found.
async fn delete_found(space: &Space, unknown: &Unknown) {
    let (calls, volumes) = (&space.calls, Volumes::new(&space.calls));
    let find = async || {
        let all = calls.mds.list(&Filter::default()).await?;
        all.into_iter().find(|volume| volume.id == unknown.id).context("it is not listed")
    };

    let deletion = async {
        let found = calls.persist(&format!("find what was {}", unknown.name), find).await;
        let name: VolumeName = found.name.parse().expect("a valid name");
        calls.persist(&format!("delete {name}"), async || volumes.remove(&name).await).await;
        space.ownership().note_deleted(&unknown.name);
    };
    space.get_space_back(&unknown.name, deletion).await;
}
