//! What the marks and the keys of manifests say about a family: which backups count, and which
//! pins. Pure.

use crate::BackupId;
use crate::object_keys::{Key, Object, Writer, is_plain};
use spline_types::Era;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default, Debug)]
pub(crate) struct FamilyIndex {
    pub(crate) deleted: BTreeSet<BackupId>,
    pub(crate) damaged: BTreeSet<Object>,
    pub(crate) archived: BTreeSet<BackupId>,
    pub(crate) pins: BTreeMap<BackupId, Vec<String>>,
    /// A backup has one for each attempt that came to its end.
    pub(crate) manifests: BTreeMap<BackupId, BTreeSet<Object>>,
    /// A key that this build does not know.
    pub(crate) unknown: Option<String>,
}

impl FamilyIndex {
    pub(crate) fn add(&mut self, key: String) {
        match Key::parse(&key) {
            Some(Key::Deleted(id)) => self.deleted.extend([id]),
            Some(Key::Damaged(object)) => self.damaged.extend([object]),
            Some(Key::Archived(id)) => self.archived.extend([id]),
            Some(Key::Pin(id, user)) => self.pins.entry(id).or_default().push(user),
            Some(Key::Object(key @ Object::Manifest(writer, _))) => {
                self.manifests.entry(writer.id).or_default().extend([key])
            }
            _ if self.is_foreign(&key) => (),
            _ => self.unknown = Some(key),
        }
    }

    /// Whether a key is neither a newer build's, nor a manifest that somebody has renamed. A copy
    /// sorts after its original.
    fn is_foreign(&self, key: &str) -> bool {
        let id = key
            .strip_prefix("b/")
            .and_then(|name| name.get(..16)?.to_ascii_lowercase().parse().ok());
        !key.split('/').all(is_plain) && id.is_none_or(|id| !self.is_unfinished(id))
    }

    /// Whether a backup has neither a manifest nor a deletion. One that was deleted on a full store
    /// may look the same.
    pub(crate) fn is_unfinished(&self, id: BackupId) -> bool {
        self.manifest(id).is_none() && !self.deleted.contains(&id)
    }

    /// The manifest to read: that of the latest attempt. An earlier attempt may have lost its pin,
    /// and then its base, before it ended.
    pub(crate) fn manifest(&self, id: BackupId) -> Option<Object> {
        self.manifests.get(&id)?.last().copied()
    }

    /// Whether a pin's user is an attempt that needs its base no more: it has its manifest, or
    /// nobody will ever read one that it writes. So workers that die leave no pins behind that
    /// count.
    fn is_spent(&self, user: &str) -> bool {
        Writer::of_user(user).is_some_and(|writer| {
            self.manifest(writer.id).is_some_and(|manifest| manifest.writer() >= writer)
                || self.deleted.contains(&writer.id) && !self.pins.contains_key(&writer.id)
        })
    }

    pub(crate) fn spent_pins(&self) -> Vec<Key> {
        let pins =
            self.pins.iter().flat_map(|(id, users)| users.iter().map(move |user| (*id, user)));
        pins.filter(|(_, user)| self.is_spent(user))
            .map(|(id, user)| Key::Pin(id, user.clone()))
            .collect()
    }

    pub(crate) fn users(&self, id: BackupId) -> impl Iterator<Item = &String> {
        self.pins.get(&id).into_iter().flatten().filter(|user| !self.is_spent(user))
    }

    /// Whether nobody reads this backup, and nobody will.
    pub(crate) fn is_dead(&self, id: BackupId) -> bool {
        self.deleted.contains(&id) && self.users(id).next().is_none()
    }

    /// The manifest to read for each backup that counts.
    pub(crate) fn counted(&self) -> Vec<Object> {
        let alive = self.manifests.keys().filter(|id| !self.is_dead(**id));
        alive.filter_map(|id| self.manifest(*id)).collect()
    }

    /// Those of [`Self::counted`] that are not deleted. The others may lack objects without any
    /// damage: a pin that is going to be refused makes a backup count that is half swept.
    pub(crate) fn kept(&self) -> Vec<Object> {
        self.counted().into_iter().filter(|key| !self.deleted.contains(&key.writer().id)).collect()
    }

    /// The backups that one of snapshot `era` may build on, the best first. A newer one will not
    /// do: a snapshot does not know what changed after it.
    pub(crate) fn bases(&self, era: Era) -> Vec<BackupId> {
        let fits = |manifest| match manifest {
            Object::Manifest(writer, of) if of <= era => Some((of, writer.id)),
            _ => None,
        };
        let by_era: BTreeSet<_> = self.kept().into_iter().filter_map(fits).collect();
        by_era.into_iter().rev().map(|(_, id)| id).collect()
    }
}
