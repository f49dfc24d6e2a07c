//! A tier in a directory, with a metadata server that the test plays.

use futures_util::future::BoxFuture;
use spline_backup::{Error, Location, Store, TierFolder};
use spline_fileserver::{SnapshotEras, TierEvent, TierLink, TierMode, TierOrder, TierOrders};
use spline_tree::{History, TierPlace, TierSettings};
use spline_types::lock::Mutex;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;
use tempfile::TempDir;
use tokio::sync::watch;

const FOLDER: &str = "c/tier-1";
/// Only the store's own disk has this file.
const MARKER: &str = "spline1/store.id";

#[derive(Debug)]
pub(crate) struct DirectoryTier {
    dir: Arc<TempDir>,
    owner: u64,
    pub(crate) mode: Mutex<Option<TierMode>>,
    /// It is added to the revision.
    pub(crate) after_seconds: Mutex<u64>,
    /// Their eras. The volume's is the next after the last.
    pub(crate) snapshots: Mutex<Vec<u64>>,
    pub(crate) does_open_hang: watch::Sender<bool>,
    pub(crate) events: watch::Sender<Vec<TierEvent>>,
    /// How often the server has asked for the snapshots.
    pub(crate) questions: watch::Sender<u32>,
}

impl DirectoryTier {
    pub(crate) fn new(mode: Option<TierMode>) -> Arc<Self> {
        let tier = Self::within(Arc::new(tempfile::tempdir().unwrap()), 1, mode);
        std::fs::create_dir(tier.top()).unwrap();
        std::fs::write(tier.dir.path().join(MARKER), "").unwrap();
        tier
    }

    /// That of another volume in the same store, of which its metadata knows no tier.
    pub(crate) fn of_copy(&self) -> Arc<Self> {
        Self::within(Arc::clone(&self.dir), self.owner + 1, None)
    }

    fn within(dir: Arc<TempDir>, owner: u64, mode: Option<TierMode>) -> Arc<Self> {
        let (after_seconds, snapshots, does_open_hang, events, questions) = Default::default();
        let mode = Mutex::new(mode);
        Arc::new(Self {
            dir,
            owner,
            mode,
            after_seconds,
            snapshots,
            does_open_hang,
            events,
            questions,
        })
    }

    /// The folder that has all of the store.
    pub(crate) fn top(&self) -> PathBuf {
        self.dir.path().join("spline1")
    }

    pub(crate) fn scrub_mark(&self) -> PathBuf {
        self.top().join(FOLDER).join("scrub")
    }

    pub(crate) fn objects(&self) -> Vec<PathBuf> {
        let list = |dir| std::fs::read_dir(dir).into_iter().flatten().map(|it| it.unwrap().path());
        let files = list(self.top().join(FOLDER)).flat_map(list);
        files.filter(|path| path.extension().is_none()).collect()
    }
}

impl TierLink for DirectoryTier {
    fn orders(&self) -> TierOrders {
        let tier = self.mode.lock().map(|mode| {
            let place = TierPlace { store: "cold".into(), folder: FOLDER.into() };
            let (is_on, after_seconds) = (mode == TierMode::On, *self.after_seconds.lock());
            let settings = TierSettings { place, after_seconds, keep_seconds: 0, is_on };
            TierOrder { settings, mode, is_foreign: false, revision: mode as u64 + after_seconds }
        });
        TierOrders { tier, must_close_soon: false }
    }

    fn history(&self) -> History {
        History { owner: self.owner, generation: 0 }
    }

    fn era(&self) -> u64 {
        self.snapshots.lock().last().map_or(1, |last| last + 1)
    }

    fn open(&self, place: TierPlace) -> BoxFuture<'_, Result<TierFolder, Error>> {
        Box::pin(async move {
            self.does_open_hang.subscribe().wait_for(|hangs| !hangs).await.unwrap();
            if !self.dir.path().join(MARKER).exists() {
                return Err(Error::Unavailable("another disk is there".into()));
            }
            let location = Location::parse(self.dir.path().to_str().unwrap(), None, None)?;
            let store = Store::open(&location, None, &Default::default())?;
            TierFolder::new(store, &place.folder, None)
        })
    }

    fn snapshots(&self, _: TierPlace) -> BoxFuture<'_, Result<SnapshotEras, Error>> {
        self.questions.send_modify(|count| *count += 1);
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
        let snapshots = self.snapshots.lock().clone();
        let (next, earliest_seconds, latest_seconds) = (self.era(), now, now);
        let eras =
            SnapshotEras { snapshots, next, generation: 0, earliest_seconds, latest_seconds };
        Box::pin(async { Ok(eras) })
    }

    fn tell(&self, event: TierEvent) -> BoxFuture<'_, Result<(), Error>> {
        self.events.send_modify(|events| events.push(event));
        Box::pin(async { Ok(()) })
    }
}
