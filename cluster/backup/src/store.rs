//! Requests to a store: repeated if they fail, and not believed at once if they succeed.
//!
//! Must never know: what keys and objects mean.

mod directory;
mod s3;

use crate::location::Place;
use crate::{Error, Keys, Location, Metrics, Result};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::time::Instant;

/// Requests that one call has under way. At 50 ms for an eighth, they move 640 MiB a second, with 64 MiB of buffers.
pub(crate) const PARALLEL: usize = 16;
/// Most bytes that are read of an object. The largest, the manifest of a full volume of 64 TiB, has 6 MiB.
const OBJECT_BYTES_MAX: usize = 16 << 20;
/// A request is repeated for so long after its first failure. Longer outages are left to the caller, who can tell the user.
const RETRY_FOR: Duration = Duration::from_secs(10);
/// And at least so often, because a single try that hangs outlasts that time.
const TRIES_MIN: u32 = 3;
/// The pause before a repetition doubles from the first to the second.
const PAUSES: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(2));
/// Of larger objects only the length is checked after a write, if the way is safe. Reading them back doubles the traffic.
const READ_BACK_BYTES_MAX: usize = 32 << 10;

/// A line of a listing.
#[derive(Clone, Debug)]
pub(crate) struct Item {
    /// The key, from the listed folder on.
    pub(crate) name: String,
    pub(crate) length: u64,
    pub(crate) written: SystemTime,
}

pub(crate) type Answer<'a, T> = BoxFuture<'a, Result<T>>;

/// A kind of store. Each call is one try; it is repeated after [`Error::Unavailable`]. Folders end with a slash.
pub(crate) trait Backend: Send + Sync {
    /// Makes a new store usable.
    fn prepare(&self) -> Answer<'_, ()> {
        Box::pin(async { Ok(()) })
    }
    /// Whether bytes may change unnoticed on their way to the store. Then all objects are read back.
    fn may_alter(&self) -> bool {
        false
    }
    /// Writes an object durably, and whole or not at all.
    fn put<'a>(&'a self, key: &'a str, bytes: Bytes) -> Answer<'a, ()>;
    fn get<'a>(&'a self, key: &'a str) -> Answer<'a, Option<Bytes>>;
    fn length<'a>(&'a self, key: &'a str) -> Answer<'a, Option<u64>>;
    /// Succeeds also if there is no such object.
    fn remove<'a>(&'a self, key: &'a str) -> Answer<'a, ()>;
    /// All objects below a folder, in any order. Those that come or go meanwhile may be missing.
    fn items<'a>(&'a self, folder: &'a str) -> Answer<'a, Vec<Item>>;
    /// The names of the folders in a folder.
    fn folders<'a>(&'a self, folder: &'a str) -> Answer<'a, Vec<String>>;
}

/// A place for backups of any number of clusters. Clones share connections.
///
/// Every call fails with [`Error::Unavailable`] or [`Error::Refused`] if the store does.
#[derive(Clone)]
pub struct Store {
    pub(crate) backend: Arc<dyn Backend>,
    /// Its location, for messages.
    pub(crate) name: Arc<str>,
    pub(crate) metrics: Metrics,
}

impl Store {
    /// Sends no request yet.
    ///
    /// # Errors
    /// If a store in S3 has no keys, or its client can not be set up.
    pub fn open(location: &Location, keys: Option<&Keys>, metrics: &Metrics) -> Result<Self> {
        let is_key = |key: &str| !key.is_empty() && key.chars().all(|c| c.is_ascii_graphic());
        let backend: Arc<dyn Backend> = match (&location.0, keys) {
            (Place::Directory(path), _) => Arc::new(directory::Directory(path.clone())),
            (Place::S3(bucket), Some(keys)) if is_key(&keys.access_key) && !keys.secret_key.is_empty() => {
                Arc::new(s3::S3::new(bucket, keys)?)
            }
            (Place::S3(_), _) => {
                return Err(Error::Refused(format!(
                    "the store has no valid keys, set access_key and secret_key in worker.toml: store={location}"
                )));
            }
        };
        Ok(Self { backend, name: location.to_string().into(), metrics: metrics.clone() })
    }

    async fn repeat<T, F: Future<Output = Result<T>>>(
        &self,
        op: &'static str,
        request: impl Fn() -> F,
    ) -> Result<T> {
        let (mut pause, mut first_failure, mut tries) = (PAUSES.0, None, 0);
        loop {
            tries += 1;
            let result = request().await;
            self.metrics.requested(op, result.is_ok());
            let Err(Error::Unavailable(cause)) = result else { return result };
            if first_failure.get_or_insert_with(Instant::now).elapsed() >= RETRY_FOR && tries >= TRIES_MIN {
                return Err(Error::Unavailable(format!(
                    "the backup store fails, check it and the way to it: store={} op={op} cause={cause}",
                    self.name
                )));
            }
            tracing::debug!(store = %self.name, op, cause, "repeating a request");
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(PAUSES.1);
        }
    }

    /// Writes an object, until the store shows it.
    pub(crate) async fn put(&self, key: &str, bytes: &Bytes) -> Result<()> {
        self.repeat("put", || async {
            self.backend.put(key, bytes.clone()).await?;
            self.metrics.sent_bytes.inc_by(bytes.len() as u64);
            let is_there = match bytes.len() <= READ_BACK_BYTES_MAX || self.backend.may_alter() {
                true => self.backend.get(key).await?.as_ref() == Some(bytes),
                false => self.backend.length(key).await? == Some(bytes.len() as u64),
            };
            if !is_there {
                self.metrics.wrong_answers.inc();
                return Err(Error::Unavailable(format!("it does not show {key} as it was just written")));
            }
            Ok(())
        })
        .await
    }

    pub(crate) async fn get(&self, key: &str) -> Result<Option<Bytes>> {
        let bytes = self.repeat("get", || self.backend.get(key)).await?;
        self.metrics.received_bytes.inc_by(bytes.as_ref().map_or(0, Bytes::len) as u64);
        Ok(bytes)
    }

    pub(crate) async fn remove(&self, key: &str) -> Result<()> {
        self.repeat("delete", || self.backend.remove(key)).await
    }

    pub(crate) async fn items(&self, folder: &str) -> Result<Vec<Item>> {
        self.repeat("list", || self.backend.items(folder)).await
    }

    /// The names of the objects below a folder, sorted, for callers that act on what is missing.
    pub(crate) async fn names(&self, folder: &str) -> Result<Vec<String>> {
        self.agreed(|| async { Ok(self.items(folder).await?.into_iter().map(|item| item.name).collect()) })
            .await
    }

    pub(crate) async fn folders(&self, folder: &str) -> Result<Vec<String>> {
        self.agreed(|| self.repeat("list", || self.backend.folders(folder))).await
    }

    /// Lists until two listings in a row agree. A single one shows no point in time, and has no checksum.
    async fn agreed<F: Future<Output = Result<Vec<String>>>>(
        &self,
        list: impl Fn() -> F,
    ) -> Result<Vec<String>> {
        /// These folders change a few times a day, in short bursts.
        const LISTINGS_MAX: usize = 20;
        let mut before = None;
        for _ in 0..LISTINGS_MAX {
            let mut names = list().await?;
            names.retain(|name| !name.starts_with('.'));
            names.sort_unstable();
            if before.as_ref() == Some(&names) {
                return Ok(names);
            }
            before = Some(names);
        }
        Err(Error::Unavailable(format!(
            "the backup store lists something else each time, try again: store={}",
            self.name
        )))
    }
}

/// Works on [`PARALLEL`] items at a time, until one fails. The results have no order.
pub(crate) async fn each<T, R, F: Future<Output = Result<R>>>(
    items: Vec<T>,
    work: impl FnMut(T) -> F,
) -> Result<Vec<R>> {
    stream::iter(items).map(work).buffer_unordered(PARALLEL).try_collect().await
}

/// Runs work that blocks or computes for milliseconds on another thread.
pub(crate) async fn aside<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| Error::Unavailable(format!("a thread ended early: {error}")))
}
