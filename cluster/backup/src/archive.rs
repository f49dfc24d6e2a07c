//! Objects that a lifecycle rule has moved to an archive class, where they can not be read at once, and the backups that need them.

use crate::error::if_readable;
use crate::key::{Key, Object};
use crate::shelf::Shelf;
use crate::store::{Item, each};
use crate::{BackupId, Error, Result};
use std::collections::{BTreeMap, BTreeSet};

/// The archived objects in the listing of a family. Servers name their classes freely, so the oldest object of an unknown class is read.
pub(crate) async fn objects(shelf: &Shelf, items: &[Item]) -> Result<BTreeSet<Object>> {
    let mut classes: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for item in items {
        if let Some(class) = &item.class
            && let Some(Key::Object(object)) = Key::parse(&item.name)
        {
            classes.entry(class).or_default().push((item, object));
        }
    }

    let mut archived = BTreeSet::new();
    for members in classes.into_values() {
        let Some(&(oldest, key)) = members.iter().min_by_key(|(item, _)| item.written) else { continue };
        let is_archive = oldest.is_archived()
            || match shelf.store.get(&shelf.path(key)).await {
                Err(Error::Archived(_)) => true,
                other => other.map(|_| false)?,
            };
        if is_archive {
            archived.extend(members.into_iter().map(|(_, object)| object));
        }
    }
    Ok(archived)
}

/// The backups among `manifests` that need one of the objects.
pub(crate) async fn backups(
    shelf: &Shelf,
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
        let Some(manifest) = if_readable(shelf.manifest(key).await)? else { return Ok(None) };
        for &index in indexes {
            let Some(segment) = manifest.segments.get(&index) else { continue };
            let key = Object::List(segment.writer, index);
            if archived.contains(&key) {
                return Ok(Some(id));
            }
            let list = if_readable(shelf.list(key).await)?.unwrap_or_default();
            if list
                .iter()
                .any(|(eighth, entry)| archived.contains(&Object::Data(entry.writer, index, *eighth)))
            {
                return Ok(Some(id));
            }
        }
        Ok(None)
    });
    Ok(found.await?.into_iter().flatten().collect())
}
