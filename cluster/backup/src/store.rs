//! Requests to a store: repeated if they fail, and not believed at once if they succeed.
//!
//! Must never know: what keys and objects mean.

mod directory;
mod s3;
#[cfg(test)]
mod tests;
mod transfer_window;
mod watchdog;

pub(crate) use watchdog::Activity;

use crate::store_location::Address;
use crate::{Error, Keys, Location, Metrics, Result};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::time::Instant;
use transfer_window::TransferWindow;
use watchdog::Watchdog;

/// Most requests that one call has under way; a [`TransferWindow`] may allow fewer. At 50 ms for an
/// eighth, they move 640 MiB a second, with 64 MiB of buffers.
pub(crate) const PARALLEL: usize = 16;
/// Most bytes that are read of an object. The largest, the manifest of a full volume of 64 TiB, has
/// 6 MiB.
const OBJECT_BYTES_MAX: usize = 16 << 20;
/// A request is repeated for so long after its first failure. Longer outages are left to the
/// caller, who can tell the user.
const RETRY_FOR: Duration = Duration::from_secs(10);
/// And at least so often, because on a slow line a single try outlasts that time.
const TRIES_MIN: u32 = 3;
/// A try ends when it has made no progress for so long.
const SILENCE_LIMIT: Duration = Duration::from_secs(60);
/// A request fails with so many tries that ended that way. The first may have had a dead
/// connection.
const SILENCES_MAX: u32 = 2;
/// The pause before a repetition doubles from the first to the second.
const PAUSES: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(2));
/// Of larger objects only the length is checked after a write, if the way is safe. Reading them
/// back doubles the traffic.
const READ_BACK_BYTES_MAX: usize = 32 << 10;

/// A line of a listing.
#[derive(Clone, Debug)]
pub(crate) struct Item {
    /// The key, from the listed folder on.
    pub(crate) name: String,
    pub(crate) length: u64,
    pub(crate) written: SystemTime,
    /// The storage class, unless it is the standard one.
    pub(crate) class: Option<String>,
}

impl Item {
    /// Whether its class is an archive; `None` if only a read tells.
    pub(crate) fn is_archived(&self) -> Option<bool> {
        match self.class.as_deref() {
            Some("GLACIER" | "DEEP_ARCHIVE") => Some(true),
            None | Some("STANDARD_IA" | "ONEZONE_IA" | "GLACIER_IR" | "REDUCED_REDUNDANCY") => {
                Some(false)
            }
            Some(_) => None,
        }
    }
}

pub(crate) type Answer<'a, T> = BoxFuture<'a, Result<T>>;

/// A kind of store. Each call is one try; it is repeated after [`Error::Unavailable`]. Folders end
/// with a slash.
///
/// A call is dropped if it stands still. One that can take long tells its progress to
/// [`Activity::current`].
pub(crate) trait Backend: Send + Sync {
    /// Makes a new store usable.
    fn prepare(&self) -> Answer<'_, ()> {
        Box::pin(async { Ok(()) })
    }
    /// Whether bytes may change unnoticed on their way to the store. Then all objects are read
    /// back.
    fn may_alter(&self) -> bool {
        false
    }
    /// Tells the disks apart that may take turns in this place. `None` if there are no such.
    fn medium(&self) -> Answer<'_, Option<u64>> {
        Box::pin(async { Ok(None) })
    }
    /// How long a call may make no progress.
    fn silence_limit(&self) -> Duration {
        SILENCE_LIMIT
    }
    /// What the answers so far have shown that the user should know.
    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }
    /// Writes an object durably, and whole or not at all.
    fn put<'a>(&'a self, key: &'a str, bytes: Bytes) -> Answer<'a, ()>;
    fn get<'a>(&'a self, key: &'a str) -> Answer<'a, Option<Bytes>>;
    /// What an object has of a range.
    fn get_range<'a>(&'a self, key: &'a str, range: Range<u64>) -> Answer<'a, Option<Bytes>> {
        Box::pin(async move { Ok(self.get(key).await?.map(|whole| part_of(&whole, &range))) })
    }
    fn length<'a>(&'a self, key: &'a str) -> Answer<'a, Option<u64>>;
    /// Succeeds also if there is no such object.
    fn remove<'a>(&'a self, key: &'a str) -> Answer<'a, ()>;
    /// All objects below a folder, in any order. Those that come or go meanwhile may be missing.
    fn items<'a>(&'a self, folder: &'a str) -> Answer<'a, Vec<Item>>;
    /// The names of the folders in a folder.
    fn folders<'a>(&'a self, folder: &'a str) -> Answer<'a, Vec<String>>;
}

/// A place for backups of any number of clusters. Clones share connections, and the limits of
/// parallel transfers.
///
/// Every call fails with [`Error::Unavailable`] or [`Error::Refused`] if the store does.
#[derive(Clone)]
pub struct Store {
    pub(crate) backend: Arc<dyn Backend>,
    /// Its location, for messages.
    pub(crate) name: Arc<str>,
    pub(crate) metrics: Metrics,
    pub(crate) is_directory: bool,
    uploads: Arc<TransferWindow>,
    downloads: Arc<TransferWindow>,
    watchdog: Watchdog,
}

impl Store {
    /// Sends no request yet.
    ///
    /// # Errors
    /// If a store in S3 has no keys, or its client can not be set up.
    pub fn open(location: &Location, keys: Option<&Keys>, metrics: &Metrics) -> Result<Self> {
        let keys = keys.cloned().unwrap_or_default();
        Self::open_with(location, keys.clone(), move || Ok(keys.clone()), metrics)
    }

    /// Opens a store whose keys may change. While it is in use, `renewed` is asked for them every
    /// second, on a thread that may block.
    ///
    /// # Errors
    /// As [`Store::open`].
    pub fn open_with(
        location: &Location,
        keys: Keys,
        renewed: impl Fn() -> Result<Keys> + Send + Sync + 'static,
        metrics: &Metrics,
    ) -> Result<Self> {
        let backend: Arc<dyn Backend> = match &location.0 {
            Address::Directory(path) => Arc::new(directory::Directory(path.clone())),
            Address::S3(bucket) => Arc::new(s3::S3::new(bucket, keys, Arc::new(renewed))?),
        };
        let is_directory = matches!(location.0, Address::Directory(_));
        Ok(Self { is_directory, ..Self::new(backend, &location.to_string(), metrics) })
    }

    pub(crate) fn new(backend: Arc<dyn Backend>, name: &str, metrics: &Metrics) -> Self {
        let [uploads, downloads] = [TransferWindow::new(), TransferWindow::new()].map(Arc::new);
        Self {
            backend,
            name: name.into(),
            metrics: metrics.clone(),
            is_directory: false,
            uploads,
            downloads,
            watchdog: Watchdog::default(),
        }
    }

    /// For how long requests have been waiting without any of them making progress.
    pub fn silent_for(&self) -> Duration {
        self.watchdog.silent_for()
    }

    /// Tries a request until it succeeds, is refused, or has failed or stood still for too long.
    pub(crate) async fn repeat<T, F: Future<Output = Result<T>>>(
        &self,
        op: &'static str,
        request: impl Fn() -> F,
    ) -> Result<T> {
        let mut pause = PAUSES.0;
        let mut first_failure = None;
        let mut tries = 0;
        let mut silences = 0;
        let watched = self.watchdog.begin();
        let limit = self.backend.silence_limit();
        loop {
            tries += 1;
            let result = watched.run(limit, request()).await.unwrap_or_else(|| {
                silences += 1;
                self.metrics.stalled_requests.inc();
                Err(Error::Unavailable(format!(
                    "it hangs, a request stood still for {} s",
                    limit.as_secs()
                )))
            });
            self.metrics.requested(op, result.is_ok());
            let Err(Error::Unavailable(cause)) = result else { return result };

            let failing_for = first_failure.get_or_insert_with(Instant::now).elapsed();
            if failing_for >= RETRY_FOR && tries >= TRIES_MIN || silences >= SILENCES_MAX {
                return Err(Error::Unavailable(format!(
                    "the backup store fails, check it and the way to it: store={} op={op} \
                     cause={cause}",
                    self.name
                )));
            }
            tracing::debug!(store = %self.name, op, cause, "repeating a request");
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(PAUSES.1);
        }
    }

    /// Makes a new store usable.
    pub(crate) async fn prepare(&self) -> Result<()> {
        self.repeat("put", || self.backend.prepare()).await
    }

    /// Runs a download of about so many bytes when the line has room for it. For tasks: what a
    /// guest or a user waits for passes them.
    pub(crate) async fn in_turn<T>(
        &self,
        bytes: usize,
        download: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        self.downloads.run(bytes, download).await
    }

    /// Writes an object, until the store shows it. Small ones, such as the pin of a restore, do not
    /// wait for the data of backups.
    pub(crate) async fn put(&self, key: &str, bytes: &Bytes) -> Result<()> {
        let is_small = bytes.len() <= READ_BACK_BYTES_MAX;
        let upload = self.repeat("put", || async {
            self.backend.put(key, bytes.clone()).await?;
            Activity::current().note();
            self.metrics.sent_bytes.inc_by(bytes.len() as u64);
            let is_there = if is_small || self.backend.may_alter() {
                self.backend.get(key).await?.as_ref() == Some(bytes)
            } else {
                self.backend.length(key).await? == Some(bytes.len() as u64)
            };
            if !is_there {
                self.metrics.wrong_answers.inc();
                return Err(Error::Unavailable(format!(
                    "it does not show {key} as it was just written"
                )));
            }
            Ok(())
        });
        if is_small { upload.await } else { self.uploads.run(bytes.len(), upload).await }
    }

    pub(crate) async fn get(&self, key: &str) -> Result<Option<Bytes>> {
        let bytes = self.repeat("get", || self.backend.get(key)).await?;
        self.metrics.received_bytes.inc_by(bytes.as_ref().map_or(0, Bytes::len) as u64);
        Ok(bytes)
    }

    pub(crate) async fn get_range(&self, key: &str, range: Range<u64>) -> Result<Option<Bytes>> {
        let bytes = self.repeat("get", || self.backend.get_range(key, range.clone())).await?;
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
        self.agreed(|| async {
            Ok(self.items(folder).await?.into_iter().map(|item| item.name).collect())
        })
        .await
    }

    pub(crate) async fn folders(&self, folder: &str) -> Result<Vec<String>> {
        self.agreed(|| self.repeat("list", || self.backend.folders(folder))).await
    }

    /// Lists until two listings in a row agree. A single one shows no point in time, and has no
    /// checksum.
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

fn part_of(whole: &Bytes, range: &Range<u64>) -> Bytes {
    let [start, end] = [range.start, range.end].map(|at| whole.len().min(at as usize));
    whole.slice(start..end)
}

/// Works on [`PARALLEL`] items at a time, until one fails. The results have no order.
pub(crate) async fn each<T, R, F: Future<Output = Result<R>>>(
    items: Vec<T>,
    work: impl FnMut(T) -> F,
) -> Result<Vec<R>> {
    stream::iter(items).map(work).buffer_unordered(PARALLEL).try_collect().await
}

/// Runs work that blocks or computes for milliseconds on another thread.
pub(crate) async fn aside<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| Error::Unavailable(format!("a thread ended early: {error}")))
}
