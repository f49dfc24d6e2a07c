//! The volumes in the trash, and the steps that put them there and take them out.
//!
//! A volume that comes back keeps its history and its snapshots, so every check of their content
//! goes on as if it had never been deleted.

use super::calls::Calls;
use super::snapshots::{Snapshot, Snapshots};
use super::volumes::Volumes;
use crate::cluster::Role;
use crate::plan::{any, chance};
use crate::volume::Volume;
use crate::{coverage, kernel, trace};
use spline_admin::Error;
use spline_admin::states::WarningKind;
use std::rc::Rc;
use std::time::Duration;

/// By so much the clocks of two metadata servers may differ, with their drift during a run.
const SKEW: Duration = Duration::from_secs(12);

struct Entry {
    id: u64,
    volume: Rc<Volume>,
    snapshots: Vec<Snapshot>,
    /// Until then it must be there, by any clock.
    kept_until: Duration,
}

pub(super) struct Trash {
    calls: Rc<Calls>,
    all: Vec<Entry>,
}

impl Trash {
    pub(super) fn new(calls: &Rc<Calls>) -> Self {
        Self { calls: Rc::clone(calls), all: Vec::new() }
    }

    pub(super) async fn add_any(
        &mut self,
        volumes: &mut Volumes,
        snapshots: &mut Snapshots,
    ) -> bool {
        let Some(volume) = volumes.any_spare() else { return false };
        let (calls, name) = (&self.calls, &volume.name);
        let id =
            calls.persist(&format!("find {name}"), async || calls.mds.get(name).await).await.id;

        let snapshots = snapshots.forget(&volume).await;
        let kept_until = (kernel::now() + calls.cluster.plan.trash_time).saturating_sub(SKEW);
        volumes.delete(&volume).await;
        self.all.push(Entry { id, volume, snapshots, kept_until });
        true
    }

    /// Restores or purges one volume.
    pub(super) async fn take_any(
        &mut self,
        volumes: &mut Volumes,
        snapshots: &mut Snapshots,
    ) -> bool {
        let Some(at) = any(0..self.all.len()) else { return false };
        let (entry, calls) = (self.all.remove(at), &self.calls);
        if !volumes.has_room() && chance(0.5) {
            let purge = async || calls.mds.purge(&[entry.id]).await;
            calls.persist(&format!("purge {}", entry.volume.name), purge).await;
            coverage::add("step.PurgeTrash", 1);
            return false;
        }
        self.restore(entry, volumes, snapshots).await
    }

    /// Restores all. That also finds those that a restore of the metadata has brought back.
    pub(super) async fn restore_all(&mut self, volumes: &mut Volumes, snapshots: &mut Snapshots) {
        for entry in std::mem::take(&mut self.all) {
            self.restore(entry, volumes, snapshots).await;
        }
    }

    async fn restore(
        &self,
        entry: Entry,
        volumes: &mut Volumes,
        snapshots: &mut Snapshots,
    ) -> bool {
        let (calls, name) = (&self.calls, entry.volume.name.clone());
        let restore = async || match calls.mds.restore_from_trash(entry.id, None).await {
            Err(Error::NotFound(_)) => Ok(false),
            Ok(found) if found.name != name.as_str() => {
                // A restore of the metadata has taken it out.
                let found = found.name.parse().expect("a name");
                calls.mds.rename(&found, &name, true).await.map(|_| true)
            }
            restored => restored.map(|_| true),
        };

        if calls.persist(&format!("restore {name} from the trash"), restore).await {
            volumes.resume(entry.volume);
            snapshots.remember(entry.snapshots);
            return true;
        }
        if kernel::now() < entry.kept_until && !self.was_purged_for_space().await {
            trace::violation("trash_keeps", format!("{name} is gone before its time"));
        }
        false
    }

    /// Whether a disk has been full, and the status says that the trash has made room.
    async fn was_purged_for_space(&self) -> bool {
        let Calls { cluster, mds, .. } = &*self.calls;
        let status = self.calls.persist("look for a purge", async || mds.status().await).await;
        cluster.with_role(Role::Chunkserver).any(|node| node.has_been_full.get())
            && status.warnings.iter().any(|warning| warning.kind == WarningKind::TrashPurged)
    }
}
