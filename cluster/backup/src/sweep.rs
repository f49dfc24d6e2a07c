//! Frees the space of deleted backups, and compares the names and lengths of the others' objects.
//!
//! An object goes only if its own backup is dead, and no backup that counts names it
//! (`backup_restores`).

use crate::archived_objects;
use crate::error::is_damaged;
use crate::family_folder::{FamilyFolder, Medium};
use crate::live_backups::FamilyIndex;
use crate::object_keys::{Key, Object, Writer};
use crate::referenced_objects::{Damage, Inventory, mark_damage};
use crate::store::{Item, PARALLEL, each};
use crate::{BackupId, Error, Family, Progress, Result, Store};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

/// Longer than any request lives, any worker is suspended, and any two clocks differ.
pub(crate) const GRACE: Duration = Duration::from_secs(30 * 24 * 3600);
/// A sweep lists a family so often at most. Backups that begin or end beside it make listings
/// differ too, but not each time.
const VIEWS_MAX: usize = 4;
/// Objects that are removed between two looks at the disk, or two tries to write a mark.
const BATCH: usize = 4 * PARALLEL;

/// What a sweep did.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct SweepReport {
    /// Objects and marks that it removed.
    pub removed_objects: u64,
    /// Their bytes.
    pub removed_bytes: u64,
    /// Objects that a backup needs, and that this sweep or anybody before found missing or damaged.
    pub damaged_objects: u64,
    /// Objects that a backup needs, and that are in an archive class. The next backup sends that
    /// data again.
    pub archived_objects: u64,
    /// Lists or manifests are among them. So it is not known what is needed, and nothing was
    /// removed.
    pub is_blocked: bool,
}

impl Store {
    /// Sweeps the folder of one volume. A backup that is not finished, not `running`, and has
    /// written nothing for 30 days is deleted.
    ///
    /// # Errors
    /// [`Error::Damaged`] if a manifest or list of a backup that counts can not be read. Nothing is
    /// removed then.
    pub async fn sweep(
        &self,
        family: &Family,
        running: &[BackupId],
        progress: &Progress,
    ) -> Result<SweepReport> {
        let folder = &FamilyFolder::new(self, family)?;
        let sweep = Sweep::plan(folder, running, None).await?;

        progress.add_total(sweep.swept.removed_bytes);
        for batch in sweep.batches() {
            sweep.remove(folder, batch).await?;
            progress.add_done(batch.iter().map(|item| item.length).sum());
        }
        folder.ensure_same_medium(sweep.medium).await?;
        folder.try_marks(sweep.unwritten).await?;
        Ok(sweep.swept)
    }
}

/// A sweep that has done all but its removals.
pub(crate) struct Sweep {
    manifests: Vec<Item>,
    rest: Vec<Item>,
    /// Marks for which the store had no room.
    unwritten: Vec<Key>,
    medium: Medium,
    pub(crate) swept: SweepReport,
}

impl Sweep {
    /// `unmarked` is a backup that is being deleted without a mark, with what its manifests named
    /// before they were removed.
    pub(crate) async fn plan(
        folder: &FamilyFolder,
        running: &[BackupId],
        unmarked: Option<(BackupId, &Inventory)>,
    ) -> Result<Self> {
        let medium = folder.medium().await?;
        let (mut family_index, items) = view(folder).await?;
        if let Some((id, _)) = unmarked
            && family_index.manifest(id).is_none()
        {
            family_index.deleted.insert(id);
        }
        // Before anything can fail: one of these may be what keeps a half swept backup counting.
        each(family_index.spent_pins(), |pin| folder.remove(pin)).await?;

        let needed = Inventory::take(folder, family_index.counted()).await?;
        // Somebody may have opened one of these while it was the latest. Those that came too late
        // may name what is gone.
        let all = family_index.manifests.values().flatten().copied();
        let (dead, counted): (Vec<_>, Vec<_>) =
            all.partition(|key| family_index.is_dead(key.writer().id));
        let superseded = counted.into_iter().filter(|key| !needed.names(key)).collect();
        let superseded = Inventory::take(folder, superseded).await?;

        let now = now(folder, &family_index, &items, running).await?;
        folder.ensure_same_medium(medium).await?;
        let given_up = abandoned(&family_index, &items, running, now);
        folder.try_marks(given_up.into_iter().map(Key::Deleted).collect()).await?;
        let (archived_objects, mut unwritten) =
            mark_archived(folder, &family_index, &needed, &items).await?;
        let mut damage = find_damage(folder, &needed, &items).await?;
        ensure_needs_known(folder, &family_index, &needed, &superseded, &damage).await?;
        damage.objects.extend(family_index.damaged.iter().filter(|object| needed.names(object)));
        unwritten.extend(damage.unwritten);

        // A backup that another one names was finished once. Without manifest and mark, it was
        // deleted on a full store.
        let is_orphan = |id| family_index.is_unfinished(id) && !running.contains(&id);
        let has_orphans =
            items.iter().filter_map(|item| Key::parse(&item.name)).any(|key| is_orphan(key.id()));
        let dead = Inventory::take(folder, if has_orphans { dead } else { Vec::new() }).await?;
        let is_released = |object: &Object| {
            dead.names(object) || unmarked.is_some_and(|(_, named)| named.names(object))
        };
        let is_unused = |object: &Object| {
            let id = object.writer().id;
            (family_index.is_dead(id) || is_orphan(id) && is_released(object))
                && !needed.names(object)
                && !superseded.names(object)
        };

        let is_blocked = !needed.archived.is_empty() || !superseded.archived.is_empty();
        let rubbish =
            if is_blocked { Vec::new() } else { rubbish(&family_index, items, is_unused, now) };
        let swept = SweepReport {
            removed_objects: rubbish.len() as u64,
            removed_bytes: rubbish.iter().map(|item| item.length).sum(),
            damaged_objects: damage.objects.len() as u64,
            archived_objects,
            is_blocked,
        };
        let (manifests, rest) = rubbish.into_iter().partition(|item| item.name.starts_with("b/"));
        Ok(Self { manifests, rest, unwritten, medium, swept })
    }

    /// What to remove, one batch after the other. Manifests come first, so that a pin that comes
    /// too late does not make half a backup count.
    pub(crate) fn batches(&self) -> Vec<&[Item]> {
        self.manifests.chunks(BATCH).chain(self.rest.chunks(BATCH)).collect()
    }

    /// Fails if the disk was swapped, because a copy of it may still need these objects.
    pub(crate) async fn remove(&self, folder: &FamilyFolder, batch: &[Item]) -> Result<()> {
        folder.ensure_same_medium(self.medium).await?;
        let keys = batch.iter().map(|item| folder.path(&item.name)).collect();
        each(keys, |key: String| async move { folder.store.remove(&key).await }).await.map(drop)
    }
}

/// An index of the family, and after it all items, which show the same manifests and pins. A
/// listing that seems complete may be a proxy's page.
async fn view(folder: &FamilyFolder) -> Result<(FamilyIndex, Vec<Item>)> {
    let store = &folder.store;
    for _ in 0..VIEWS_MAX {
        let mut family_index = folder.family_index().await?;
        if let Some(key) = &family_index.unknown {
            return Err(Error::Refused(format!(
                "a key is unknown, so nothing is swept; remove it, or install the build that \
                 wrote it: store={} key={:?}",
                store.name,
                folder.path(key)
            )));
        }

        let items = store.items(&folder.path("")).await?;
        let names: BTreeSet<_> =
            items.iter().map(|item| &item.name).filter(|name| !name.starts_with("d/")).collect();
        let mut listed = FamilyIndex::default();
        names.into_iter().for_each(|name| listed.add(name.clone()));
        if listed.manifests == family_index.manifests && listed.pins == family_index.pins {
            family_index.archived = listed.archived;
            return Ok((family_index, items));
        }
    }
    Err(Error::Unavailable(format!(
        "the store's listings contradict each other, so nothing is swept; check it and any proxy \
         before it: store={} folder={}",
        store.name,
        folder.path("")
    )))
}

/// Fails unless it is known what the backups need.
async fn ensure_needs_known(
    folder: &FamilyFolder,
    family_index: &FamilyIndex,
    needed: &Inventory,
    superseded: &Inventory,
    damage: &Damage,
) -> Result<()> {
    let store = &folder.store.name;
    if let Some(key) = needed.unreadable.intersection(&damage.objects).next() {
        return Err(Error::Damaged(format!(
            "a list can not be read, so nothing is swept; restore what you need of the backups \
             that `spline backup ls` shows as damaged, then delete them: store={store} key={}",
            folder.path(key)
        )));
    }

    // A list may also be missing because another sweep took it, after a backup that this one does
    // not know was built on it.
    if !needed.unreadable.is_empty()
        || !superseded.unreadable.is_empty() && has_died(folder, superseded).await?
    {
        return Err(Error::Unavailable(format!(
            "a list was missing, so nothing is swept; try again, or remove the pin that `spline \
             backup ls` shows for a deleted backup: store={store} folder={}",
            folder.path("")
        )));
    }

    // A deletion on a full store has met this pin, and is about to put the manifest back.
    let mut unfinished = family_index.pins.keys().filter(|id| family_index.is_unfinished(**id));
    match unfinished.find_map(|id| Some(Key::Pin(*id, family_index.users(*id).next()?.clone()))) {
        None => Ok(()),
        Some(pin) => Err(Error::Unavailable(format!(
            "a pinned backup has no manifest, so nothing is swept; try again, or remove the pin \
             from the store: store={store} key={:?}",
            folder.path(pin)
        ))),
    }
}

/// The time that ages are counted to. Where one decides, the store's clock must agree: to a worker,
/// all that a file server with a late clock has just written looks old.
async fn now(
    folder: &FamilyFolder,
    family_index: &FamilyIndex,
    items: &[Item],
    running: &[BackupId],
) -> Result<SystemTime> {
    let now = SystemTime::now();
    let expires =
        |item: &Item| is_partial(item) || matches!(Key::parse(&item.name), Some(Key::Deleted(_)));
    if !items.iter().any(|item| is_old(item, now) && expires(item))
        && abandoned(family_index, items, running, now).is_empty()
    {
        return Ok(now);
    }
    Ok(folder.store.clock().await?.unwrap_or(SystemTime::UNIX_EPOCH).min(now))
}

/// Marks the backups that need archived objects, and unmarks the others. Returns how many objects,
/// and the marks that are not written.
async fn mark_archived(
    folder: &FamilyFolder,
    family_index: &FamilyIndex,
    needed: &Inventory,
    items: &[Item],
) -> Result<(u64, Vec<Key>)> {
    let mut objects = archived_objects::objects(folder, items).await?;
    // What an archived list names is not known.
    objects.retain(|object| needed.names(object) || !needed.archived.is_empty());
    objects.extend(&needed.archived);

    let backups = archived_objects::backups(folder, family_index.counted(), &objects).await?;
    let marks = |ids: BTreeSet<BackupId>| ids.into_iter().map(Key::Archived).collect::<Vec<_>>();
    let unwritten = folder.try_marks(marks(&backups - &family_index.archived)).await?;
    each(marks(&family_index.archived - &backups), |key| folder.remove(key)).await?;
    Ok((objects.len() as u64, unwritten))
}

/// Whether one of these backups counts no more.
async fn has_died(folder: &FamilyFolder, backups: &Inventory) -> Result<bool> {
    let family_index = folder.family_index().await?;
    let mut ids = backups.manifests.iter().map(|key| key.writer().id);
    Ok(ids.any(|id| family_index.is_dead(id) || family_index.manifest(id).is_none()))
}

/// Reads the data that is not listed with its length, and marks what is damaged.
async fn find_damage(folder: &FamilyFolder, needed: &Inventory, items: &[Item]) -> Result<Damage> {
    let lengths: BTreeMap<_, _> = items.iter().map(|item| (&item.name, item.length)).collect();
    let suspects = needed
        .data
        .iter()
        .filter(|(key, entry)| lengths.get(&key.to_string()) != Some(&entry.length.into()));
    let suspects = suspects.map(|(key, entry)| (*key, *entry)).collect();
    let bad = each(suspects, |(key, entry)| async move {
        Ok(is_damaged(folder.data_in_turn(key, entry).await)?.then_some(key))
    })
    .await?;
    let suspects = bad.into_iter().flatten().chain(needed.unreadable.clone()).collect();
    mark_damage(folder, suspects, FamilyIndex::kept).await
}

fn is_old(item: &Item, now: SystemTime) -> bool {
    now.duration_since(item.written).is_ok_and(|age| age > GRACE)
}

/// Whether a worker is writing this file to a directory, or was killed while it did.
fn is_partial(item: &Item) -> bool {
    item.name.contains("/.") && item.name.ends_with(".part")
}

/// The backup whose work a key shows. For the pin of an attempt, that is not the pinned one.
fn author(key: &Key) -> Option<BackupId> {
    match key {
        Key::Object(_) | Key::Damaged(_) => Some(key.id()),
        Key::Pin(_, user) => Writer::of_user(user).map(|writer| writer.id),
        Key::Deleted(_) | Key::Archived(_) => None,
    }
}

/// Backups that were begun, and that nobody will finish or delete.
fn abandoned(
    family_index: &FamilyIndex,
    items: &[Item],
    running: &[BackupId],
    now: SystemTime,
) -> Vec<BackupId> {
    let mut idle = BTreeMap::new();
    for item in items {
        if let Some(id) = Key::parse(&item.name).as_ref().and_then(author) {
            *idle.entry(id).or_insert(true) &= is_old(item, now) && !item.name.starts_with("b/");
        }
    }
    idle.retain(|id, is_idle| *is_idle && family_index.is_unfinished(*id) && !running.contains(id));
    idle.into_keys().collect()
}

/// The items to remove. Files of others stay.
fn rubbish(
    family_index: &FamilyIndex,
    mut items: Vec<Item>,
    is_unused: impl Fn(&Object) -> bool,
    now: SystemTime,
) -> Vec<Item> {
    let present: BTreeSet<_> =
        items.iter().filter_map(|item| author(&Key::parse(&item.name)?)).collect();
    items.retain(|item| match Key::parse(&item.name) {
        Some(Key::Object(object) | Key::Damaged(object)) => is_unused(&object),
        Some(Key::Pin(..) | Key::Archived(_)) => false,
        // It outlives the rest, for a manifest that comes late.
        Some(Key::Deleted(id)) => {
            is_old(item, now)
                && family_index.is_dead(id)
                && family_index.manifest(id).is_none()
                && !present.contains(&id)
        }
        None => {
            let backup = item.name.split('/').nth(1).and_then(|folder| folder.parse().ok());
            is_partial(item)
                && (is_old(item, now) || backup.is_some_and(|id| family_index.is_dead(id)))
        }
    });
    items
}
