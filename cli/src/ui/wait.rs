//! The pauses and the time limit of a command that looks again and again until something is so.
//!
//! Called by commands that wait. Most keep their loops, because [`until`] is compiled again for
//! each caller. Must not know what they wait for.

use anyhow::ensure;
use std::time::{Duration, Instant};

/// Usual time between two calls to a server.
const ASK_EVERY: Duration = Duration::from_millis(100);
/// Time between two looks of [`until`]. The schedulers do not run more often.
const RETRY_EVERY: Duration = Duration::from_millis(500);
/// Time between two looks at the processes and files of this host.
pub(crate) const LOOK_EVERY: Duration = Duration::from_millis(10);

/// Pauses between two calls to a server.
pub(crate) async fn pause() {
    tokio::time::sleep(ASK_EVERY).await;
}

/// Repeats `look` until it succeeds. That also outlasts a change of the metadata leader.
pub(crate) async fn until<T>(
    seconds: u32,
    mut look: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let wait = Wait::at_most(Duration::from_secs(seconds.into()));
    loop {
        match look().await {
            Ok(found) => return Ok(found),
            Err(error) => {
                ensure!(wait.goes_on_after(RETRY_EVERY).await, "{error:#}: waited={seconds}s")
            }
        }
    }
}

/// A wait with a time limit.
pub(crate) struct Wait {
    deadline: Instant,
}

impl Wait {
    /// Begins now.
    pub(crate) fn at_most(limit: Duration) -> Self {
        Self { deadline: Instant::now() + limit }
    }

    /// Pauses until the next call to a server is due. Returns false at once if the time is over.
    pub(crate) async fn goes_on(&self) -> bool {
        self.goes_on_after(ASK_EVERY).await
    }

    /// Likewise, with a pause of another length.
    pub(crate) async fn goes_on_after(&self, pause: Duration) -> bool {
        let has_time = Instant::now() < self.deadline;
        if has_time {
            tokio::time::sleep(pause).await;
        }
        has_time
    }

    /// Likewise between two looks at this host, for code without a runtime.
    pub(crate) fn goes_on_blocking(&self) -> bool {
        let has_time = Instant::now() < self.deadline;
        if has_time {
            std::thread::sleep(LOOK_EVERY);
        }
        has_time
    }
}
