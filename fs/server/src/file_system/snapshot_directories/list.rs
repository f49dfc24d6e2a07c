//! The snapshots of a file system, as the metadata server has last listed them. It is asked only
//! when a mount looks into a `.snapshots`, and its last answer holds while it is away.

use super::SnapshotLink;
use super::numbers::Tag;
use crate::storage::VolumeIo;
use spline_files::{Name, Time};
use spline_types::Era;
use spline_types::lock::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::time::{Instant, timeout};

/// Longest wait for the metadata server, and the pause after it has not answered.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);
const FAILURE_PAUSE: Duration = Duration::from_secs(3);
/// Most tags that are remembered: those of a volume's snapshots, many times over.
const TAGS_MAX: usize = 4096;

#[derive(Clone, PartialEq, Debug)]
pub(super) struct Snapshot {
    pub(super) era: Era,
    pub(super) name: Name,
}

#[derive(Default)]
pub(super) struct List {
    /// Locked during a call, so that one runs at a time.
    known: tokio::sync::Mutex<Known>,
    changed_at: Mutex<Option<Time>>,
}

#[derive(Default)]
struct Known {
    /// The oldest first.
    snapshots: Option<Arc<[Snapshot]>>,
    /// When the last call began, or the pause after its failure ends.
    as_of: Option<Instant>,
    /// The last answer.
    names: BTreeMap<Era, String>,
    /// Also of deleted snapshots, whose inodes a mount may still have open.
    tags: BTreeMap<Tag, Era>,
}

impl List {
    /// `None` as long as the file system is not known to have had a snapshot.
    pub(super) fn changed_at(&self) -> Option<Time> {
        *self.changed_at.lock()
    }

    /// `None` if the metadata server has never answered.
    pub(super) async fn get(
        &self,
        link: &Arc<dyn SnapshotLink>,
        io: &VolumeIo,
        age_max: Duration,
    ) -> Option<Arc<[Snapshot]>> {
        let begun = Instant::now();
        let mut known = self.known.lock().await;
        if known.as_of.is_some_and(|as_of| as_of + age_max > begun) {
            return known.snapshots.clone();
        }

        let (link, asked_at) = (Arc::clone(link), Instant::now());
        let call = io.run(async move { timeout(ANSWER_LIMIT, link.list()).await });
        if let Ok(Ok(Some(names))) = call.await {
            if names != known.names {
                *self.changed_at.lock() = Some(SystemTime::now().into());
            }
            known.as_of = Some(asked_at);
            known.take(names);
        } else {
            known.as_of = Some(Instant::now() + FAILURE_PAUSE);
        }
        known.snapshots.clone()
    }
}

impl Known {
    fn take(&mut self, names: BTreeMap<Era, String>) {
        if self.snapshots.is_some() && names == self.names {
            return;
        }
        if self.tags.len() >= TAGS_MAX {
            self.tags.retain(|_, era| names.contains_key(era));
        }

        let mut snapshots = Vec::new();
        for (&era, name) in &names {
            let has_own_tag = *self.tags.entry(Tag::of(era)).or_insert(era) == era;
            match Name::new(name.clone().into()) {
                Ok(name) if has_own_tag => snapshots.push(Snapshot { era, name }),
                _ => tracing::warn!(
                    snapshot = name,
                    "`.snapshots` can not show this snapshot, `spline fs mount` can"
                ),
            }
        }
        (self.snapshots, self.names) = (Some(snapshots.into()), names);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_snapshot_gets_the_inode_numbers_of_a_deleted_one() {
        let old = Era::new(1);
        let twin = Era::new(1 + 3_793_781);
        assert_eq!(Tag::of(old), Tag::of(twin));

        let mut known = Known::default();
        for (eras, shown) in [([old, twin], 1), ([twin, twin], 0)] {
            known.take(eras.map(|era| (era, format!("s{era}"))).into());
            assert_eq!(known.snapshots.as_deref().map(<[_]>::len), Some(shown));
        }
    }
}
