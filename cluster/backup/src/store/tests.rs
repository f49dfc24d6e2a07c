//! Slow lines and stores that hang, on tokio's paused clock.

use super::*;
use futures_util::future::join_all;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use tokio::time::sleep;

const EIGHTH: usize = 2 << 20;
const MBIT: usize = 125_000;

/// A store whose objects are all eighths, behind a line that transfers share evenly. Buffers hide
/// the progress of uploads.
#[derive(Default)]
struct Line {
    bytes_per_second: AtomicUsize,
    latency: Duration,
    hangs: AtomicBool,
    transfers: AtomicUsize,
    most_transfers: AtomicUsize,
}

struct Transfer<'a>(&'a Line);

impl Drop for Transfer<'_> {
    fn drop(&mut self) {
        self.0.transfers.fetch_sub(1, Relaxed);
    }
}

impl Line {
    fn open(mbit: usize, latency: Duration) -> (Arc<Self>, Store) {
        let line =
            Arc::new(Self { bytes_per_second: (mbit * MBIT).into(), latency, ..Self::default() });
        (line.clone(), Store::new(line, "far-away", &Metrics::default()))
    }

    async fn carry<T>(&self, mut bytes: usize, is_seen: bool, answer: T) -> Result<T> {
        self.most_transfers.fetch_max(self.transfers.fetch_add(1, Relaxed) + 1, Relaxed);
        let _transfer = Transfer(self);
        if self.hangs.load(Relaxed) {
            std::future::pending::<()>().await;
        }

        sleep(self.latency).await;
        while bytes > 0 {
            sleep(Duration::from_millis(250)).await;
            bytes = bytes.saturating_sub(
                self.bytes_per_second.load(Relaxed) / 4 / self.transfers.load(Relaxed),
            );
            if is_seen {
                Activity::current().note();
            }
        }
        Ok(answer)
    }
}

impl Backend for Line {
    fn prepare(&self) -> Answer<'_, ()> {
        Box::pin(self.carry(0, false, ()))
    }

    fn put<'a>(&'a self, _: &'a str, bytes: Bytes) -> Answer<'a, ()> {
        Box::pin(self.carry(bytes.len(), false, ()))
    }

    fn get<'a>(&'a self, _: &'a str) -> Answer<'a, Option<Bytes>> {
        Box::pin(self.carry(EIGHTH, true, Some(Bytes::new())))
    }

    fn length<'a>(&'a self, _: &'a str) -> Answer<'a, Option<u64>> {
        Box::pin(self.carry(0, false, Some(EIGHTH as u64)))
    }

    fn remove<'a>(&'a self, _: &'a str) -> Answer<'a, ()> {
        Box::pin(self.carry(0, false, ()))
    }

    fn items<'a>(&'a self, _: &'a str) -> Answer<'a, Vec<Item>> {
        Box::pin(self.carry(0, false, Vec::new()))
    }

    fn folders<'a>(&'a self, _: &'a str) -> Answer<'a, Vec<String>> {
        Box::pin(self.carry(0, false, Vec::new()))
    }
}

/// The uploads of four backups at once.
async fn four_backups(store: &Store, eighths: usize) -> Vec<Result<Vec<()>>> {
    let eighth = Bytes::from(vec![0; EIGHTH]);
    join_all([(); 4].map(|()| each(vec![(); eighths], |()| store.put("key", &eighth)))).await
}

#[tokio::test(start_paused = true)]
async fn four_backups_fill_a_slow_line_and_end() {
    for mbit in [10, 2] {
        let ((_, store), start) = (Line::open(mbit, Duration::ZERO), Instant::now());
        assert!(four_backups(&store, 24).await.iter().all(Result::is_ok));

        let ideal = (4 * 24 * EIGHTH / (mbit * MBIT)) as u64;
        assert!(start.elapsed().as_secs() < ideal * 11 / 10, "{:?}", start.elapsed());
        assert_eq!(store.metrics.stalled_requests.get(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn parallelism_follows_the_line() {
    let (line, store) = Line::open(10_000, Duration::from_millis(500));
    assert!(four_backups(&store, 50).await.iter().all(Result::is_ok));
    assert_eq!(line.most_transfers.load(Relaxed), 32);

    line.bytes_per_second.store(10 * MBIT, Relaxed);
    let later = async {
        sleep(Duration::from_secs(200)).await;
        line.transfers.load(Relaxed)
    };
    let (results, transfers) = tokio::join!(four_backups(&store, 50), later);
    assert!(results.iter().all(Result::is_ok));
    assert!((1..=8).contains(&transfers), "{transfers}");
}

#[tokio::test(start_paused = true)]
async fn a_read_of_a_guest_passes_the_transfers_of_tasks() {
    let (_, store) = Line::open(10, Duration::ZERO);
    let downloads = join_all((0..64).map(|_| store.in_turn(EIGHTH, store.get("key"))));
    let read = async {
        sleep(Duration::from_secs(30)).await;
        let start = Instant::now();
        store.get("key").await.unwrap();
        start.elapsed()
    };

    let (_, downloads, took) = tokio::join!(four_backups(&store, 16), downloads, read);
    assert!(downloads.iter().all(Result::is_ok));
    assert!(took < Duration::from_secs(16), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_request_that_moves_has_no_time_limit() {
    let ((line, store), start) = (Line::open(1, Duration::ZERO), Instant::now());
    line.bytes_per_second.store(8 << 10, Relaxed);
    store.get("key").await.unwrap();
    assert!(start.elapsed() > SILENCE_LIMIT * 4);
}

#[tokio::test(start_paused = true)]
async fn every_request_to_a_store_that_hangs_ends_and_names_it() {
    let ((line, store), start) = (Line::open(10, Duration::ZERO), Instant::now());
    line.hangs.store(true, Relaxed);
    let silence = async {
        sleep(Duration::from_secs(100)).await;
        store.silent_for().as_secs()
    };
    let (silence, backups, prepare, get, remove, items, folders) = tokio::join!(
        silence,
        four_backups(&store, 24),
        store.prepare(),
        store.get("key"),
        store.remove("key"),
        store.items("a/"),
        store.folders("a/"),
    );

    let others = [prepare.err(), get.err(), remove.err(), items.err(), folders.err()];
    for error in backups.into_iter().map(Result::err).chain(others) {
        let Some(Error::Unavailable(text)) = error else { panic!("{error:?}") };
        assert!(text.contains("store=far-away") && text.contains("stood still"), "{text}");
    }
    assert_eq!(
        (silence, start.elapsed().as_secs(), store.silent_for()),
        (100, 120, Duration::ZERO)
    );

    line.hangs.store(false, Relaxed);
    assert!(four_backups(&store, 4).await.iter().all(Result::is_ok));
}
