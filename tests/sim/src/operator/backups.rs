//! Backs a snapshot up to a directory store, and restores it as a volume for a guest.

use super::calls::Calls;
use super::snapshots::Snapshots;
use super::tenants;
use super::volumes::Volumes;
use crate::kernel::SHARED_DIR;
use crate::plan::chance;
use crate::trace;
use spline_admin::backups::BackupStore;
use spline_admin::states::TaskState;
use spline_types::VolumeName;

pub(super) const STORE: &str = "store";

pub(super) async fn add_store(calls: &Calls) {
    let store = BackupStore { name: STORE.into(), url: SHARED_DIR.into(), ..Default::default() };
    calls.persist("add the store", async || calls.mds.add_store(store.clone()).await).await;
}

/// Returns the id of the backup, when that is complete.
pub(super) async fn back_up(calls: &Calls, snapshot: &VolumeName) -> String {
    let mds = &calls.mds;
    let create = async || mds.create_backup(snapshot, None, None, false).await;
    let backup = calls.persist(&format!("back up {snapshot}"), create).await;
    if let Some(task) = &backup.task {
        let has_ended = async || {
            let task = mds.task(task.id).await.map_err(|error| error.to_string())?;
            match &task.state {
                TaskState::Done => Ok(()),
                TaskState::Failed => {
                    trace::violation("availability", format!("a backup has failed: {}", task.error))
                }
                state => Err(format!("{state} {}", task.error)),
            }
        };
        calls.persist("finish the backup", has_ended).await;
    }
    backup.id
}

/// Deletes a backup, and begins a sweep. What was restored from it must not suffer.
pub(super) async fn delete(calls: &Calls, id: &str) {
    let delete = async || calls.mds.delete_backup(id, None, None).await;
    calls.persist(&format!("delete backup {id}"), delete).await;
    calls.persist("sweep the store", async || calls.mds.sweep_store(None, false).await).await;
}

pub(super) async fn back_up_and_restore(
    calls: &Calls,
    snapshots: &mut Snapshots,
    volumes: &mut Volumes,
) -> bool {
    if !volumes.has_room() {
        return false;
    }
    add_store(calls).await;
    let (snapshot, content) = snapshots.read_any(volumes).await;
    let (id, mds) = (back_up(calls, &snapshot.name).await, &calls.mds);

    let (name, is_lazy) = (tenants::name_of_copy(calls, &snapshot.name, "restored"), chance(0.5));
    let attributes = super::pools::any_attributes(calls);
    let restore = async || mds.restore_backup(&id, None, &name, is_lazy, None, &attributes).await;
    calls.persist(&format!("restore {id} as {name}"), restore).await;
    volumes.add(name, Some(content));
    true
}
