//! Everything that some manifests name, for sweeps and verifications.

use crate::Result;
use crate::error::if_intact;
use crate::format::Entry;
use crate::key::Object;
use crate::shelf::Shelf;
use crate::store::{PARALLEL, each};
use crate::survey::Survey;
use futures_util::{StreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(crate) struct Inventory {
    pub(crate) manifests: BTreeSet<Object>,
    pub(crate) lists: BTreeSet<Object>,
    pub(crate) data: BTreeMap<Object, Entry>,
    /// Manifests and lists that are missing or damaged. What they name is not known.
    pub(crate) unreadable: BTreeSet<Object>,
}

impl Inventory {
    /// Reads the manifests, and each of their lists once.
    pub(crate) async fn take(shelf: &Shelf, manifests: Vec<Object>) -> Result<Self> {
        let mut all = Self { manifests: manifests.iter().copied().collect(), ..Self::default() };
        let mut lists = BTreeSet::new();
        let mut reads = stream::iter(manifests)
            .map(|key| async move { (key, shelf.manifest(key).await) })
            .buffer_unordered(PARALLEL);
        while let Some((key, manifest)) = reads.next().await {
            match if_intact(manifest)? {
                Some(manifest) => lists.extend(
                    manifest
                        .segments
                        .iter()
                        .map(|(index, segment)| (*index, Object::List(segment.writer, *index))),
                ),
                None => all.unreadable.extend([key]),
            }
        }
        let mut reads = stream::iter(lists)
            .map(|(index, key)| async move { (index, key, shelf.list(key).await) })
            .buffer_unordered(PARALLEL);
        while let Some((index, key, list)) = reads.next().await {
            all.lists.insert(key);
            match if_intact(list)? {
                Some(list) => all.data.extend(
                    list.into_iter()
                        .map(|(eighth, entry)| (Object::Data(entry.writer, index, eighth), entry)),
                ),
                None => all.unreadable.extend([key]),
            }
        }
        Ok(all)
    }

    pub(crate) fn names(&self, object: &Object) -> bool {
        self.data.contains_key(object) || self.lists.contains(object) || self.manifests.contains(object)
    }
}

/// Marks those of the unreadable objects that one of `backups` still needs, and returns them. The others were deleted and swept meanwhile.
pub(crate) async fn mark_damage(
    shelf: &Shelf,
    mut objects: BTreeSet<Object>,
    backups: fn(&Survey) -> Vec<Object>,
) -> Result<BTreeSet<Object>> {
    if !objects.is_empty() {
        let survey = shelf.survey().await?;
        let needed = Inventory::take(shelf, backups(&survey)).await?;
        objects.retain(|object| needed.names(object));
        each(objects.difference(&survey.damaged).copied().collect(), |object| shelf.mark_damaged(object))
            .await?;
    }
    Ok(objects)
}
