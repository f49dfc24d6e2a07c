//! Threads that execute requests to a lent file with blocking system calls: those that io_uring
//! cannot do, or all of them where io_uring is not available.
//!
//! Used by [`lent_file`](super). Threads start when they are needed and end after [`REST`] without
//! work. `bounded`: [`THREADS_MAX`] threads.

use super::File;
use super::requests::Operation;
use rustix::event::EventfdFlags;
use spline_file::{DiskError, RawPiece, Transfer};
use spline_types::BlockRequest;
use spline_types::lock::Mutex;
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Condvar, PoisonError};
use std::time::Duration;

/// Most threads for one worker or event loop: enough to keep a solid-state disk busy.
const THREADS_MAX: usize = 16;
/// How long a thread waits for more work.
const REST: Duration = Duration::from_secs(5);
/// Stack of a thread, small because it makes system calls and little else.
const STACK_BYTES: usize = 64 << 10;

/// A request for a thread.
#[derive(Debug)]
pub(super) struct Job {
    index: u32,
    request: BlockRequest,
    pieces: Vec<RawPiece>,
    /// With the pipe that tells gateways that something may still run.
    file: Arc<File>,
}

impl Job {
    pub(super) fn new<K>(index: u32, operation: &Operation<K>, file: &Arc<File>) -> Self {
        Self {
            index,
            request: operation.request,
            pieces: operation.pieces.clone(),
            file: Arc::clone(file),
        }
    }
}

/// The threads.
#[derive(Debug)]
pub(super) struct Threads(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    more: Condvar,
    /// Readable when a request has ended.
    doorbell: OwnedFd,
}

#[derive(Debug, Default)]
struct State {
    jobs: VecDeque<Job>,
    ended: Vec<(u32, Result<Transfer, DiskError>)>,
    threads: usize,
    resting: usize,
    /// The owner is gone and gives no more work.
    is_over: bool,
}

impl Shared {
    fn work(&self) {
        let mut state = self.state.lock();
        loop {
            if let Some(job) = state.jobs.pop_front() {
                drop(state);
                let Job { index, request, pieces, file } = job;
                // SAFETY: the thread that gave the job keeps its memory mapped until it is
                // answered; nobody refers to a guest's memory.
                let result =
                    unsafe { file.disk.execute(request.op, request.range, request.fua, &pieces) };
                // The file is released before the answer is given, because the owner may give it
                // back at once.
                drop(file);
                state = self.state.lock();
                state.ended.push((index, result));
                // Writing fails only if the counter is full; then the reader is awake already.
                let _ = rustix::io::write(&self.doorbell, &1u64.to_ne_bytes());
                continue;
            }
            if state.is_over {
                state.threads -= 1;
                return;
            }
            state.resting += 1;
            let (woken, waited) =
                self.more.wait_timeout(state, REST).unwrap_or_else(PoisonError::into_inner);
            state = woken;
            state.resting -= 1;
            if state.jobs.is_empty() && waited.timed_out() {
                state.threads -= 1;
                return;
            }
        }
    }
}

impl Threads {
    pub(super) fn new() -> io::Result<Self> {
        let doorbell = rustix::event::eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        Ok(Self(Arc::new(Shared { state: Mutex::default(), more: Condvar::new(), doorbell })))
    }

    pub(super) fn doorbell(&self) -> BorrowedFd<'_> {
        self.0.doorbell.as_fd()
    }

    pub(super) fn give(&self, job: Job) {
        let mut state = self.0.state.lock();
        state.jobs.push_back(job);
        if state.resting >= state.jobs.len() || state.threads == THREADS_MAX {
            return self.0.more.notify_one();
        }

        let shared = Arc::clone(&self.0);
        let thread = std::thread::Builder::new().name("file-io".into()).stack_size(STACK_BYTES);
        match thread.spawn(move || shared.work()) {
            Ok(_) => state.threads += 1,
            Err(error) if state.threads > 0 => {
                tracing::debug!(%error, "no additional thread for requests to a file")
            }
            Err(error) => {
                tracing::warn!(
                    %error, "no thread for requests to a file, so they hold up other requests"
                );
                // No thread could start, so this one does the work. It returns when nothing is left
                // to do.
                state.threads = 1;
                state.is_over = true;
                drop(state);
                self.0.work();
                self.0.state.lock().is_over = false;
            }
        }
    }

    pub(super) fn has_completions(&self) -> bool {
        !self.0.state.lock().ended.is_empty()
    }

    pub(super) fn take(&self) -> Vec<(u32, Result<Transfer, DiskError>)> {
        std::mem::take(&mut self.0.state.lock().ended)
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        self.0.state.lock().is_over = true;
        self.0.more.notify_all();
    }
}
