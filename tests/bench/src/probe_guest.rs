//! Guests that keep sending requests while the gateway is replaced, and the longest time that they
//! had to wait.
//!
//! Called by [`crate::upgrade`]. Failed requests are counted, and the guests continue. Must not
//! know: what happens to the gateway.

use crate::guest;
use anyhow::{Context, anyhow, ensure};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use spline_harness::virtio::{IoBuffer, VirtioDisk};
use spline_harness::wait_until;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Bytes of a request.
const BLOCK: usize = 4096;
/// Time limit for an answer. After this, a guest counts as having lost its disk.
const PATIENCE: Duration = Duration::from_secs(60);

/// How a guest sends requests.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Pattern {
    /// Reads a random block each millisecond, or as soon as the previous read was answered.
    Probe,
    /// Keeps this many writes to random blocks in flight.
    Write {
        /// Requests in flight.
        depth: usize,
    },
}

/// Interval between reads.
const EVERY: Duration = Duration::from_millis(1);

#[derive(Debug, Default)]
struct Shared {
    answered: AtomicU64,
    errors: AtomicU64,
    /// Longest time between two answers since the last query, microseconds.
    longest_us: AtomicU64,
    stop: AtomicBool,
}

/// A guest that sends requests. Call [`finish`](Self::finish): dropping it leaves its thread
/// running.
pub(crate) struct ProbeGuest {
    shared: Arc<Shared>,
    thread: JoinHandle<anyhow::Result<()>>,
}

impl ProbeGuest {
    /// Connects, writes the first `span` bytes of the disk, and continues in its own thread.
    ///
    /// # Errors
    /// Those of the device.
    pub(crate) fn start(socket: &Path, span: u64, pattern: Pattern) -> anyhow::Result<Self> {
        guest::write_whole(socket, span)?;
        let shared = Arc::new(Shared::default());
        let (socket, seen) = (socket.to_owned(), Arc::clone(&shared));
        // The driver can not move to another thread.
        let asks = move || Runner::new(&socket, span, pattern, seen)?.run();
        let thread = std::thread::Builder::new().name("guest".into()).spawn(asks)?;
        Ok(Self { shared, thread })
    }

    /// The longest time between two answers since the last call, or since the start.
    pub(crate) fn take_longest(&self) -> Duration {
        Duration::from_micros(self.shared.longest_us.swap(0, Ordering::AcqRel))
    }

    /// Waits for `count` further answers.
    ///
    /// # Errors
    /// If they do not arrive.
    pub(crate) fn wait_for(&self, count: u64) -> anyhow::Result<()> {
        let wanted = self.shared.answered.load(Ordering::Acquire) + count;
        wait_until("a guest's requests to be answered", PATIENCE, || {
            ensure!(!self.thread.is_finished(), "the guest has ended");
            Ok((self.shared.answered.load(Ordering::Acquire) >= wanted).then_some(()))
        })
    }

    /// Number of failed requests.
    pub(crate) fn errors(&self) -> u64 {
        self.shared.errors.load(Ordering::Acquire)
    }

    /// Stops sending and ends the thread.
    ///
    /// # Errors
    /// Those of the device.
    pub(crate) fn finish(self) -> anyhow::Result<()> {
        self.shared.stop.store(true, Ordering::Release);
        self.thread.join().map_err(|_| anyhow!("a guest's thread panicked"))?
    }
}

struct Runner {
    disk: VirtioDisk,
    buffers: Vec<IoBuffer>,
    pattern: Pattern,
    blocks: u64,
    random: StdRng,
    shared: Arc<Shared>,
}

impl Runner {
    fn new(
        socket: &Path,
        span: u64,
        pattern: Pattern,
        shared: Arc<Shared>,
    ) -> anyhow::Result<Self> {
        let depth = match pattern {
            Pattern::Probe => 1,
            Pattern::Write { depth } => depth,
        };
        let disk = VirtioDisk::open(socket, guest::options(depth * BLOCK))?;
        let buffers = (0..depth)
            .map(|slot| disk.buffer(slot * BLOCK, &[BLOCK]))
            .collect::<anyhow::Result<_>>()?;
        let (blocks, random) = (span / BLOCK as u64, StdRng::seed_from_u64(0x5eed));
        Ok(Self { disk, buffers, pattern, blocks, random, shared })
    }

    fn run(mut self) -> anyhow::Result<()> {
        let (mut answers, mut in_flight) = (Vec::new(), self.buffers.len());
        (0..in_flight).for_each(|slot| self.ask(slot));
        let (mut last, mut due) = (Instant::now(), Instant::now());

        while in_flight > 0 {
            answers.clear();
            self.disk.reap(0, 1, PATIENCE, &mut answers).context("a guest got no answer")?;
            let now = Instant::now();
            self.shared.longest_us.fetch_max((now - last).as_micros() as u64, Ordering::AcqRel);
            last = now;
            for answer in &answers {
                self.shared.errors.fetch_add(u64::from(answer.result != 0), Ordering::AcqRel);
            }
            self.shared.answered.fetch_add(answers.len() as u64, Ordering::AcqRel);
            if self.shared.stop.load(Ordering::Acquire) {
                in_flight -= answers.len();
                continue;
            }
            if matches!(self.pattern, Pattern::Probe) {
                // Missed reads are not repeated: there is only one at a time.
                due = (due + EVERY).max(now);
                std::thread::sleep(due - now);
            }
            answers.iter().for_each(|answer| self.ask(answer.tag));
        }
        Ok(())
    }

    fn ask(&mut self, slot: usize) {
        let offset = self.random.random_range(0..self.blocks) * BLOCK as u64;
        match self.pattern {
            Pattern::Probe => self.disk.read(0, offset, &self.buffers[slot], slot),
            Pattern::Write { .. } => self.disk.write(0, offset, &self.buffers[slot], slot),
        }
    }
}
