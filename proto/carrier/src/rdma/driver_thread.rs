//! The thread that makes, connects and destroys queue pairs. Those calls wait for the driver, which
//! may hang, and must not take a thread with guests' requests along.
//!
//! `bounded`: each job belongs to a pair, and those have a limit.

use std::io;
use std::sync::{LazyLock, mpsc};
use std::time::Duration;
use tokio::sync::oneshot;

/// Longest wait for a job. TCP carries all requests meanwhile.
const JOB_LIMIT: Duration = Duration::from_secs(10);

type Job = Box<dyn FnOnce() + Send>;

static JOBS: LazyLock<mpsc::Sender<Job>> = LazyLock::new(|| {
    let (jobs, queue) = mpsc::channel::<Job>();
    let work = move || queue.into_iter().for_each(|job| job());
    if let Err(error) = std::thread::Builder::new().name("rdma".into()).spawn(work) {
        tracing::warn!(%error, "could not start the thread for RDMA");
    }
    jobs
});

/// Starts a job without waiting for it.
pub(super) fn start(job: impl FnOnce() + Send + 'static) {
    // Without the thread no pair was ever made, and `run` says so.
    let _ = JOBS.send(Box::new(job));
}

/// Returns the result of a job, unless that takes too long.
pub(super) async fn run<T: Send + 'static>(
    job: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (answer, result) = oneshot::channel();
    start(move || {
        if !answer.is_closed() {
            drop(answer.send(job()));
        }
    });
    let hangs = || io::Error::other("the driver of RDMA does not answer, see the kernel's log");
    tokio::time::timeout(JOB_LIMIT, result).await.map_err(|_| hangs())?.map_err(|_| hangs())?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_driver_that_hangs_fails_the_jobs_behind_it_and_holds_up_no_task() {
        let (release, held) = mpsc::channel::<()>();
        start(move || _ = held.recv());
        tokio::time::pause();
        let error = run(|| Ok(())).await.expect_err("it is behind");
        assert!(error.to_string().contains("does not answer"), "{error}");

        tokio::time::resume();
        drop(release);
        assert_eq!(run(|| Ok(7)).await.ok(), Some(7));
    }
}
