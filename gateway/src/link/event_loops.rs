//! The threads on which links are served. A link, its requests and their connections to the
//! chunkservers stay on one thread, so no request wakes a second one.
//!
//! Used wherever a link begins. Must not know: what a link does.

use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::{Builder, Handle};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Shorter than the timeout of a request to a chunkserver.
const TICK: Duration = Duration::from_secs(1);

/// The threads. By default there are none, and links run on the runtime that starts them.
#[derive(Default)]
pub(crate) struct EventLoops(Vec<Arc<Handle>>);

impl EventLoops {
    /// Starts the threads. They end with the runtime that calls this.
    ///
    /// # Errors
    /// If the process may have no more threads or open files.
    pub(crate) fn start(threads: usize) -> io::Result<Self> {
        let stop = CancellationToken::new();
        let running = stop.clone().drop_guard();

        let start = |_| {
            let (stop, (started, outcome)) = (stop.clone(), std::sync::mpsc::channel());
            // The receiver waits for the one message.
            let run = move || match Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => {
                    drop(started.send(Ok(Arc::new(runtime.handle().clone()))));
                    runtime.block_on(stop.run_until_cancelled(tick()));
                }
                Err(error) => drop(started.send(Err(error))),
            };
            std::thread::Builder::new().name("links".into()).spawn(run)?;
            outcome.recv().map_err(io::Error::other)?
        };
        let loops = (0..threads).map(start).collect::<io::Result<_>>()?;

        tokio::spawn(async move {
            let _running = running;
            std::future::pending::<()>().await;
        });
        Ok(Self(loops))
    }

    /// Runs a link as one of `tasks`, on the thread that has the fewest. It must register its
    /// sockets there.
    pub(crate) fn spawn(
        &self,
        tasks: &TaskTracker,
        link: impl Future<Output = ()> + Send + 'static,
    ) {
        let Some(thread) = self.0.iter().min_by_key(|thread| Arc::strong_count(thread)) else {
            return drop(tasks.spawn(link));
        };
        let counted = Arc::clone(thread);
        let link = async move {
            link.await;
            drop(counted);
        };
        tasks.spawn_on(link, thread);
    }
}

/// Keeps a timer set. tokio interrupts its own poller whenever a new timer is the earliest, which
/// would cost each lone request two system calls and a context switch.
async fn tick() {
    loop {
        tokio::time::sleep(TICK).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    #[tokio::test]
    async fn links_are_spread_over_the_threads() {
        let (loops, tasks, end) =
            (EventLoops::start(3).expect("starts"), TaskTracker::new(), CancellationToken::new());
        let (tell, mut told) = tokio::sync::mpsc::unbounded_channel();
        let mut threads = HashSet::from([std::thread::current().id()]);
        for _ in &loops.0 {
            let (tell, end) = (tell.clone(), end.clone());
            loops.spawn(&tasks, async move {
                tell.send(std::thread::current().id()).expect("is waited for");
                end.cancelled().await;
            });
            assert!(threads.insert(told.recv().await.expect("runs")));
        }
    }
}
