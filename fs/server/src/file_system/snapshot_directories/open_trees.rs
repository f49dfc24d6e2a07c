//! The snapshots that a server has open for `.snapshots`. Each has a thread and a cache, and closes
//! itself when it is idle. The least recently used one makes room for another.

use super::SnapshotDirectories;
use super::snapshot_thread::{Finding, Question};
use crate::file_system::{End, FileSystem};
use crate::storage::VolumeIo;
use spline_files::Errno;
use spline_types::lock::Mutex;
use spline_types::{Era, VolumeId};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::OnceCell;
use tokio::time::Instant;

const OPEN_MAX: usize = 32;
/// Most of them of one file system, or of all that a tenant has.
pub(super) const SHARE_MAX: usize = OPEN_MAX / 4;

/// The snapshots that a server has open for `.snapshots`.
#[derive(Default)]
pub struct OpenTrees(Mutex<BTreeMap<TreeId, Entry>>);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TreeId {
    volume: VolumeId,
    era: Era,
}

impl TreeId {
    fn shares_limit_with(self, other: Self) -> bool {
        let tenant = self.volume.tenant();
        self.volume == other.volume || (!tenant.is_operator() && tenant == other.volume.tenant())
    }
}

struct Entry {
    /// Each question under way has a clone.
    tree: Arc<OpenTree>,
    used_at: Instant,
}

#[derive(Default)]
struct OpenTree(OnceCell<FileSystem>);

impl Drop for OpenTree {
    fn drop(&mut self) {
        if let Some(file_system) = self.0.get() {
            file_system.stop();
        }
    }
}

impl OpenTrees {
    /// Closes each when its questions have ended.
    pub(crate) fn close(&self) {
        self.0.lock().clear();
    }

    /// `None` while all that could make room are in use.
    fn take(&self, id: TreeId, now: Instant) -> Option<Arc<OpenTree>> {
        let mut all = self.0.lock();
        if let Some(entry) = all.get_mut(&id) {
            entry.used_at = now;
            return Some(Arc::clone(&entry.tree));
        }

        let is_share_full = all.keys().filter(|it| id.shares_limit_with(**it)).count() >= SHARE_MAX;
        if is_share_full || all.len() >= OPEN_MAX {
            let unused = all.iter().filter(|(other, entry)| {
                Arc::strong_count(&entry.tree) == 1
                    && (!is_share_full || id.shares_limit_with(**other))
            });
            let oldest = *unused.min_by_key(|(_, entry)| entry.used_at)?.0;
            all.remove(&oldest);
        }

        let tree = Arc::new(OpenTree::default());
        all.insert(id, Entry { tree: Arc::clone(&tree), used_at: now });
        Some(tree)
    }
}

impl SnapshotDirectories {
    /// Asks the thread of a snapshot once. After `Again` another attempt may succeed.
    pub(super) async fn attempt(
        &self,
        io: &VolumeIo,
        era: Era,
        question: Question,
    ) -> Result<Finding, Errno> {
        let id = TreeId { volume: self.volume, era };
        let tree = self.trees.take(id, Instant::now()).ok_or(Errno::Again)?;
        let link = Arc::clone(&self.link);
        let open = async move {
            io.run(async move { link.open(era).await }).await.unwrap_or(Err(Errno::Again))
        };
        let file_system = tree.0.get_or_try_init(|| open).await?;
        if let Some(finding) = file_system.ask(question).await {
            return finding;
        }

        let end = file_system.ended().await;
        self.trees.0.lock().retain(|_, entry| !Arc::ptr_eq(&entry.tree, &tree));
        let (End::Failed(error) | End::Damaged(error)) = end else { return Err(Errno::Again) };
        tracing::warn!(volume = %self.volume, %era, error, "a snapshot can not be read");
        Err(Errno::Io)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unused_tree_makes_room_and_no_file_system_takes_all() {
        let (trees, now) = (OpenTrees::default(), Instant::now());
        let take = |volume: usize, era: usize| {
            let (volume, era) = (VolumeId::new(volume as u64), Era::new(era as u64));
            trees.take(TreeId { volume, era }, now)
        };
        let mut used = Vec::from_iter((0..SHARE_MAX).map(|era| take(1, era)));
        assert!(take(1, SHARE_MAX).is_none() && take(1, 0).is_some());

        used.extend((SHARE_MAX..OPEN_MAX).map(|volume| take(volume, 1)));
        assert!(used.iter().all(Option::is_some) && take(2, 1).is_none());

        drop(used.pop());
        assert!(take(1, SHARE_MAX).is_none() && take(2, 1).is_some());
        assert_eq!(trees.0.lock().len(), OPEN_MAX);
    }
}
