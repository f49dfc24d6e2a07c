//! The engine for hosts that forbid io_uring: a few threads that make blocking system calls.

use crate::request::{Operation, PendingRequests, Request};
use rustix::io::{ReadWriteFlags, pread, pwritev2, retry_on_intr};
use std::io::{self, IoSlice};
use std::sync::{Arc, Mutex, mpsc};
use std::thread::JoinHandle;
use tokio::sync::mpsc::UnboundedReceiver;

/// Threads for all requests but the urgent ones, which have one of their own.
const THREADS: usize = 4;

/// The threads. Dropping them waits for the requests that they have taken.
pub(crate) struct Pool {
    urgent: Lane,
    others: Lane,
}

struct Lane {
    requests: Option<mpsc::Sender<Request>>,
    threads: Vec<JoinHandle<()>>,
}

impl Pool {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self { urgent: Lane::new(1)?, others: Lane::new(THREADS)? })
    }

    /// Serves requests until it is dropped.
    pub(crate) async fn run(self, waiting: PendingRequests) {
        tokio::join!(self.urgent.run(waiting.urgent), self.others.run(waiting.others));
    }
}

impl Lane {
    fn new(threads: usize) -> io::Result<Self> {
        let (requests, waiting) = mpsc::channel();
        let waiting = Arc::new(Mutex::new(waiting));
        let start = |_| {
            let waiting = Arc::clone(&waiting);
            let next = move || waiting.lock().ok()?.recv().ok();
            std::thread::Builder::new()
                .name("disk".into())
                .spawn(move || std::iter::from_fn(next).for_each(execute))
        };
        Ok(Self {
            threads: (0..threads).map(start).collect::<io::Result<_>>()?,
            requests: Some(requests),
        })
    }

    async fn run(&self, mut waiting: UnboundedReceiver<Request>) {
        while let Some((request, threads)) = waiting.recv().await.zip(self.requests.as_ref()) {
            // A request that is not taken drops its sender.
            let _ = threads.send(request);
        }
    }
}

impl Drop for Lane {
    fn drop(&mut self) {
        self.requests = None;
        // A panic has been reported already.
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

fn execute(mut request: Request) {
    let Request { file, at, operation, .. } = &mut request;
    let result = retry_on_intr(|| match operation {
        Operation::Read { into, bytes } => {
            pread(&**file, into.spare(*bytes), *at).map(|(read, _)| read.len())
        }
        Operation::Write { data, is_durable } => {
            let flags = if *is_durable { ReadWriteFlags::DSYNC } else { ReadWriteFlags::empty() };
            pwritev2(&**file, &[IoSlice::new(data)], *at, flags)
        }
        Operation::Sync => rustix::fs::fdatasync(&**file).map(|()| 0),
    });

    // SAFETY: this is what the kernel has read into the spare memory.
    unsafe { request.complete(result.map_err(Into::into)) };
}
