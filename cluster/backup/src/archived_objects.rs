//! Objects that a lifecycle rule has moved to an archive class, where they can not be read at once,
//! and the backups that need them.

use crate::error::if_readable;
use crate::family_folder::FamilyFolder;
use crate::object_keys::{Key, Object};
use crate::store::{Item, each};
use crate::{BackupId, Error, Result};
use rand::seq::SliceRandom;
use spline_types::limits::EIGHTH_BYTES;
use std::collections::{BTreeMap, BTreeSet};

/// Objects that are read of each backup's own data in a class that may be an archive.
const SAMPLES: usize = 3;

/// The archived objects in the listing of a family.
///
/// Servers name their classes freely, and one class may have tiers. Then only a read tells, and
/// counts for the data of the same age: that of one attempt. The samples are random, because a read
/// keeps an object out of the archive.
pub(crate) async fn objects(folder: &FamilyFolder, items: &[Item]) -> Result<BTreeSet<Object>> {
    let mut archived = BTreeSet::new();
    let mut doubtful: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for item in items {
        let Some(Key::Object(object)) = Key::parse(&item.name) else { continue };
        match (item.is_archived(), object) {
            (Some(true), _) => archived.extend([object]),
            (None, Object::Data(writer, ..)) => {
                doubtful.entry((&item.class, writer)).or_default().push(object)
            }
            // Callers read the lists and manifests that they need.
            _ => {}
        }
    }

    let found = each(doubtful.into_values().collect(), |mut group| async move {
        group.shuffle(&mut rand::rng());
        for sample in group.iter().take(SAMPLES) {
            let key = folder.path(sample);
            match folder.store.in_turn(EIGHTH_BYTES as usize, folder.store.get(&key)).await {
                Err(Error::Archived(_)) => return Ok(group),
                other => drop(other?),
            }
        }
        Ok(Vec::new())
    });
    archived.extend(found.await?.into_iter().flatten());
    Ok(archived)
}

/// The backups among `manifests` that need one of the objects.
pub(crate) async fn backups(
    folder: &FamilyFolder,
    manifests: Vec<Object>,
    archived: &BTreeSet<Object>,
) -> Result<BTreeSet<BackupId>> {
    if archived.is_empty() {
        return Ok(BTreeSet::new());
    }

    let indexes: &BTreeSet<_> = &archived.iter().filter_map(|object| object.segment()).collect();
    let found = each(manifests, |key| async move {
        let id = key.writer().id;
        if archived.contains(&key) {
            return Ok(Some(id));
        }
        let Some(manifest) = if_readable(folder.manifest(key).await)? else { return Ok(None) };
        for &index in indexes {
            let Some(segment) = manifest.segments.get(&index) else { continue };
            let key = Object::List(segment.writer, index);
            if archived.contains(&key) {
                return Ok(Some(id));
            }
            let list = if_readable(folder.list(key).await)?.unwrap_or_default();
            if list.iter().any(|(eighth, entry)| {
                archived.contains(&Object::Data(entry.writer, index, *eighth))
            }) {
                return Ok(Some(id));
            }
        }
        Ok(None)
    });
    Ok(found.await?.into_iter().flatten().collect())
}
