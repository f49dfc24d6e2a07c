//! Reads the marker of each store regularly. Each store has a task of its own, so one that hangs
//! holds up neither the poll nor other stores.

use super::conversions;
use crate::{Shared, spawn};
use futures_util::future::join_all;
use spline_backup::{Error, Marker, StoreSpec};
use spline_rpc::mds as pb;
use spline_types::lock::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio_util::task::AbortOnDropHandle;

/// Time between two reads.
const READ_EVERY: Duration = Duration::from_secs(2);
/// The same for a bucket that keeps its answer. Requests cost money, and nobody unmounts it.
const READ_BUCKET_EVERY: Duration = Duration::from_secs(30);
/// Longest time for a read.
const READ_LIMIT: Duration = Duration::from_secs(30);
/// How long the next poll waits for the first read of new stores. That saves their work a second.
const FIRST_READ_WAIT: Duration = Duration::from_millis(200);

/// What this worker has last found at the place of each store, by name.
#[derive(Default)]
pub(crate) struct Sightings(Mutex<BTreeMap<String, pb::StoreSighting>>);

impl Sightings {
    /// Whether the store's place is known to be unreadable here, or to hold something else.
    pub(crate) fn is_unseen(&self, store: &str) -> bool {
        self.0.lock().get(store).is_some_and(is_unseen)
    }

    /// Whether the metadata server has last named another place for a store.
    pub(crate) fn has_other_url(&self, spec: &StoreSpec) -> bool {
        let all = self.0.lock();
        let watched = all.get(&spec.name).and_then(|it| it.watched.as_ref()?.store.as_ref());
        watched.is_some_and(|store| store.url != spec.url)
    }

    /// The store of a tier. Another disk at its place would make all objects look lost.
    pub(super) fn store_of_tier(&self, name: &str) -> Result<StoreSpec, Error> {
        let Some(sighting) = self.0.lock().get(name).cloned() else {
            return Err(Error::Refused(format!(
                "the cold data lies in a store that this cluster lacks, add it under this name \
                 with `spline backup store add`: store={name}"
            )));
        };
        let is_doubtful = sighting.pending || is_unseen(&sighting);
        let spec = conversions::store_spec(sighting.watched.and_then(|watched| watched.store));
        // Nobody swaps a bucket like a disk.
        if is_doubtful && spec.endpoint.is_empty() {
            return Err(Error::Unavailable(format!(
                "the worker does not see the store with the cold data; mount its directory on a \
                 host that also sees the backups: store={name} url={}",
                spec.url
            )));
        }
        Ok(spec)
    }

    pub(super) fn count_unseen(&self) -> usize {
        self.0.lock().values().filter(|sighting| is_unseen(sighting)).count()
    }

    pub(super) fn all(&self) -> Vec<pb::StoreSighting> {
        self.0.lock().values().cloned().collect()
    }

    fn note(&self, name: &str, sighting: &pb::StoreSighting) {
        let mut all = self.0.lock();
        // A watcher that was just replaced may still end its read.
        if let Some(known) = all.get_mut(name).filter(|known| known.watched == sighting.watched) {
            known.clone_from(sighting);
        }
    }
}

/// Whether it shows the id of any of the store's disks.
fn is_recorded(sighting: &pb::StoreSighting) -> bool {
    let id = &sighting.marker;
    let has_id = |it: &pb::WatchedStore| it.marker == *id || it.former_markers.contains(id);
    !id.is_empty() && sighting.watched.as_ref().is_some_and(has_id)
}

fn is_unseen(sighting: &pb::StoreSighting) -> bool {
    let needs_id = sighting.watched.as_ref().is_some_and(|watched| !watched.marker.is_empty());
    let differs = needs_id && !is_recorded(sighting);
    !sighting.pending && (differs || !sighting.failure.is_empty())
}

/// The tasks that read the markers, by the name of the store. What is removed stops.
#[derive(Default)]
pub(super) struct Watchers(BTreeMap<String, AbortOnDropHandle<()>>);

impl Watchers {
    /// Watches these stores from now on. The metadata server limits their number.
    pub(super) async fn follow(&mut self, shared: &Arc<Shared>, stores: Vec<pb::WatchedStore>) {
        let first_reads = self.replace(shared, stores);
        if !first_reads.is_empty() {
            // A store that takes longer is reported as pending.
            let _ = tokio::time::timeout(FIRST_READ_WAIT, join_all(first_reads)).await;
        }
    }

    /// Returns a receiver for each new watcher, which ends with its first read.
    fn replace(
        &mut self,
        shared: &Arc<Shared>,
        stores: Vec<pb::WatchedStore>,
    ) -> Vec<oneshot::Receiver<()>> {
        let mut sightings = shared.sightings.0.lock();
        sightings.retain(|_, known| known.watched.as_ref().is_some_and(|it| stores.contains(it)));
        self.0.retain(|name, _| sightings.contains_key(name));

        let mut first_reads = Vec::new();
        for watched in stores {
            let name = watched.store.as_ref().map(|store| store.name.clone()).unwrap_or_default();
            if sightings.contains_key(&name) {
                continue;
            }
            let (first_read, receiver) = oneshot::channel();
            sightings.insert(name.clone(), pending(watched.clone()));
            self.0.insert(name, spawn(watch(Arc::clone(shared), watched, first_read)));
            first_reads.push(receiver);
        }
        first_reads
    }
}

fn pending(watched: pb::WatchedStore) -> pb::StoreSighting {
    pb::StoreSighting { watched: Some(watched), pending: true, ..Default::default() }
}

async fn watch(shared: Arc<Shared>, watched: pb::WatchedStore, first_read: oneshot::Sender<()>) {
    let spec = conversions::store_spec(watched.store.clone());
    let (recorded, is_bucket) = (watched.marker.clone(), !spec.endpoint.is_empty());
    let has_several_disks = !is_bucket && !watched.former_markers.is_empty();
    let (mut sighting, mut first_read) = (pending(watched), Some(first_read));
    loop {
        let found = tokio::time::timeout(READ_LIMIT, read(&shared, &spec, &recorded)).await;
        let before = sighting.clone();
        update(&mut sighting, found.ok(), is_bucket);
        sighting.has_matched |= is_recorded(&sighting);
        if has_several_disks
            && is_recorded(&sighting)
            && let Ok(Ok(is_new)) = tokio::time::timeout(READ_LIMIT, is_new(&shared, &spec)).await
        {
            sighting.is_new = is_new;
        }

        shared.sightings.note(&spec.name, &sighting);
        drop(first_read.take());
        log_change(&spec.name, &before, &sighting);

        let is_steady = is_bucket && sighting == before && !is_unseen(&sighting);
        tokio::time::sleep(if is_steady { READ_BUCKET_EVERY } else { READ_EVERY }).await;
    }
}

/// A store without a recorded id gets a marker here, so that the status can compare the workers.
async fn read(shared: &Shared, spec: &StoreSpec, recorded: &str) -> Result<Option<String>, Error> {
    let store = shared.stores.open(spec)?;
    match store.marker().await? {
        Marker::Missing if recorded.is_empty() && !spec.read_only => {
            Ok(store.ensure_marker().await.unwrap_or_default())
        }
        found => Ok(presumed_id(found, recorded, !spec.endpoint.is_empty())),
    }
}

/// A marker that a bucket has archived or damaged does not show another place, and nobody swaps a
/// bucket like a disk.
fn presumed_id(found: Marker, recorded: &str, is_bucket: bool) -> Option<String> {
    match found {
        Marker::Unreadable if is_bucket => Some(recorded.to_owned()),
        found => found.id(),
    }
}

async fn is_new(shared: &Shared, spec: &StoreSpec) -> Result<bool, Error> {
    let store = shared.stores.open(spec)?;
    store.is_new().await
}

/// `found` is `None` if the read has hung. That, or a bucket's outage, does not show another place:
/// the last result stays, and tasks tell of the outage.
fn update(
    sighting: &mut pb::StoreSighting,
    found: Option<Result<Option<String>, Error>>,
    is_bucket: bool,
) {
    let is_outage = match &found {
        Some(Ok(_)) => false,
        Some(Err(error)) => is_bucket && error.is_transient(),
        None => true,
    };
    if is_outage && !sighting.pending {
        return;
    }

    sighting.pending = false;
    (sighting.marker, sighting.failure) = match found {
        Some(Ok(marker)) => (marker.unwrap_or_default(), String::new()),
        Some(Err(error)) => (String::new(), error.to_string()),
        None => (String::new(), format!("it hangs, check it: limit={}s", READ_LIMIT.as_secs())),
    };
}

fn log_change(store: &str, before: &pb::StoreSighting, after: &pb::StoreSighting) {
    match (is_unseen(before), is_unseen(after)) {
        (false, true) => tracing::warn!(
            store,
            marker = %after.marker,
            error = %after.failure,
            "this worker does not see a backup store"
        ),
        (true, false) => tracing::info!(store, "this worker sees a backup store again"),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_directory_or_none_is_unseen_but_an_outage_changes_nothing() {
        let former_markers = vec!["former".to_owned()];
        let watched = pb::WatchedStore { store: None, marker: "a".into(), former_markers };
        let mut sighting = pending(watched);
        assert!(!is_unseen(&sighting));
        let marker = |id: &str| Some(Ok(Some(id.to_owned())));
        let away = || Some(Err(Error::Unavailable("away".into())));
        let mut is_unseen_after = |found, is_bucket| {
            update(&mut sighting, found, is_bucket);
            is_unseen(&sighting)
        };

        assert!(is_unseen_after(None, false), "it has never answered");
        assert!(!is_unseen_after(marker("a"), false) && !is_unseen_after(marker("former"), false));
        assert!(!is_unseen_after(None, false) && !is_unseen_after(away(), true));
        assert!(is_unseen_after(away(), false));
        assert!(is_unseen_after(marker("b"), false) && is_unseen_after(Some(Ok(None)), false));
    }

    #[test]
    fn an_unreadable_marker_does_not_block_a_bucket() {
        assert_eq!(presumed_id(Marker::Unreadable, "a", true).as_deref(), Some("a"));
        assert_eq!(presumed_id(Marker::Unreadable, "a", false), None);
        assert_eq!(presumed_id(Marker::Missing, "a", true), None);
    }
}
