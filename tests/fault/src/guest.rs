//! The workload of [`workload`](crate::workload) as a guest sends it: over virtqueues, with its
//! data in its own memory.
//!
//! A guest's disk never reconnects, so a missing answer is a defect. So is an error, unless another
//! gateway has the volume or a disk is full.

use crate::block;
use crate::history::History;
use crate::in_flight::{BLOCKS, EXPORT_BYTES, InFlight, offset};
use crate::load_thread::{LoadThread, RECOVERY_LIMIT};
use crate::workload::DEPTH;
use anyhow::{Context, ensure};
use spline_harness::virtio::{IoBuffer, OpenOptions, VirtioDisk};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Input/output error. A guest gets no special error for a lost session or a full disk.
const EIO: i32 = -5;

/// What only a guest shares with its test.
#[derive(Debug, Default)]
pub struct GuestState {
    /// Longest time that the guest has waited for an answer, microseconds.
    longest_gap: AtomicU64,
}

/// A running workload of a guest.
pub type GuestLoad = LoadThread<GuestState>;

impl GuestLoad {
    /// Starts with the socket of an export. `seed` determines the order of blocks.
    pub fn start(socket: &Path, history: History, seed: u64) -> Self {
        let socket = socket.to_owned();
        Self::spawn("guest's workload", move |control, shared| {
            Runner::new(&socket, InFlight::new(DEPTH, history, seed, control), shared)?.run()
        })
    }

    /// Longest time that the guest, with its queue full, has waited for an answer so far.
    pub fn longest_gap(&self) -> Duration {
        Duration::from_micros(self.shared.longest_gap.load(Ordering::Acquire))
    }
}

struct Runner {
    disk: VirtioDisk,
    /// The buffer of each request.
    buffers: Vec<IoBuffer>,
    requests: InFlight,
    shared: Arc<GuestState>,
}

impl Runner {
    fn new(socket: &Path, requests: InFlight, shared: Arc<GuestState>) -> anyhow::Result<Self> {
        let options = OpenOptions {
            queues: 1,
            queue_size: 128,
            read_only: false,
            memory: DEPTH * block::BYTES,
        };
        let disk = VirtioDisk::open(socket, options)?;
        ensure!(
            disk.properties().size >= EXPORT_BYTES,
            "disk is too small: bytes={}",
            disk.properties().size
        );
        let buffer = |at| disk.buffer(at * block::BYTES, &[block::BYTES]);
        let buffers = (0..DEPTH).map(buffer).collect::<anyhow::Result<_>>()?;
        Ok(Self { disk, buffers, requests, shared })
    }

    fn run(mut self) -> anyhow::Result<History> {
        for tag in 0..DEPTH {
            self.issue(tag)?;
        }

        let (mut answers, mut last, mut is_over) = (Vec::new(), Instant::now(), false);
        while !self.requests.is_empty() {
            self.disk.reap(0, 1, RECOVERY_LIMIT, &mut answers)?;
            let gap = std::mem::replace(&mut last, Instant::now()).elapsed().as_micros() as u64;
            self.shared.longest_gap.fetch_max(gap, Ordering::AcqRel);
            for answer in std::mem::take(&mut answers) {
                ensure!(
                    matches!(answer.result, 0 | EIO),
                    "guest got an error: result={}",
                    answer.result
                );
                if answer.result != EIO || !self.requests.end_if_disk_full(answer.tag) {
                    if self.requests.end_if_fenced(answer.tag, answer.result == EIO)? {
                        is_over = true;
                        continue;
                    }
                    self.complete(answer.tag)?;
                }
                if !is_over && !self.requests.is_stopped() {
                    self.issue(answer.tag)?;
                }
            }
        }
        if is_over {
            return Ok(self.requests.history);
        }

        for number in 0..BLOCKS {
            self.requests.begin_read(0, number);
            self.disk.read(0, offset(number), &self.buffers[0], 0);
            self.disk.reap(0, 1, RECOVERY_LIMIT, &mut answers)?;
            let answer = answers.pop().context("an answer")?;
            ensure!(answer.result == 0 && answers.is_empty(), "answer={answer:?}");
            self.complete(0)?;
        }
        Ok(self.requests.history)
    }

    fn issue(&mut self, tag: usize) -> anyhow::Result<()> {
        match self.requests.begin(tag) {
            (block, None) => self.disk.read(0, offset(block), &self.buffers[tag], tag),
            (block, Some(data)) => {
                self.disk.fill(tag * block::BYTES, &data)?;
                self.disk.write(0, offset(block), &self.buffers[tag], tag);
            }
        }
        Ok(())
    }

    fn complete(&mut self, tag: usize) -> anyhow::Result<()> {
        let mut bytes = Vec::new();
        if self.requests.get(tag)?.is_read {
            bytes.resize(block::BYTES, 0);
            self.disk.take(tag * block::BYTES, &mut bytes)?;
        }
        self.requests.complete(tag, &bytes)
    }
}
