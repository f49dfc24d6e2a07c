//! Large writes, small writes into them, discards and reads, on an export whose nebd is not killed.
//!
//! Each lane is a thread with its own connection, blocks and history, and one request at a time.
//! Its blocks lie on both sides of the border between two chunks. So some requests are split, and
//! neighbouring lanes change one chunk at the same time.

use crate::free_space::FreeSpace;
use crate::history::History;
use crate::{block, eventually};
use anyhow::{Context, anyhow, bail, ensure};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use spline_harness::Export;
use spline_harness::nbd::{Connection, Kind, errno};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Instant;

const LANES: u64 = 3;
const CHUNK_BYTES: u64 = 16 << 20;
/// Blocks of a part: the 64 KiB in which space is taken and given back.
const PART: usize = 16;
/// Parts of a lane: few, so that most of what is written is read before it is replaced.
const PARTS: usize = 48;
const BLOCKS: usize = PARTS * PART;
/// Most parts of a usual request.
const PARTS_MAX: usize = 8;
/// The workload uses so many bytes at the start of its export.
pub const USED_BYTES: u64 = (LANES + 1) * CHUNK_BYTES;

#[derive(Debug, Default)]
struct Shared {
    answered: AtomicU64,
    written: AtomicU64,
    refused: AtomicU64,
    stop: AtomicBool,
    free_space: FreeSpace,
}

/// A running workload.
pub struct LargeLoad {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<anyhow::Result<Lane>>>,
}

impl LargeLoad {
    /// Starts with an export that was never written. `seed` determines the requests.
    ///
    /// # Errors
    /// If the export does not serve.
    pub fn start(export: &Export, seed: u64) -> anyhow::Result<Self> {
        let shared = Arc::new(Shared::default());
        let mut threads = Vec::new();
        for number in 1..=LANES {
            let (client, shared) = (export.connect()?, Arc::clone(&shared));
            let first = number * CHUNK_BYTES / block::BYTES as u64 - BLOCKS as u64 / 2;
            let lane = Lane { first, history: History::new(BLOCKS) };
            let random = StdRng::seed_from_u64(seed.wrapping_add(number));
            threads.push(std::thread::spawn(move || {
                // Callers that wait for progress only see that there is none.
                lane.run(client, random, &shared)
                    .inspect_err(|error| eprintln!("large workload: {error:#}"))
            }));
        }
        Ok(Self { shared, threads })
    }

    /// Decides whether its writes may be refused.
    pub fn free_space(&self) -> &FreeSpace {
        &self.shared.free_space
    }

    /// Bytes of all acknowledged writes.
    pub fn written(&self) -> u64 {
        self.shared.written.load(Ordering::Acquire)
    }

    /// Number of requests that were refused because a disk was full.
    pub fn refused(&self) -> u64 {
        self.shared.refused.load(Ordering::Acquire)
    }

    /// Waits for `count` further answers.
    ///
    /// # Errors
    /// If they take too long, or the workload has found a defect.
    pub fn wait_for_progress(&self, count: u64) -> anyhow::Result<()> {
        let answered = || self.shared.answered.load(Ordering::Acquire);
        let has_ended = || self.threads.iter().any(JoinHandle::is_finished);
        let wanted = answered() + count;
        eventually("large requests to be answered", || Ok(answered() >= wanted || has_ended()))?;
        ensure!(!has_ended(), "workload ended: answered={}", answered());
        Ok(())
    }

    /// Stops sending, reads all blocks and returns the lanes.
    ///
    /// # Errors
    /// The defect that the workload has found.
    pub fn finish(self) -> anyhow::Result<Vec<Lane>> {
        self.shared.stop.store(true, Ordering::Release);
        eventually("the last large requests to be answered", || {
            Ok(self.threads.iter().all(JoinHandle::is_finished))
        })?;
        self.threads
            .into_iter()
            .map(|lane| lane.join().map_err(|_| anyhow!("workload panicked"))?)
            .collect()
    }
}

/// The blocks of one thread, and what they may contain.
pub struct Lane {
    /// The number of its first block in the export.
    first: u64,
    history: History,
}

impl Lane {
    /// Reads every block once and checks it against the history.
    ///
    /// # Errors
    /// The first block with a wrong version.
    pub fn verify(&mut self, export: &Export) -> anyhow::Result<()> {
        self.read(&mut export.connect()?, 0..BLOCKS)
    }

    fn run(
        mut self,
        mut client: Connection,
        mut random: StdRng,
        shared: &Shared,
    ) -> anyhow::Result<Self> {
        let mut recent = 0..BLOCKS;
        while !shared.stop.load(Ordering::Acquire) {
            let (kind, blocks) = choose(&mut random, &recent);
            match kind {
                Kind::Read => self.read(&mut client, blocks.clone()),
                _ => self.change(&mut client, kind, blocks.clone(), shared),
            }
            .with_context(|| format!("kind={kind:?} first={} blocks={blocks:?}", self.first))?;
            if kind == Kind::Write && blocks.len() >= PART {
                recent = blocks;
            }
            shared.answered.fetch_add(1, Ordering::AcqRel);
        }
        self.read(&mut client, 0..BLOCKS)?;
        Ok(self)
    }

    /// Offset and length of some blocks.
    fn range_of(&self, blocks: &Range<usize>) -> (u64, u32) {
        (
            (self.first + blocks.start as u64) * block::BYTES as u64,
            (blocks.len() * block::BYTES) as u32,
        )
    }

    fn read(&mut self, client: &mut Connection, blocks: Range<usize>) -> anyhow::Result<()> {
        let (offset, length) = self.range_of(&blocks);
        let data = client.read(offset, length)?;
        for (number, bytes) in blocks.zip(data.as_chunks::<{ block::BYTES }>().0) {
            let version =
                block::read(self.first + number as u64, bytes).map_err(anyhow::Error::msg)?;
            self.history.read(number, version).map_err(anyhow::Error::msg)?;
        }
        Ok(())
    }

    fn change(
        &mut self,
        client: &mut Connection,
        kind: Kind,
        blocks: Range<usize>,
        shared: &Shared,
    ) -> anyhow::Result<()> {
        let mut data = Vec::new();
        for number in blocks.clone() {
            match kind {
                Kind::Write => data.extend(block::fill(
                    self.first + number as u64,
                    self.history.begin_write(number),
                )),
                _ => self.history.begin_zeroing(number),
            }
        }
        let ((offset, length), sent) = (self.range_of(&blocks), Instant::now());
        match client.call(kind, offset, length, &data)?.0 {
            0 => {
                blocks.for_each(|number| self.history.acknowledged(number));
                shared.written.fetch_add(data.len() as u64, Ordering::AcqRel);
            }
            errno::ENOSPC if shared.free_space.excuses(sent) => {
                blocks.for_each(|number| self.history.refused(number));
                shared.refused.fetch_add(1, Ordering::AcqRel);
            }
            errno => bail!("client got an error: errno={errno}"),
        }
        Ok(())
    }
}

/// The next request. `recent` are the blocks of the last large write, which the log most likely
/// still has.
fn choose(random: &mut StdRng, recent: &Range<usize>) -> (Kind, Range<usize>) {
    let from = |start: usize, length: usize| start..BLOCKS.min(start + length);
    let whole =
        from(random.random_range(0..PARTS) * PART, random.random_range(1..=PARTS_MAX) * PART);
    let ragged = from(random.random_range(0..BLOCKS), random.random_range(1..=PARTS_MAX * PART));
    let small = from(random.random_range(recent.clone()), random.random_range(1..=3));
    match random.random_range(0..100) {
        0..15 => (Kind::Write, whole),
        15..30 => (Kind::Write, ragged),
        30..50 => (Kind::Write, small),
        50..55 => (Kind::Trim, whole),
        55..59 => (Kind::Trim, ragged),
        59..62 => (Kind::Trim, small),
        // The outer chunks are then empty.
        62 => (Kind::Trim, 0..BLOCKS),
        63..65 => (Kind::WriteZeroesNoHole, ragged),
        65..75 => (Kind::Read, recent.clone()),
        _ => (Kind::Read, ragged),
    }
}
