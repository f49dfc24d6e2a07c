//! The workload of [`workload`](crate::workload) as a guest sends it: over virtqueues, with its
//! data in its own memory.
//!
//! A guest's disk never reconnects, so a missing answer is a defect. So is an error, unless another
//! gateway has the volume or a disk is full.

use crate::block;
use crate::history::History;
use crate::room::Room;
use crate::tenure::Tenure;
use crate::workload::{BLOCKS, DEPTH, EXPORT_BYTES, RECOVERY_LIMIT, offset};
use anyhow::{Context, bail, ensure};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use spline_harness::virtio::{Slot, VirtioDisk, Wish};
use spline_harness::wait_until;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Input/output error. A guest gets no special error for a lost session or a full disk.
const EIO: i32 = -5;

#[derive(Debug, Default)]
struct Told {
    answered: AtomicU64,
    /// Longest time that the guest has waited for an answer, microseconds.
    longest_gap: AtomicU64,
    stop: AtomicBool,
    tenure: Tenure,
    room: Room,
}

/// A running workload of a guest.
pub struct GuestLoad {
    told: Arc<Told>,
    thread: JoinHandle<anyhow::Result<History>>,
}

impl GuestLoad {
    /// Starts with the socket of an export. `seed` determines the order of blocks.
    pub fn start(socket: &Path, history: History, seed: u64) -> Self {
        let told = Arc::new(Told::default());
        let (socket, seen) = (socket.to_owned(), Arc::clone(&told));
        let thread = std::thread::spawn(move || {
            let outcome = Runner::new(socket, history, seed, seen).and_then(Runner::run);
            if let Err(error) = &outcome {
                // Callers that wait for progress only see that there is none.
                eprintln!("guest's workload: {error:#}");
            }
            outcome
        });
        Self { told, thread }
    }

    /// Decides whether its writes may be refused.
    pub fn room(&self) -> &Room {
        &self.told.room
    }

    /// Waits for `count` further answers.
    ///
    /// # Errors
    /// If they take too long, or the workload has found a defect.
    pub fn wait_for_progress(&self, count: u64) -> anyhow::Result<()> {
        let answered = || self.told.answered.load(Ordering::Acquire);
        let wanted = answered() + count;
        wait_until("a guest's requests to be answered", RECOVERY_LIMIT, || {
            Ok((answered() >= wanted || self.thread.is_finished()).then_some(()))
        })?;
        ensure!(answered() >= wanted, "workload ended: answered={}", answered());
        Ok(())
    }

    /// See [`Workload::threaten`](crate::workload::Workload::threaten).
    pub fn threaten(&self) {
        self.told.tenure.threaten();
    }

    /// See [`Workload::end_of_tenure`](crate::workload::Workload::end_of_tenure).
    ///
    /// # Errors
    /// As there.
    pub fn end_of_tenure(self) -> anyhow::Result<History> {
        self.told.tenure.end(Instant::now());
        wait_until("the session to be over", RECOVERY_LIMIT, || {
            Ok(self.thread.is_finished().then_some(()))
        })?;
        self.join()
    }

    /// Longest time that the guest, with its queue full, has waited for an answer so far.
    pub fn longest_gap(&self) -> Duration {
        Duration::from_micros(self.told.longest_gap.load(Ordering::Acquire))
    }

    /// Begins [`Self::finish`] without waiting for it.
    pub fn stop(&self) {
        self.told.stop.store(true, Ordering::Release);
    }

    /// Stops sending, waits for all answers, reads all blocks and returns the history.
    ///
    /// # Errors
    /// The defect that the workload has found.
    pub fn finish(self) -> anyhow::Result<History> {
        self.stop();
        self.join()
    }

    fn join(self) -> anyhow::Result<History> {
        match self.thread.join() {
            Ok(outcome) => outcome,
            Err(_) => bail!("workload panicked"),
        }
    }
}

#[derive(Clone, Copy)]
struct Request {
    block: usize,
    is_read: bool,
    sent: Instant,
}

struct Runner {
    disk: VirtioDisk,
    /// The buffer of each request.
    places: Vec<Slot>,
    requests: Vec<Option<Request>>,
    history: History,
    random: StdRng,
    told: Arc<Told>,
}

impl Runner {
    fn new(socket: PathBuf, history: History, seed: u64, told: Arc<Told>) -> anyhow::Result<Self> {
        let wish =
            Wish { queues: 1, queue_size: 128, read_only: false, memory: DEPTH * block::BYTES };
        let disk = VirtioDisk::open(&socket, wish)?;
        ensure!(
            disk.facts().size >= EXPORT_BYTES,
            "disk is too small: bytes={}",
            disk.facts().size
        );
        let place = |at| disk.slot(at * block::BYTES, &[block::BYTES]);
        let places = (0..DEPTH).map(place).collect::<anyhow::Result<_>>()?;
        let random = StdRng::seed_from_u64(seed);
        Ok(Self { disk, places, requests: vec![None; DEPTH], history, random, told })
    }

    fn run(mut self) -> anyhow::Result<History> {
        for slot in 0..DEPTH {
            self.issue(slot)?;
        }
        let (mut answers, mut last, mut is_over) = (Vec::new(), Instant::now(), false);
        while self.requests.iter().any(Option::is_some) {
            self.disk.reap(0, 1, RECOVERY_LIMIT, &mut answers)?;
            let gap = std::mem::replace(&mut last, Instant::now()).elapsed().as_micros() as u64;
            self.told.longest_gap.fetch_max(gap, Ordering::AcqRel);
            for answer in std::mem::take(&mut answers) {
                ensure!(
                    matches!(answer.result, 0 | EIO),
                    "guest got an error: result={}",
                    answer.result
                );
                if answer.result != EIO || !self.found_no_room(answer.tag) {
                    if self.refused(answer.tag, answer.result == EIO)? {
                        is_over = true;
                        continue;
                    }
                    self.complete(answer.tag)?;
                }
                if !is_over && !self.told.stop.load(Ordering::Acquire) {
                    self.issue(answer.tag)?;
                }
            }
        }
        if is_over {
            return Ok(self.history);
        }
        for number in 0..BLOCKS {
            self.read(0, number);
            self.disk.reap(0, 1, RECOVERY_LIMIT, &mut answers)?;
            let answer = answers.pop().context("an answer")?;
            ensure!(answer.result == 0 && answers.is_empty(), "answer={answer:?}");
            self.complete(0)?;
        }
        Ok(self.history)
    }

    fn read(&mut self, slot: usize, block: usize) {
        self.requests[slot] = Some(Request { block, is_read: true, sent: Instant::now() });
        self.disk.read(0, offset(block), &self.places[slot], slot);
    }

    /// Sends a request for a block that has none in flight. Two of three are writes.
    fn issue(&mut self, slot: usize) -> anyhow::Result<()> {
        let block = loop {
            let block = self.random.random_range(0..BLOCKS);
            if !self.requests.iter().flatten().any(|request| request.block == block) {
                break block;
            }
        };
        if self.random.random_range(0..3) == 0 {
            self.read(slot, block);
            return Ok(());
        }
        let data = block::fill(block as u64, self.history.begin_write(block));
        self.disk.fill(slot * block::BYTES, &data)?;
        self.requests[slot] = Some(Request { block, is_read: false, sent: Instant::now() });
        self.disk.write(0, offset(block), &self.places[slot], slot);
        Ok(())
    }

    /// Ends a failed request if a full disk explains that. Returns whether it does.
    fn found_no_room(&mut self, slot: usize) -> bool {
        let is_excused =
            |request: &mut Request| !request.is_read && self.told.room.excuses(request.sent);
        let Some(request) = self.requests.get_mut(slot).and_then(|place| place.take_if(is_excused))
        else {
            return false;
        };
        self.history.refused(request.block);
        self.told.answered.fetch_add(1, Ordering::AcqRel);
        true
    }

    /// Whether an answer means that the session is lost. That request may have been carried out or
    /// not.
    fn refused(&mut self, slot: usize, failed: bool) -> anyhow::Result<bool> {
        let place = self.requests.get_mut(slot).context("unknown tag")?;
        let request = place.context("answered twice: complete_once")?;
        if !self.told.tenure.judge(request.sent, failed).map_err(anyhow::Error::msg)? {
            return Ok(false);
        }
        *place = None;
        if !request.is_read {
            self.history.lost(request.block);
        }
        Ok(true)
    }

    fn complete(&mut self, slot: usize) -> anyhow::Result<()> {
        let request = self.requests.get_mut(slot).and_then(Option::take);
        let Request { block, is_read, .. } = request.context("answered twice: complete_once")?;
        if is_read {
            let mut bytes = vec![0; block::BYTES];
            self.disk.take(slot * block::BYTES, &mut bytes)?;
            let version = block::read(block as u64, &bytes).map_err(anyhow::Error::msg)?;
            self.history.read(block, version).map_err(anyhow::Error::msg)?;
        } else {
            self.history.acknowledged(block);
        }
        self.told.answered.fetch_add(1, Ordering::AcqRel);
        Ok(())
    }
}
