//! Ends requests that stand still. One that moves may take any time, because lines and listings
//! have any speed and length.

use spline_types::lock::Mutex;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

tokio::task_local! {
    static CURRENT: Activity;
}

/// The requests of one store. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Watchdog(Arc<Mutex<Requests>>);

#[derive(Default)]
struct Requests {
    open: usize,
    /// When one last made progress; `None` while none is open.
    last: Option<Instant>,
}

/// A request, through all its tries.
pub(super) struct Watched(Watchdog);

/// When a try last made progress. Clones share it, also on other threads.
#[derive(Clone)]
pub(crate) struct Activity {
    last: Arc<Mutex<Instant>>,
    store: Watchdog,
}

impl Watchdog {
    pub(super) fn begin(&self) -> Watched {
        let mut requests = self.0.lock();
        requests.open += 1;
        requests.last.get_or_insert_with(Instant::now);
        Watched(self.clone())
    }

    pub(super) fn silent_for(&self) -> Duration {
        self.0.lock().last.map(|last| last.elapsed()).unwrap_or_default()
    }
}

impl Watched {
    /// The result of a try, or `None` once it has made no progress for `limit`.
    pub(super) async fn run<T, E>(
        &self,
        limit: Duration,
        request: impl Future<Output = Result<T, E>>,
    ) -> Option<Result<T, E>> {
        let activity = Activity::new(self.0.clone());
        let deadline = || *activity.last.lock() + limit;
        let mut request = pin!(CURRENT.scope(activity.clone(), request));

        loop {
            match timeout_at(deadline(), &mut request).await {
                Ok(result) => return Some(result.inspect(|_| activity.note())),
                Err(_) if deadline() <= Instant::now() => return None,
                Err(_) => (),
            }
        }
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        let mut requests = self.0.0.lock();
        requests.open -= 1;
        if requests.open == 0 {
            requests.last = None;
        }
    }
}

impl Activity {
    fn new(store: Watchdog) -> Self {
        Self { last: Arc::new(Mutex::new(Instant::now())), store }
    }

    /// That of the request which the caller is executing.
    pub(crate) fn current() -> Self {
        CURRENT.try_with(Self::clone).unwrap_or_else(|_| Self::new(Watchdog::default()))
    }

    /// Says that the request has made progress.
    pub(crate) fn note(&self) {
        self.note_for(Duration::ZERO);
    }

    /// Says that it has, and that it may go on for some time without a sign.
    pub(crate) fn note_for(&self, unseen: Duration) {
        let until = Instant::now() + unseen;
        *self.last.lock() = until;
        if let Some(last) = &mut self.store.0.lock().last {
            *last = until.max(*last);
        }
    }
}
