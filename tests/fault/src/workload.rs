//! Random reads and writes of numbered blocks, 32 at a time, on an export whose processes may be
//! killed.
//!
//! One thread owns the history and both halves of the connection. The test watches the number of
//! answers. If nebd itself is killed, the connection ends: the result of unanswered requests is
//! unknown, and a new connection continues.

use crate::history::History;
use crate::in_flight::{InFlight, check_read};
use crate::load_thread::LoadThread;
use crate::{block, retry};
use anyhow::ensure;
use spline_harness::Export;
use spline_harness::nbd::errno::{ENOSPC, ESHUTDOWN};
use spline_harness::nbd::{Connection, Kind, Receiver, Sender};
use spline_types::lock::Mutex;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

pub(crate) use crate::in_flight::offset;
pub use crate::in_flight::{BLOCKS, EXPORT_BYTES};
pub use crate::load_thread::RECOVERY_LIMIT;

/// Requests in flight.
pub const DEPTH: usize = 32;
/// Answers that most tests wait for before and after each step.
pub const PROGRESS: u64 = 100;

/// How long a request waited for its answer, including reconnections. This is what a guest notices.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Wait {
    /// When the request was first sent.
    pub since: Instant,
    /// How long it waited.
    pub time: Duration,
}

/// What only an NBD client shares with its test.
#[derive(Debug, Default)]
pub struct NbdState {
    reconnected: AtomicU64,
    /// The waits of all answered requests.
    waits: Mutex<Vec<Wait>>,
    /// The connection may end, because the test kills nebd.
    nebd_may_die: AtomicBool,
}

/// A running workload of an NBD client.
pub type Workload = LoadThread<NbdState>;

impl Workload {
    /// Starts with an export. `seed` determines the order of blocks.
    pub fn start(export: &Export, seed: u64) -> Self {
        Self::resume(export, History::new(BLOCKS), seed)
    }

    /// Like [`Workload::start`], on a volume that has been written to.
    pub fn resume(export: &Export, history: History, seed: u64) -> Self {
        Self::start_with(DEPTH, &export.socket, &export.volume, history, seed)
    }

    /// Like [`Workload::start`], with only `depth` requests in flight.
    pub fn shallow(depth: usize, export: &Export, seed: u64) -> Self {
        Self::start_with(depth, &export.socket, &export.volume, History::new(BLOCKS), seed)
    }

    /// Like [`Workload::resume`], at any socket and with this many requests in flight.
    pub fn start_with(
        depth: usize,
        socket: &Path,
        export: &str,
        history: History,
        seed: u64,
    ) -> Self {
        let (socket, export) = (socket.to_owned(), export.to_owned());
        Self::spawn("workload", move |control, shared| {
            let requests = InFlight::new(depth, history, seed, control);
            let first_sent = vec![Instant::now(); depth];
            Runner { socket, export, requests, first_sent, waiting_since: None, shared }.run()
        })
    }

    /// Number of reconnections.
    pub fn reconnected(&self) -> u64 {
        self.shared.reconnected.load(Ordering::Acquire)
    }

    /// Longest wait for an answer so far.
    pub fn longest_wait(&self) -> Duration {
        self.shared.waits.lock().iter().map(|wait| wait.time).max().unwrap_or_default()
    }

    /// All waits that have ended since the last call.
    pub fn take_waits(&self) -> Vec<Wait> {
        std::mem::take(&mut *self.shared.waits.lock())
    }

    /// From now on, the connection may end.
    pub fn expect_nebd_to_die(&self) {
        self.shared.nebd_may_die.store(true, Ordering::Release);
    }
}

/// Reads every block once and checks it against the history.
///
/// # Errors
/// The first block with a wrong version.
pub fn verify(socket: &Path, export: &str, history: &mut History) -> anyhow::Result<()> {
    let mut connection = Connection::open(socket, export, RECOVERY_LIMIT)?;
    for number in 0..history.blocks() {
        let bytes = connection.read(offset(number), block::BYTES as u32)?;
        check_read(history, number, &bytes)?;
    }
    connection.close()
}

struct Runner {
    socket: PathBuf,
    export: String,
    /// The cookie of a request is its tag.
    requests: InFlight,
    /// For each tag, when its request was first sent, perhaps over an earlier connection.
    first_sent: Vec<Instant>,
    /// Since when the oldest request of an ended connection has waited. Reset with the next answer.
    waiting_since: Option<Instant>,
    shared: Arc<NbdState>,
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
                End::Connection => _ = self.shared.reconnected.fetch_add(1, Ordering::AcqRel),
                End::Fenced => return Ok(self.requests.history),
                End::Done => break,
            }
        }
        verify(&self.socket, &self.export, &mut self.requests.history)?;
        Ok(self.requests.history)
    }

    fn serve_connection(&mut self) -> anyhow::Result<End> {
        let connection =
            retry("a connection", || Connection::open(&self.socket, &self.export, RECOVERY_LIMIT))?;
        ensure!(
            connection.size() >= EXPORT_BYTES,
            "export is too small: bytes={}",
            connection.size()
        );
        let (mut sender, mut receiver) = connection.split()?;

        for tag in 0..self.requests.depth() {
            if self.issue(&mut sender, tag).is_err() {
                return self.connection_lost();
            }
        }

        let mut is_over = false;
        while !self.requests.is_empty() {
            let Ok(Some(reply)) = receiver.reply() else { return self.connection_lost() };
            let (errno, tag) = (reply.errno, usize::try_from(reply.cookie)?);
            let is_full = errno == ENOSPC && self.requests.end_if_disk_full(tag);
            ensure!(
                is_full || matches!(errno, 0 | ESHUTDOWN),
                "client got an error: errno={errno} cookie={tag}"
            );
            if !is_full && self.requests.end_if_fenced(tag, errno == ESHUTDOWN)? {
                is_over = true;
                continue;
            }
            if !is_full && !self.complete(&mut receiver, tag)? {
                return self.connection_lost();
            }
            let goes_on = !is_over && !self.requests.is_stopped();
            if goes_on && self.issue(&mut sender, tag).is_err() {
                return self.connection_lost();
            }
        }
        Ok(if is_over { End::Fenced } else { End::Done })
    }

    fn issue(&mut self, sender: &mut Sender, tag: usize) -> anyhow::Result<()> {
        self.first_sent[tag] = self.waiting_since.unwrap_or_else(Instant::now);
        let (block, data) = self.requests.begin(tag);
        let kind = if data.is_some() { Kind::Write } else { Kind::Read };
        sender.send(kind, tag as u64, offset(block), block::BYTES as u32, &data.unwrap_or_default())
    }

    /// Receives an answer. Returns false if the connection ended within it.
    fn complete(&mut self, receiver: &mut Receiver, tag: usize) -> anyhow::Result<bool> {
        let mut bytes = Vec::new();
        if self.requests.get(tag)?.is_read {
            bytes.resize(block::BYTES, 0);
            if receiver.data(&mut bytes).is_err() {
                return Ok(false);
            }
        }

        // The wait is recorded first: a test that sees the answer counted may ask for it.
        let since = self.first_sent[tag];
        self.waiting_since = None;
        self.shared.waits.lock().push(Wait { since, time: since.elapsed() });
        self.requests.complete(tag, &bytes)?;
        Ok(true)
    }

    /// Handles the end of the connection, which is a defect unless the test kills nebd.
    fn connection_lost(&mut self) -> anyhow::Result<End> {
        ensure!(
            self.shared.nebd_may_die.load(Ordering::Acquire),
            "connection ended, though nebd was not killed"
        );
        for (tag, &since) in self.first_sent.iter().enumerate() {
            if self.requests.abandon(tag) {
                self.waiting_since = Some(self.waiting_since.map_or(since, |old| old.min(since)));
            }
        }
        Ok(End::Connection)
    }
}
