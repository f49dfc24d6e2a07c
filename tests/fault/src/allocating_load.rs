//! A client that keeps needing the metadata servers: it writes to one new segment after the other.
//! In between it reads and writes older segments, also chunks of them that were never written. If a
//! segment is allocated twice, or forgotten, a block shows an old version.

use crate::history::History;
use crate::wait::join;
use crate::{block, eventually};
use anyhow::{Context, anyhow, bail, ensure};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use spline_harness::Export;
use spline_harness::nbd::Connection;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

/// Segments of the volume: enough for hours.
const SEGMENTS: usize = 4096;
/// Size that the export must have.
pub const EXPORT_BYTES: u64 = (SEGMENTS as u64) << 30;
/// Blocks of a segment, each at the start of a chunk: one for each of its copysets.
const BLOCKS: usize = 3;
/// While nobody waits for segments, the time between two grows by this much with each. So a slow
/// machine does not get ever more data to move, which would make it slower still.
const PAUSE_STEP: Duration = Duration::from_millis(25);

/// A running workload.
pub struct AllocatingLoad {
    segments: Arc<AtomicUsize>,
    /// A message ends a pause. The end of the channel ends the workload.
    hurry: Sender<()>,
    thread: JoinHandle<anyhow::Result<AllocatedBlocks>>,
}

impl AllocatingLoad {
    /// Starts with an export that was never written. `seed` determines the requests.
    ///
    /// # Errors
    /// If the export does not serve.
    pub fn start(export: &Export, seed: u64) -> anyhow::Result<Self> {
        let client = export.connect()?;
        let (segments, (hurry, hurried)) = (Arc::new(AtomicUsize::new(0)), channel());
        let spread = AllocatedBlocks {
            history: History::new(SEGMENTS * BLOCKS),
            segments: Arc::clone(&segments),
        };
        let thread = std::thread::spawn(move || {
            // Callers that wait for progress only see that there is none.
            spread
                .run(client, seed, &hurried)
                .inspect_err(|error| eprintln!("spread workload: {error:#}"))
        });
        Ok(Self { segments, hurry, thread })
    }

    /// Segments that were allocated so far.
    pub fn segments(&self) -> usize {
        self.segments.load(Ordering::Acquire)
    }

    /// Waits until a segment is allocated that was not yet asked for.
    ///
    /// # Errors
    /// If that takes too long, or the workload has found a defect.
    pub fn wait_for_allocation(&self) -> anyhow::Result<()> {
        let wanted = self.segments() + 2;
        (0..2).try_for_each(|_| self.hurry.send(())).context("workload ended")?;
        eventually("a segment to be allocated", || {
            Ok(self.segments() >= wanted || self.thread.is_finished())
        })?;
        ensure!(!self.thread.is_finished(), "workload ended: segments={}", self.segments());
        Ok(())
    }

    /// Stops sending, and returns what was written.
    ///
    /// # Errors
    /// The defect that the workload has found.
    pub fn finish(self) -> anyhow::Result<AllocatedBlocks> {
        drop(self.hurry);
        join("the last allocation", self.thread)
    }
}

/// What the blocks of the workload may contain.
pub struct AllocatedBlocks {
    history: History,
    segments: Arc<AtomicUsize>,
}

impl AllocatedBlocks {
    /// Reads the blocks of all allocated segments and checks them against the history.
    ///
    /// # Errors
    /// The first block with a wrong version.
    pub fn verify(&mut self, export: &Export) -> anyhow::Result<()> {
        let mut client = export.connect()?;
        (0..self.segments.load(Ordering::Acquire) * BLOCKS)
            .try_for_each(|number| self.read(&mut client, number))
    }

    fn run(
        mut self,
        mut client: Connection,
        seed: u64,
        hurried: &Receiver<()>,
    ) -> anyhow::Result<Self> {
        let mut random = StdRng::seed_from_u64(seed);
        for segment in 0..SEGMENTS {
            let end = (segment + 1) * BLOCKS;
            self.write(&mut client, random.random_range(end - BLOCKS..end))?;
            self.segments.fetch_add(1, Ordering::AcqRel);
            let older = random.random_range(0..end);
            self.read(&mut client, older)?;
            self.write(&mut client, older)?;
            if hurried.recv_timeout(PAUSE_STEP * segment as u32)
                == Err(RecvTimeoutError::Disconnected)
            {
                return Ok(self);
            }
        }
        bail!("the test must take a new volume earlier: segments={SEGMENTS}")
    }

    fn write(&mut self, client: &mut Connection, number: usize) -> anyhow::Result<()> {
        let data = block::fill(number as u64, self.history.begin_write(number));
        client.write(offset(number), &data)?;
        self.history.acknowledged(number);
        Ok(())
    }

    fn read(&mut self, client: &mut Connection, number: usize) -> anyhow::Result<()> {
        let data = client.read(offset(number), block::BYTES as u32)?;
        let checked = block::read(number as u64, &data)
            .and_then(|version| self.history.read(number, version));
        checked.map_err(|error| anyhow!("{error} segment={}", number / BLOCKS))
    }
}

fn offset(number: usize) -> u64 {
    (((number / BLOCKS) as u64) << 30) + (((number % BLOCKS) as u64) << 24)
}
