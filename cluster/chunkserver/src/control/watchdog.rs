//! Reports when the IO thread stands still. Even a call of io_uring can block, for example on a
//! frozen file system.
//!
//! Runs on another thread. It only reports: the followers elect new leaders by their timeouts. Must
//! not know: what the thread does.

use futures_util::FutureExt;
use prometheus_client::metrics::gauge::Gauge;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout};

/// How often the thread is asked, and how long it may take to answer.
const PERIOD: Duration = Duration::from_secs(1);

/// Sets `stalled` to the seconds for which the thread of `io` has not answered. Never returns.
pub(crate) async fn watch(io: Handle, stalled: Gauge<f64, AtomicU64>) {
    loop {
        sleep(PERIOD).await;
        let asked = Instant::now();
        let mut answer = io.spawn(async {}.boxed());
        // The first period does not count, because the whole process may have been suspended in it.
        if timeout(PERIOD, &mut answer).await.is_ok() {
            continue;
        }

        let mut is_reported = false;
        while timeout(PERIOD, &mut answer).await.is_err() {
            stalled.set(asked.elapsed().as_secs_f64());
            if !std::mem::replace(&mut is_reported, true) {
                tracing::error!(
                    "the IO thread stands still, this server answers no requests; check the disk \
                     and the kernel's log"
                );
            }
        }
        stalled.set(0.0);
        if is_reported {
            tracing::info!(after = ?asked.elapsed(), "the IO thread runs again");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use spline_disk::{Engine, IoThread};

    #[tokio::test(start_paused = true)]
    async fn a_thread_that_stands_still_shows_until_it_runs_again() {
        let thread = IoThread::start("test", Engine::IoUring).expect("starts");
        let (release, released) = std::sync::mpsc::channel::<()>();
        thread.queue().runtime().spawn(async move { released.recv() });
        let stalled = Gauge::default();
        tokio::spawn(watch(thread.queue().runtime().clone(), stalled.clone()));

        while stalled.get() < 5.0 {
            sleep(PERIOD).await;
        }
        drop(release);
        while stalled.get() > 0.0 {
            tokio::task::yield_now().await;
        }
    }
}
