//! Random reads and writes of numbered blocks, 32 at a time, on an export whose processes may be
//! killed.
//!
//! One thread owns the history and both halves of the connection. The test watches the number of
//! answers. If nebd itself is killed, the connection ends: the result of unanswered requests is
//! unknown, and a new connection continues.

use crate::block;
use crate::history::History;
use crate::room::Room;
use crate::tenure::Tenure;
use anyhow::{Context, bail, ensure};
use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
use spline_harness::nbd::errno::ENOSPC;
use spline_harness::nbd::{Connection, Kind, Receiver, Sender};
use spline_harness::wait_until;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Requests in flight.
pub const DEPTH: usize = 32;
/// Blocks of the workload.
pub const BLOCKS: usize = 512;
/// Size that the export must have. The blocks are in groups of four, one MiB apart, and so in eight
/// chunks.
pub const EXPORT_BYTES: u64 = (BLOCKS as u64 / 4) << 20;
/// Time limit for a killed process and its clients to recover. This takes far less, but the machine
/// may be slow.
pub const RECOVERY_LIMIT: Duration = Duration::from_secs(90);

/// NBD_ESHUTDOWN: the session is over.
const ESHUTDOWN: u32 = 108;

/// Position of a block.
pub(crate) fn offset(number: usize) -> u64 {
    ((number as u64 / 4) << 20) + (number as u64 % 4) * block::BYTES as u64
}

/// How long a request waited for its answer, including reconnections. This is what a guest notices.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Wait {
    /// When the request was first sent.
    pub since: Instant,
    /// How long it waited.
    pub time: Duration,
}

/// State that the running workload shares.
#[derive(Debug, Default)]
struct Told {
    answered: AtomicU64,
    reconnected: AtomicU64,
    /// The waits of all answered requests.
    waits: Mutex<Vec<Wait>>,
    stop: AtomicBool,
    /// The connection may end, because the test kills nebd.
    nebd_may_die: AtomicBool,
    tenure: Tenure,
    room: Room,
}

impl Told {
    fn waits(&self) -> MutexGuard<'_, Vec<Wait>> {
        self.waits.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A running workload.
pub struct Workload {
    told: Arc<Told>,
    thread: JoinHandle<anyhow::Result<History>>,
}

impl Workload {
    /// Starts with an export. `seed` determines the order of blocks.
    pub fn start(socket: &Path, export: &str, history: History, seed: u64) -> Self {
        Self::start_with(DEPTH, socket, export, history, seed)
    }

    /// Like [`Workload::start`], with this many requests in flight.
    pub fn start_with(
        depth: usize,
        socket: &Path,
        export: &str,
        history: History,
        seed: u64,
    ) -> Self {
        let told = Arc::new(Told::default());
        let runner = Runner {
            socket: socket.to_owned(),
            export: export.to_owned(),
            history,
            random: StdRng::seed_from_u64(seed),
            slots: vec![None; depth],
            waiting_since: None,
            told: Arc::clone(&told),
        };
        let thread = std::thread::spawn(move || {
            let outcome = runner.run();
            if let Err(error) = &outcome {
                // Callers that wait for progress only see that there is none.
                eprintln!("workload: {error:#}");
            }
            outcome
        });
        Self { told, thread }
    }

    /// Requests answered so far.
    pub fn answered(&self) -> u64 {
        self.told.answered.load(Ordering::Acquire)
    }

    /// Number of reconnections.
    pub fn reconnected(&self) -> u64 {
        self.told.reconnected.load(Ordering::Acquire)
    }

    /// Longest wait for an answer so far.
    pub fn longest_wait(&self) -> Duration {
        self.told.waits().iter().map(|wait| wait.time).max().unwrap_or_default()
    }

    /// All waits that have ended since the last call.
    pub fn take_waits(&self) -> Vec<Wait> {
        std::mem::take(&mut *self.told.waits())
    }

    /// From now on, the connection may end.
    pub fn expect_nebd_to_die(&self) {
        self.told.nebd_may_die.store(true, Ordering::Release);
    }

    /// Another gateway is about to open the volume: from now on, errors may say that the session is
    /// lost.
    pub fn threaten(&self) {
        self.told.tenure.threaten();
    }

    /// Another gateway serves the volume from now on. Waits for the error that says so, and for the
    /// answers to all requests in flight. Returns the history, in which these requests may have
    /// been carried out or not.
    ///
    /// # Errors
    /// If a later request is served, or another defect was found.
    pub fn end_of_tenure(self) -> anyhow::Result<History> {
        self.told.tenure.end(Instant::now());
        wait_until("the session to be over", RECOVERY_LIMIT, || {
            Ok(self.thread.is_finished().then_some(()))
        })?;
        self.join()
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
        let wanted = self.answered() + count;
        wait_until("requests to be answered", RECOVERY_LIMIT, || {
            Ok((self.answered() >= wanted || self.thread.is_finished()).then_some(()))
        })?;
        ensure!(self.answered() >= wanted, "workload ended: answered={}", self.answered());
        Ok(())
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

/// Reads every block once and checks it against the history.
///
/// # Errors
/// The first block with a wrong version.
pub fn verify(socket: &Path, export: &str, history: &mut History) -> anyhow::Result<()> {
    let mut connection = Connection::open(socket, export, RECOVERY_LIMIT)?;
    for number in 0..history.blocks() {
        let bytes = connection.succeed(Kind::Read, offset(number), block::BYTES as u32, &[])?;
        let version = block::read(number as u64, &bytes).map_err(anyhow::Error::msg)?;
        history.read(number, version).map_err(anyhow::Error::msg)?;
    }
    connection.close()
}

#[derive(Clone, Copy, Debug)]
struct Request {
    block: usize,
    is_read: bool,
    /// Time when the request was first sent, perhaps over an earlier connection.
    since: Instant,
    sent: Instant,
}

struct Runner {
    socket: PathBuf,
    export: String,
    history: History,
    random: StdRng,
    /// Requests in flight. The cookie is the index.
    slots: Vec<Option<Request>>,
    /// Since when the oldest request of an ended connection has waited. Reset with the next answer.
    waiting_since: Option<Instant>,
    told: Arc<Told>,
}

/// Why a connection is no longer used.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum End {
    /// The workload is finished.
    Done,
    /// Another gateway has the volume.
    Fenced,
    /// The connection has ended, but the workload continues.
    Connection,
}

impl Runner {
    fn run(mut self) -> anyhow::Result<History> {
        loop {
            match self.serve_connection()? {
                End::Connection => _ = self.told.reconnected.fetch_add(1, Ordering::AcqRel),
                End::Fenced => return Ok(self.history),
                End::Done => break,
            }
        }
        verify(&self.socket, &self.export, &mut self.history)?;
        Ok(self.history)
    }

    fn serve_connection(&mut self) -> anyhow::Result<End> {
        let connection = wait_until("a connection", RECOVERY_LIMIT, || {
            Connection::open(&self.socket, &self.export, RECOVERY_LIMIT).map(Some)
        })?;
        ensure!(
            connection.size() >= EXPORT_BYTES,
            "export is too small: bytes={}",
            connection.size()
        );
        let (mut sender, mut receiver) = connection.split()?;
        for slot in 0..self.slots.len() {
            if self.issue(&mut sender, slot).is_err() {
                return self.connection_lost();
            }
        }
        let mut is_over = false;
        while self.slots.iter().any(Option::is_some) {
            let Ok(Some(reply)) = receiver.reply() else { return self.connection_lost() };
            let (errno, slot) = (reply.errno, usize::try_from(reply.cookie)?);
            let is_full = errno == ENOSPC && self.found_no_room(slot);
            ensure!(
                is_full || matches!(errno, 0 | ESHUTDOWN),
                "client got an error: errno={errno} cookie={slot}"
            );
            if !is_full && self.refused(slot, errno == ESHUTDOWN)? {
                is_over = true;
                continue;
            }
            if !is_full && !self.complete(&mut receiver, slot)? {
                return self.connection_lost();
            }
            let goes_on = !is_over && !self.told.stop.load(Ordering::Acquire);
            if goes_on && self.issue(&mut sender, slot).is_err() {
                return self.connection_lost();
            }
        }
        Ok(if is_over { End::Fenced } else { End::Done })
    }

    /// Ends a failed request if a full disk explains that. Returns whether it does.
    fn found_no_room(&mut self, slot: usize) -> bool {
        let is_excused =
            |request: &mut Request| !request.is_read && self.told.room.excuses(request.sent);
        let Some(request) = self.slots.get_mut(slot).and_then(|place| place.take_if(is_excused))
        else {
            return false;
        };
        self.history.refused(request.block);
        self.told.answered.fetch_add(1, Ordering::AcqRel);
        true
    }

    /// Whether an answer means that the session is lost. That request may have been carried out or
    /// not.
    fn refused(&mut self, slot: usize, fenced: bool) -> anyhow::Result<bool> {
        let place = self.slots.get_mut(slot).context("unknown cookie")?;
        let request = place.context("answered twice: complete_once")?;
        if !self.told.tenure.judge(request.sent, fenced).map_err(anyhow::Error::msg)? {
            return Ok(false);
        }
        *place = None;
        if !request.is_read {
            self.history.lost(request.block);
        }
        Ok(true)
    }

    /// Sends a request for a block that has none in flight; two of three are writes.
    fn issue(&mut self, sender: &mut Sender, slot: usize) -> anyhow::Result<()> {
        let block = loop {
            let block = self.random.random_range(0..BLOCKS);
            if !self.slots.iter().flatten().any(|request| request.block == block) {
                break block;
            }
        };
        let is_read = self.random.random_range(0..3) == 0;
        let sent = Instant::now();
        let since = self.waiting_since.unwrap_or(sent);
        self.slots[slot] = Some(Request { block, is_read, since, sent });
        let (kind, data) = match is_read {
            true => (Kind::Read, Vec::new()),
            false => (Kind::Write, block::fill(block as u64, self.history.begin_write(block))),
        };
        sender.send(kind, slot as u64, offset(block), block::BYTES as u32, &data)
    }

    /// Receives an answer. Returns false if the connection ended within it.
    fn complete(&mut self, receiver: &mut Receiver, slot: usize) -> anyhow::Result<bool> {
        let request = self.slots.get_mut(slot).context("unknown cookie")?;
        let request = *request.as_ref().context("answered twice: complete_once")?;
        if request.is_read {
            let mut bytes = vec![0; block::BYTES];
            if receiver.data(&mut bytes).is_err() {
                return Ok(false);
            }
            let version = block::read(request.block as u64, &bytes).map_err(anyhow::Error::msg)?;
            self.history.read(request.block, version).map_err(anyhow::Error::msg)?;
        } else {
            self.history.acknowledged(request.block);
        }
        self.slots[slot] = None;
        self.waiting_since = None;
        self.told.waits().push(Wait { since: request.since, time: request.since.elapsed() });
        self.told.answered.fetch_add(1, Ordering::AcqRel);
        Ok(true)
    }

    /// Handles the end of the connection, which is a defect unless the test kills nebd.
    fn connection_lost(&mut self) -> anyhow::Result<End> {
        ensure!(
            self.told.nebd_may_die.load(Ordering::Acquire),
            "connection ended, though nebd was not killed"
        );
        for request in self.slots.iter_mut().filter_map(Option::take) {
            self.waiting_since =
                Some(self.waiting_since.map_or(request.since, |oldest| oldest.min(request.since)));
            if !request.is_read {
                self.history.lost(request.block);
            }
        }
        Ok(End::Connection)
    }
}
