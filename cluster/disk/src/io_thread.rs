//! The IO thread: a runtime on which a server's connections, log and store run, so that a request
//! never changes threads.

use crate::DiskQueue;
use crate::thread_pool_engine::Pool;
use crate::uring_engine::{Ring, Wakeup};
use std::io;
use std::sync::{Arc, Once};
use std::thread::JoinHandle;
use tokio::runtime::Builder;
use tokio::sync::oneshot;

/// Threads for what the queue does not do, such as opening and renaming files.
const BLOCKING_THREADS: usize = 2;
/// Most tasks that run before the thread polls its sockets again. A round of writes takes more than
/// the default of tokio.
const TASKS_PER_POLL: u32 = 256;

/// What executes the requests of a [`DiskQueue`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Engine {
    /// io_uring; threads if the host forbids it.
    IoUring,
    /// A small pool of threads.
    Threads,
}

/// A running IO thread. Dropping it drops its tasks, and waits for the requests that the disk has.
pub struct IoThread {
    queue: DiskQueue,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl IoThread {
    /// Starts a thread of this name.
    ///
    /// # Errors
    /// If the process may have no more threads or open files.
    pub fn start(name: &str, engine: Engine) -> io::Result<Self> {
        let wakeup = Arc::<Wakeup>::default();
        let after_poll = Arc::clone(&wakeup);
        let runtime = Builder::new_current_thread()
            .enable_all()
            .event_interval(TASKS_PER_POLL)
            .thread_name("files")
            .max_blocking_threads(BLOCKING_THREADS)
            .on_thread_unpark(move || after_poll.after_poll())
            .build()?;
        let (queue, waiting) = DiskQueue::new(runtime.handle().clone());

        let ring = (engine == Engine::IoUring).then(|| Ring::new(Arc::clone(&queue.metrics)));
        if let Some(ring) = ring.and_then(|ring| ring.inspect_err(warn_of_fallback).ok()) {
            queue.metrics.io_uring.set(1);
            runtime.spawn(async move {
                let error = ring.run(waiting, wakeup).await;
                tracing::error!(%error, "io_uring accepts no more requests");
            });
        } else {
            match Pool::new() {
                Ok(pool) => drop(runtime.spawn(pool.run(waiting))),
                Err(error) => {
                    // The caller may be a task, in which no runtime may be dropped.
                    runtime.shutdown_background();
                    return Err(error);
                }
            }
        }

        let (stop, stopped) = oneshot::channel::<()>();
        let thread = std::thread::Builder::new()
            .name(name.into())
            .spawn(move || drop(runtime.block_on(stopped)))?;
        Ok(Self { queue, stop: Some(stop), thread: Some(thread) })
    }

    /// Its queue.
    pub fn queue(&self) -> &DiskQueue {
        &self.queue
    }
}

impl Drop for IoThread {
    fn drop(&mut self) {
        self.stop = None;
        let is_other =
            |thread: &JoinHandle<()>| thread.thread().id() != std::thread::current().id();
        if self.thread.take().filter(is_other).is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("the IO thread has panicked");
        }
    }
}

fn warn_of_fallback(error: &io::Error) {
    static WARNED: Once = Once::new();
    WARNED.call_once(|| {
        tracing::warn!(
            %error,
            "io_uring is not available, a slower pool of threads does the disk IO; see \
             kernel.io_uring_disabled and the container's seccomp profile"
        );
    });
}
