//! `restore --from-chunkservers`: waits at the metadata server's address for chunkservers to call,
//! and takes the newest catalogue.
//!
//! Called by [`super::restore`], and by `service::catalogue_fetch` for each call. Must never know:
//! generated types.

use crate::storage::dump;
use crate::storage::meta_log::Revision;
use anyhow::{bail, ensure};
use spline_metadata::MetaState;
use spline_metadata::command::Command;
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

/// What has been collected. Clones share it.
#[derive(Clone, Default)]
pub struct Gathering(Arc<Mutex<Gathered>>);

#[derive(Default)]
struct Gathered {
    clusters: BTreeSet<String>,
    /// Chunkservers that have nothing newer.
    heard: BTreeSet<ChunkserverId>,
    /// Chunkservers in their address books.
    named: BTreeSet<ChunkserverId>,
    revision: Revision,
    newest: Option<MetaState>,
}

impl Gathering {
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
        all.clusters.insert(cluster.to_owned());
        all.named.extend(book);
        if revision > all.revision && !all.heard.contains(&from) {
            if data.is_empty() {
                return true;
            }
            match dump::read(data) {
                Ok((state, _)) => (all.revision, all.newest) = (revision, Some(state)),
                Err(error) => {
                    tracing::warn!(chunkserver = %from, %error, "its catalogue is left out")
                }
            }
        }
        all.heard.insert(from);
        false
    }

    fn is_complete(&self) -> bool {
        let all = self.0.lock();
        !all.named.is_empty() && all.named.is_subset(&all.heard)
    }

    fn finish(&self) -> anyhow::Result<MetaState> {
        let Gathered { mut clusters, heard, named, newest, .. } =
            std::mem::take(&mut *self.0.lock());
        ensure!(
            clusters.len() < 2,
            "chunkservers of several clusters call this address, stop the wrong ones: \
             clusters={clusters:?}"
        );
        let Some(cluster) = clusters.pop_first() else {
            bail!(
                "no chunkserver has called; they must run this build, and have this server's \
                 address in mds: waited={LIMIT:?}"
            );
        };

        let silent: Vec<_> = named.difference(&heard).map(|id| id.get()).collect();
        if !silent.is_empty() {
            tracing::warn!(
                chunkservers = ?silent, "some have not called, and may keep a newer catalogue"
            );
        }

        let mut state = newest.unwrap_or_else(|| {
            tracing::warn!(
                "no chunkserver has sent a catalogue: volumes that are not open will be called \
                 found-ID"
            );
            MetaState::default()
        });
        state.apply(&Command::Found { cluster })?;
        state.take_changed();
        Ok(state)
    }
}

/// Returns the newest catalogue, or a state with nothing but the cluster's id if there is none.
pub(super) async fn gather(
    listener: TcpListener,
    server: super::CatalogueServer,
) -> anyhow::Result<MetaState> {
    let (gathering, begun) = (Gathering::default(), Instant::now());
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

    const BOOK: [ChunkserverId; 3] =
        [ChunkserverId::new(1), ChunkserverId::new(2), ChunkserverId::new(3)];

    fn catalogue(history: u64) -> Vec<u8> {
        let row = format!(
            r#"{{"cluster":"c","last_volume":0,"last_chunkserver":0,"history":{history}}}"#
        );
        let dir = tempfile::tempdir().expect("directory");
        let store = Store::open(&dir.path().join("tables")).expect("opens");
        store
            .replace(&MetaState::from_rows([(Key::Counters, row.into())]).expect("sound"), None)
            .expect("written");
        store.dump(|_| true).expect("dumps")
    }

    #[test]
    fn the_newest_sound_catalogue_counts() {
        let (gathering, at) = (Gathering::default(), |history| Revision { history, index: 1 });
        assert!(gathering.offer("c", BOOK[0], &BOOK, at(2), &[]));
        assert!(!gathering.offer("c", BOOK[0], &BOOK, at(2), &catalogue(2)));
        gathering.offer("c", BOOK[1], &BOOK, at(1), &catalogue(1));
        assert!(!gathering.is_complete());
        gathering.offer("c", BOOK[2], &BOOK, at(3), &catalogue(3)[..40]);
        assert!(gathering.is_complete());
        assert_eq!(gathering.finish().expect("found").history(), 2);
    }

    #[test]
    fn exactly_one_cluster_must_call() {
        let of = |clusters: &[&str]| {
            let gathering = Gathering::default();
            for cluster in clusters {
                gathering.offer(cluster, BOOK[0], &BOOK, Revision::default(), &[]);
            }
            gathering
                .finish()
                .map_or_else(|error| error.to_string(), |state| state.cluster().to_owned())
        };
        assert!(of(&[]).starts_with("no chunkserver has called"));
        assert_eq!(of(&["a"]), "a");
        assert!(of(&["a", "b"]).contains("several clusters"));
    }
}
