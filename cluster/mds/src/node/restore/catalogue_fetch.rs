//! Waits at the metadata server's address for chunkservers to call, and takes the newest catalogue.
//!
//! Revisions are compared by their history first. So no catalogue from before an earlier restore
//! wins over one from after it, however far its log had come.
//!
//! Called by [`super::restore`], and by `service::restore_server` for each call. Must never know:
//! generated types.

use crate::ops::recovery::metadata_copies::holders;
use crate::storage::catalogue::{self, MetadataCopy};
use crate::storage::meta_log::Revision;
use anyhow::{bail, ensure};
use spline_metadata::MetaState;
use spline_metadata::command::Command;
use spline_metadata::record::is_majority;
use spline_trust::Authority;
use spline_types::ChunkserverId;
use spline_types::lock::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::TcpListener;

/// Longest wait for chunkservers. Each calls every second, but may first try the addresses of four
/// dead servers.
const LIMIT: Duration = Duration::from_secs(20);
/// How often the wait checks whether all have called.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// What a restore knows before any chunkserver calls.
#[derive(Default)]
pub(super) struct Search {
    /// The copy that the operator has named. Only newer catalogues of its cluster count.
    pub(super) source: Option<MetadataCopy>,
    /// They open seals.
    pub(super) authorities: Vec<Arc<Authority>>,
    /// Every newer catalogue must have a seal that these open.
    pub(super) requires_seal: bool,
    /// The restore goes on even if the newest catalogue may be out of reach.
    pub(super) ignores_silent: bool,
}

/// The result of a search.
pub(super) struct SearchResult {
    pub(super) newest: MetadataCopy,
    /// The named source, if a catalogue is newer.
    pub(super) older: Option<MetaState>,
    /// It was compared with the catalogues of most holders, so `newest` is about as new as the
    /// loss.
    pub(super) is_recent: bool,
}

/// What has been collected. Clones share it.
#[derive(Clone)]
pub(crate) struct Gathering(Arc<Mutex<Gathered>>);

#[derive(Default)]
struct Gathered {
    search: Search,
    clusters: BTreeSet<String>,
    /// Chunkservers that have nothing newer.
    heard: BTreeSet<ChunkserverId>,
    /// Chunkservers whose catalogues cannot be used. They count as silent.
    unusable: BTreeSet<ChunkserverId>,
    /// Chunkservers in their address books.
    named: BTreeSet<ChunkserverId>,
    /// The highest with which a usable catalogue was offered. Its rows may be a little newer.
    offered: Revision,
    /// The newest catalogue, if it is newer than the source.
    catalogue: Option<MetadataCopy>,
}

impl Gathered {
    fn newest(&self) -> Option<&MetadataCopy> {
        self.catalogue.as_ref().or(self.search.source.as_ref())
    }

    fn take(&mut self, cluster: &str, offered: Revision, data: &[u8]) -> anyhow::Result<()> {
        let copy = catalogue::read(data, &self.search.authorities)?;
        let owner = copy.state.cluster();
        ensure!(owner == cluster, "it belongs to another cluster: cluster={owner}");
        // A revision that its rows do not bear out must not keep other catalogues away.
        let offered = offered.min(copy.revision);
        if self.newest().is_none_or(|newest| copy.revision > newest.revision) {
            ensure!(
                copy.is_authentic || !self.search.requires_seal,
                "the authority's key does not open it; if the authority was replaced, pass the new \
                 key with --key; to trust it without a key, use --from-chunkservers"
            );
            self.catalogue = Some(copy);
        }
        self.offered = self.offered.max(offered);
        Ok(())
    }

    /// Whether most of the chunkservers that usually keep the catalogue have answered. Fewer may
    /// all have been down when it was last sent.
    fn has_majority(&self) -> bool {
        let mut usual = self.newest().map(|it| holders(&it.state, |_| true)).unwrap_or_default();
        if usual.is_empty() {
            usual.extend(self.named.union(&self.heard));
        }
        is_majority(usual.iter().filter(|id| self.heard.contains(id)).count(), usual.len())
    }

    fn silent(&self) -> Vec<u32> {
        let rows = self.newest().into_iter().flat_map(|it| it.state.chunkservers());
        let mut all = BTreeSet::from_iter(rows.filter(|it| !it.gone).map(|it| it.id));
        all.extend(self.named.union(&self.unusable));
        all.difference(&self.heard).map(|id| id.get()).collect()
    }

    /// What to go on with if there is neither a source nor a catalogue.
    fn empty_copy(&self) -> anyhow::Result<MetadataCopy> {
        let Some(cluster) = self.clusters.first().cloned() else {
            bail!(
                "no chunkserver has called; they must run this build, and have this server's \
                 address in mds: waited={LIMIT:?}"
            );
        };
        let mut state = MetaState::default();
        state.apply(&Command::Found { cluster })?;
        state.take_changed();
        Ok(MetadataCopy::unsealed(state, None))
    }
}

impl Gathering {
    fn new(search: Search) -> Self {
        Self(Arc::new(Mutex::new(Gathered { search, ..Gathered::default() })))
    }

    /// Takes the call of a chunkserver that keeps the catalogue of `revision`. Returns whether it
    /// should call again with the `data`.
    pub(crate) fn offer(
        &self,
        cluster: &str,
        from: ChunkserverId,
        book: &[ChunkserverId],
        revision: Revision,
        data: &[u8],
    ) -> bool {
        let mut all = self.0.lock();
        let is_new_cluster = all.clusters.insert(cluster.to_owned());
        if all.search.source.as_ref().is_some_and(|source| source.state.cluster() != cluster) {
            if is_new_cluster {
                tracing::warn!(cluster, "chunkservers of another cluster call, and are ignored");
            }
            return false;
        }

        all.named.extend(book);
        if all.heard.contains(&from) || all.unusable.contains(&from) {
            return false;
        }
        if revision > all.offered {
            if data.is_empty() {
                return true;
            }
            if let Err(error) = all.take(cluster, revision, data) {
                tracing::warn!(chunkserver = %from, %error, "its catalogue is left out");
                all.unusable.insert(from);
                return false;
            }
        }
        all.heard.insert(from);
        false
    }

    fn is_complete(&self) -> bool {
        let all = self.0.lock();
        !all.named.is_empty()
            && all.named.iter().all(|id| all.heard.contains(id) || all.unusable.contains(id))
            && all.has_majority()
    }

    fn finish(&self) -> anyhow::Result<SearchResult> {
        let all = std::mem::take(&mut *self.0.lock());
        ensure!(
            all.search.source.is_some() || all.clusters.len() < 2,
            "chunkservers of several clusters call this address, stop the wrong ones: \
             clusters={:?}",
            all.clusters
        );
        let empty = all.newest().is_none().then(|| all.empty_copy()).transpose()?;

        let silent = all.silent();
        ensure!(
            silent.is_empty() || all.has_majority() || all.search.ignores_silent,
            "too few chunkservers have sent their catalogue, so the newest metadata may be \
             missing. Start them, with this server's address in mds, and repeat the restore. If \
             they are lost for good, add --ignore-silent: silent={silent:?} waited={LIMIT:?}"
        );
        if !silent.is_empty() {
            tracing::warn!(
                chunkservers = ?silent, "some have sent no catalogue, and may keep a newer one"
            );
        }

        // A minority may consist of former holders, whose catalogues can be of any age.
        let is_recent = all.offered != Revision::default() && all.has_majority();
        let source = all.search.source;
        match (all.catalogue, empty) {
            (Some(newest), _) => {
                Ok(SearchResult { newest, older: source.map(|it| it.state), is_recent })
            }
            (None, Some(newest)) => {
                tracing::warn!(
                    "no chunkserver has sent a catalogue: volumes that are not open will be called \
                     found-ID"
                );
                Ok(SearchResult { newest, older: None, is_recent })
            }
            (None, None) => {
                let newest = source.expect("without a source there is an empty copy");
                Ok(SearchResult { newest, older: None, is_recent })
            }
        }
    }
}

/// Returns the newest of the source and all catalogues. Without any, that is a state with nothing
/// but the cluster's id.
pub(super) async fn gather(
    listener: TcpListener,
    server: super::CatalogueServer,
    search: Search,
) -> anyhow::Result<SearchResult> {
    let gathering = Gathering::new(search);
    let begun = Instant::now();
    let complete = async {
        while !gathering.is_complete() && begun.elapsed() < LIMIT {
            tokio::time::sleep(LOOK_EVERY).await;
        }
    };
    tokio::select! {
        () = complete => {}
        served = server(listener, gathering.clone()) => served?,
    }
    gathering.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::tables::Store;
    use spline_metadata::row_key::Key;
    use spline_raft::LogPosition;
    use spline_types::Level;

    const BOOK: [ChunkserverId; 3] =
        [ChunkserverId::new(1), ChunkserverId::new(2), ChunkserverId::new(3)];

    const fn at(history: u64, index: u64) -> Revision {
        Revision { history, index }
    }

    fn catalogue(cluster: &str, revision: Revision, authorities: &[Arc<Authority>]) -> Vec<u8> {
        let Revision { history, index } = revision;
        let row = format!(
            r#"{{"cluster":"{cluster}","last_volume":0,"last_chunkserver":0,"history":{history}}}"#
        );
        let state = MetaState::from_rows([(Key::Counters, row.into())]).expect("sound");
        let dir = tempfile::tempdir().expect("directory");
        let store = Store::open(&dir.path().join("tables")).expect("opens");
        store.replace(&state, Some(LogPosition { term: 1, node: 1, index })).expect("written");
        catalogue::write(&store, Level::SEALED_CATALOGUES, authorities).expect("written")
    }

    fn from_source(revision: Revision) -> Search {
        let source = catalogue::read(&catalogue("c", revision, &[]), &[]).expect("reads");
        Search { source: Some(source), ..Search::default() }
    }

    /// The first chunkservers call with these catalogues.
    fn newest(search: Search, offers: &[(&str, Revision)]) -> anyhow::Result<Revision> {
        let gathering = Gathering::new(search);
        for (id, (cluster, revision)) in BOOK.into_iter().zip(offers) {
            if gathering.offer(cluster, id, &BOOK, *revision, &[]) {
                let data = catalogue(cluster, *revision, &[]);
                assert!(!gathering.offer(cluster, id, &BOOK, *revision, &data));
            }
        }
        gathering.finish().map(|found| found.newest.revision)
    }

    #[test]
    fn the_newest_of_source_and_catalogues_wins() {
        let offers = [("c", at(1, 7)), ("c", at(1, 9)), ("c", at(1, 8))];
        assert_eq!(newest(Search::default(), &offers).expect("found"), at(1, 9));
        assert_eq!(newest(from_source(at(1, 2)), &offers).expect("found"), at(1, 9));
        assert_eq!(newest(from_source(at(1, 10)), &offers).expect("found"), at(1, 10));
    }

    #[test]
    fn an_abandoned_history_and_another_cluster_do_not_win() {
        let offers = [("c", at(1, 900)), ("c", at(2, 5)), ("other", at(3, 1))];
        assert_eq!(newest(from_source(at(1, 950)), &offers).expect("found"), at(2, 5));
    }

    #[test]
    fn a_minority_of_the_chunkservers_is_not_enough() {
        let offers = [("c", at(1, 7)), ("other", at(1, 7))];
        let refused = newest(from_source(at(1, 2)), &offers).expect_err("is refused");
        assert!(refused.to_string().contains("silent=[2, 3]"), "{refused}");

        let search = Search { ignores_silent: true, ..from_source(at(1, 2)) };
        assert_eq!(newest(search, &offers).expect("found"), at(1, 7));
    }

    #[test]
    fn the_catalogue_of_a_minority_does_not_count_as_recent() {
        let is_recent = |callers: &[ChunkserverId]| {
            let search = Search { ignores_silent: true, ..from_source(at(1, 2)) };
            let (gathering, data) = (Gathering::new(search), catalogue("c", at(1, 7), &[]));
            for id in callers {
                gathering.offer("c", *id, &BOOK, at(1, 7), &data);
            }
            gathering.finish().expect("found").is_recent
        };
        assert_eq!([is_recent(&BOOK[..1]), is_recent(&BOOK[..2])], [false, true]);
    }

    #[test]
    fn a_damaged_or_unsealed_catalogue_is_left_out() {
        let authorities = vec![Arc::new(Authority::generate().expect("a key"))];
        let sealed = catalogue("c", at(1, 5), &authorities);
        for bad in [catalogue("c", at(1, 9), &[]), sealed[..40].to_vec()] {
            let authorities = authorities.clone();
            let gathering = Gathering::new(Search {
                authorities,
                requires_seal: true,
                ..from_source(at(1, 2))
            });
            gathering.offer("c", BOOK[0], &BOOK, at(1, 9), &bad);
            gathering.offer("c", BOOK[1], &BOOK, at(1, 5), &sealed);
            assert!(!gathering.is_complete());
            gathering.offer("c", BOOK[2], &BOOK, at(1, 5), &[]);
            assert!(gathering.is_complete());
            assert_eq!(gathering.finish().expect("found").newest.revision, at(1, 5));
        }
    }

    #[test]
    fn without_a_source_exactly_one_cluster_must_call() {
        let of = |clusters: &[&str]| {
            let gathering = Gathering::new(Search::default());
            for cluster in clusters {
                gathering.offer(cluster, BOOK[0], &BOOK[..1], Revision::default(), &[]);
            }
            let found = gathering.finish();
            found.map_or_else(|error| error.to_string(), |it| it.newest.state.cluster().to_owned())
        };
        assert!(of(&[]).starts_with("no chunkserver has called"));
        assert_eq!(of(&["a"]), "a");
        assert!(of(&["a", "b"]).contains("several clusters"));
    }
}
