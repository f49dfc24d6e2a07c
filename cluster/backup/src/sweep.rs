//! Frees the space of deleted backups, and compares the names and lengths of the others' objects.
//!
//! An object goes only if its own backup is dead, and no backup that counts names it (`backup_restores`).

use crate::error::if_intact;
use crate::inventory::{Inventory, mark_damage};
use crate::key::{Key, Object, Writer};
use crate::shelf::Shelf;
use crate::store::{Item, each};
use crate::survey::Survey;
use crate::{BackupId, Error, Family, Progress, Result, Store};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

/// Longer than any request lives, any worker is suspended, and any two clocks differ.
pub(crate) const GRACE: Duration = Duration::from_secs(30 * 24 * 3600);

/// What a sweep did.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Swept {
    /// Objects and marks that it removed.
    pub removed_objects: u64,
    /// Their bytes.
    pub removed_bytes: u64,
    /// Objects that a backup needs, and that this sweep or anybody before found missing or damaged.
    pub damaged_objects: u64,
}

impl Store {
    /// Sweeps the folder of one volume. A backup that is not finished, not `running`, and has written nothing for 30 days is deleted.
    ///
    /// # Errors
    /// [`Error::Damaged`] if a manifest or list of a backup that counts can not be read. Nothing is removed then.
    pub async fn sweep(&self, family: &Family, running: &[BackupId], progress: &Progress) -> Result<Swept> {
        let shelf = &Shelf::new(self, family)?;
        let survey = shelf.survey().await?;
        if let Some(key) = &survey.unknown {
            return Err(Error::Refused(format!(
                "a key is unknown, so nothing is swept; remove it, or install the build that wrote it: store={} key={:?}",
                self.name,
                shelf.path(key)
            )));
        }
        // Before anything can fail: one of these may be what keeps a half swept backup counting.
        each(survey.spent_pins(), |pin| shelf.remove(pin)).await?;
        let needed = Inventory::take(shelf, survey.counted()).await?;
        // Somebody may have opened one of these while it was the latest. Those that came too late may name what is gone.
        let counted = survey.manifests.values().flatten().filter(|key| !survey.is_dead(key.writer().id));
        let superseded = counted.filter(|key| !needed.names(key)).copied().collect();
        let superseded = Inventory::take(shelf, superseded).await?;
        let items = self.items(&shelf.path("")).await?;
        let now = SystemTime::now();
        each(abandoned(&survey, &items, running, now), |id| shelf.mark(Key::Deleted(id))).await?;
        let mut damaged = find_damage(shelf, &needed, &items).await?;
        if let Some(key) = needed.unreadable.intersection(&damaged).next() {
            return Err(Error::Damaged(format!(
                "a list can not be read, so nothing is swept; delete the backups that `spline backup ls` shows as damaged: store={} key={}",
                self.name,
                shelf.path(key)
            )));
        }
        // A list may also be missing because another sweep took it, after a backup that this one does not know was built on it.
        if !needed.unreadable.is_empty()
            || !superseded.unreadable.is_empty() && has_died(shelf, &superseded).await?
        {
            return Err(Error::Unavailable(format!(
                "a deleted backup lacks a list, so nothing is swept; try again, or remove the pin that `spline backup ls` shows for it: store={} folder={}",
                self.name,
                shelf.path("")
            )));
        }
        damaged.extend(survey.damaged.iter().filter(|object| needed.names(object)));

        let rubbish = rubbish(&survey, items, |object| needed.names(object) || superseded.names(object), now);
        let removed_bytes = rubbish.iter().map(|item| item.length).sum();
        let swept = Swept {
            removed_objects: rubbish.len() as u64,
            removed_bytes,
            damaged_objects: damaged.len() as u64,
        };
        progress.add_total(removed_bytes);
        // Manifests first, so that a pin that comes too late does not make half a backup count.
        let (manifests, rest) = rubbish.into_iter().partition(|item| item.name.starts_with("b/"));
        for items in [manifests, rest] {
            each(items, |item: Item| async move {
                self.remove(&shelf.path(&item.name)).await.map(|()| progress.add_done(item.length))
            })
            .await?;
        }
        Ok(swept)
    }
}

/// Whether one of these backups counts no more.
async fn has_died(shelf: &Shelf, backups: &Inventory) -> Result<bool> {
    let survey = shelf.survey().await?;
    Ok(backups
        .manifests
        .iter()
        .map(|key| key.writer().id)
        .any(|id| survey.is_dead(id) || survey.manifest(id).is_none()))
}

/// Reads the data that is not listed with its length, and marks what is damaged.
async fn find_damage(shelf: &Shelf, needed: &Inventory, items: &[Item]) -> Result<BTreeSet<Object>> {
    let lengths: BTreeMap<_, _> = items.iter().map(|item| (&item.name, item.length)).collect();
    let suspects =
        needed.data.iter().filter(|(key, entry)| lengths.get(&key.to_string()) != Some(&entry.length.into()));
    let suspects = suspects.map(|(key, entry)| (*key, *entry)).collect();
    let bad = each(suspects, |(key, entry)| async move {
        Ok(if_intact(shelf.data(key, entry).await)?.is_none().then_some(key))
    })
    .await?;
    mark_damage(shelf, bad.into_iter().flatten().chain(needed.unreadable.clone()).collect(), Survey::kept)
        .await
}

fn is_old(item: &Item, now: SystemTime) -> bool {
    now.duration_since(item.written).is_ok_and(|age| age > GRACE)
}

/// The backup whose work a key shows. For the pin of an attempt, that is not the pinned one.
fn author(key: &Key) -> Option<BackupId> {
    match key {
        Key::Object(_) | Key::Damaged(_) => Some(key.id()),
        Key::Pin(_, user) => Writer::of_user(user).map(|writer| writer.id),
        Key::Deleted(_) => None,
    }
}

/// Backups that were begun, and that nobody will finish or delete.
fn abandoned(survey: &Survey, items: &[Item], running: &[BackupId], now: SystemTime) -> Vec<BackupId> {
    let mut idle = BTreeMap::new();
    for item in items {
        if let Some(id) = Key::parse(&item.name).as_ref().and_then(author) {
            *idle.entry(id).or_insert(true) &= is_old(item, now) && !item.name.starts_with("b/");
        }
    }
    idle.retain(|id, is_idle| {
        *is_idle && survey.manifest(*id).is_none() && !survey.deleted.contains(id) && !running.contains(id)
    });
    idle.into_keys().collect()
}

/// The items to remove. Files of others stay.
fn rubbish(
    survey: &Survey,
    mut items: Vec<Item>,
    is_named: impl Fn(&Object) -> bool,
    now: SystemTime,
) -> Vec<Item> {
    let present: BTreeSet<_> = items.iter().filter_map(|item| author(&Key::parse(&item.name)?)).collect();
    items.retain(|item| match Key::parse(&item.name) {
        Some(Key::Object(object) | Key::Damaged(object)) => {
            survey.is_dead(object.writer().id) && !is_named(&object)
        }
        Some(Key::Pin(..)) => false,
        // It outlives the rest, for a manifest that comes late.
        Some(Key::Deleted(id)) => {
            is_old(item, now) && survey.is_dead(id) && survey.manifest(id).is_none() && !present.contains(&id)
        }
        // What a killed worker was writing to a directory.
        None => item.name.contains("/.") && item.name.ends_with(".part") && is_old(item, now),
    });
    items
}
