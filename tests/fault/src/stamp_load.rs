//! Clients that write stamps into the cells of a volume, discard and read them, and keep its
//! [`Timeline`].
//!
//! Cells have three sizes, because the store treats each differently: a sector, a block, and a
//! whole slot. Each sector or block ends in its own crc32c, as those of some file systems do. So
//! all versions of a block have one checksum.

use crate::timeline::Timeline;
use crate::workload::RECOVERY_LIMIT;
use crate::{block, eventually};
use anyhow::{anyhow, ensure};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use spline_harness::nbd::errno::ESHUTDOWN;
use spline_harness::nbd::{Connection, Kind, errno};
use spline_harness::{Export, wait_until};
use spline_types::lock::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, LazyLock, MutexGuard};
use std::thread::JoinHandle;
use std::time::Instant;

const CHUNKS: usize = 6;
const CHUNK_CELLS: usize = 16;
/// Bytes at the start of each chunk in which its cells lie.
const USED_BYTES: u32 = 256 << 10;
/// Cells of a volume.
pub const CELLS: usize = CHUNKS * CHUNK_CELLS;
/// Size that the volume must have.
pub const VOLUME_BYTES: u64 = (CHUNKS as u64) << 24;
/// Connections. Each has every fourth cell, and one request at a time.
const LANES: usize = 4;

/// No stamp is used twice, so that one of another volume or from before a rollback is noticed.
static NEXT_STAMP: AtomicU64 = AtomicU64::new(1);

/// Offset and length of a cell.
pub fn range_of(cell: usize) -> (u64, u32) {
    let (offset, length) = match (cell % CHUNK_CELLS) as u64 {
        sector @ 0..6 => (sector * 512, 512),
        block @ 6..15 => ((block - 5) * (20 << 10), 4096),
        _ => (192 << 10, 64 << 10),
    };
    ((((cell / CHUNK_CELLS) as u64) << 24) + offset, length)
}

/// The bytes of a cell of this length. Stamp 0 stands for zeros.
pub fn content(stamp: u64, length: usize) -> Vec<u8> {
    let mut unit = stamp.to_le_bytes().repeat(length.min(block::BYTES) / 8);
    if let Some((body, sum)) = unit.split_last_chunk_mut().filter(|_| stamp != 0) {
        *sum = crc32c(body).to_le_bytes();
    }
    unit.repeat(length.div_ceil(block::BYTES))
}

fn crc32c(bytes: &[u8]) -> u32 {
    static TABLE: LazyLock<[u32; 256]> = LazyLock::new(|| {
        std::array::from_fn(|byte| {
            (0..8).fold(byte as u32, |sum, _| (sum >> 1) ^ ((sum & 1) * 0x82f6_3b78))
        })
    });
    let table = &*TABLE;
    !bytes.iter().fold(u32::MAX, |sum, byte| (sum >> 8) ^ table[usize::from(sum as u8 ^ byte)])
}

fn stamp_of(cell: usize, bytes: &[u8]) -> anyhow::Result<u64> {
    let stamp = u64::from_le_bytes(bytes[..8].try_into()?);
    ensure!(bytes == content(stamp, bytes.len()), "a cell holds what no write made: cell={cell}");
    Ok(stamp)
}

/// As [`read_all`], with a request for each cell. `None` stands for an I/O error.
///
/// # Errors
/// If a read fails in another way, or a cell is torn.
pub fn read_each(export: &Export) -> anyhow::Result<Vec<Option<u64>>> {
    let (mut client, mut stamps) = (export.connect()?, Vec::new());
    for (cell, (offset, length)) in (0..CELLS).map(range_of).enumerate() {
        stamps.push(match client.call(Kind::Read, offset, length, &[])? {
            (0, read) => Some(stamp_of(cell, &read)?),
            (errno::EIO, _) => None,
            (errno, _) => anyhow::bail!("client got an error: errno={errno} cell={cell}"),
        });
    }
    client.close().map(|()| stamps)
}

/// Reads the stamps of all cells of an export.
///
/// # Errors
/// If a read fails, or a cell is torn.
pub fn read_all(export: &Export) -> anyhow::Result<Vec<u64>> {
    let (mut client, mut stamps) = (export.connect()?, Vec::new());
    for first in (0..CELLS).step_by(CHUNK_CELLS) {
        let used = client.read(range_of(first).0, USED_BYTES)?;
        for (cell, (offset, length)) in (first..).zip((0..CHUNK_CELLS).map(range_of)) {
            stamps.push(stamp_of(cell, &used[offset as usize..][..length as usize])?);
        }
    }
    client.close().map(|()| stamps)
}

struct Shared {
    timeline: Mutex<Timeline>,
    answered: [AtomicU64; LANES],
    stop: AtomicBool,
    may_be_fenced: AtomicBool,
}

impl Shared {
    fn timeline(&self) -> MutexGuard<'_, Timeline> {
        self.timeline.lock()
    }

    fn run(&self, lane: usize, mut client: Connection, mut random: StdRng) -> anyhow::Result<()> {
        // At first all lanes write into the same blocks. In a new clone each of them must fill
        // those.
        let mut first = (0..CHUNKS / 2).map(|chunk| (chunk * CHUNK_CELLS + lane, Kind::Write));
        while !self.stop.load(SeqCst) {
            let kinds = [
                Kind::Read,
                Kind::Read,
                Kind::Read,
                Kind::Write,
                Kind::Write,
                Kind::Write,
                Kind::WriteZeroes,
            ];
            // Some cells are chosen less often, so that they stay shared and uncovered for longer.
            let cell = (random.random::<f64>().powi(4) * (CELLS / LANES) as f64) as usize * 5
                % (CELLS / LANES)
                * LANES
                + lane;
            let (cell, kind) =
                first.next().unwrap_or((cell, kinds[random.random_range(0..kinds.len())]));
            let (offset, length) = range_of(cell);
            let stamp = if kind == Kind::Write { NEXT_STAMP.fetch_add(1, SeqCst) } else { 0 };
            let data = if stamp == 0 { Vec::new() } else { content(stamp, length as usize) };
            let begun = Instant::now();
            if kind != Kind::Read {
                self.timeline().begin(cell, stamp, begun);
            }
            let (errno, read) = client.call(kind, offset, length, &data)?;
            if errno == ESHUTDOWN && self.may_be_fenced.load(SeqCst) {
                break;
            }
            ensure!(errno == 0, "client got an error: errno={errno} kind={kind:?} cell={cell}");
            if kind == Kind::Read {
                self.timeline()
                    .narrow(cell, stamp_of(cell, &read)?, &(begun..=Instant::now()))
                    .map_err(anyhow::Error::msg)?;
            } else {
                self.timeline().answer(cell, Instant::now());
            }
            self.answered[lane].fetch_add(1, SeqCst);
        }
        Ok(())
    }
}

/// The running clients of one volume.
pub struct StampLoad {
    shared: Arc<Shared>,
    lanes: Vec<JoinHandle<anyhow::Result<()>>>,
}

impl StampLoad {
    /// Checks that the volume has the content that `timeline` says, and starts.
    ///
    /// # Errors
    /// If it has not.
    pub fn start(export: &Export, timeline: Timeline, seed: u64) -> anyhow::Result<Self> {
        let (stop, may_be_fenced, answered) = Default::default();
        let shared =
            Arc::new(Shared { timeline: Mutex::new(timeline), answered, stop, may_be_fenced });
        let begun = Instant::now();
        shared
            .timeline()
            .point(&read_all(export)?, begun..=Instant::now())
            .map_err(anyhow::Error::msg)?;
        let connect = |_| export.connect();
        let clients = (0..LANES).map(connect).collect::<anyhow::Result<Vec<_>>>()?;
        let spawn = |(lane, client)| {
            let (shared, random) = (Arc::clone(&shared), StdRng::seed_from_u64(seed ^ lane as u64));
            std::thread::spawn(move || shared.run(lane, client, random))
        };
        Ok(Self { lanes: clients.into_iter().enumerate().map(spawn).collect(), shared })
    }

    /// What was written so far.
    pub fn timeline(&self) -> MutexGuard<'_, Timeline> {
        self.shared.timeline()
    }

    /// Another gateway is about to open the volume: from now on, errors may say that the session is
    /// lost.
    pub fn threaten(&self) {
        self.shared.may_be_fenced.store(true, SeqCst);
    }

    /// Waits for `count` further answers in each lane.
    ///
    /// # Errors
    /// If they take too long, or a client has found a defect.
    pub fn wait_for_progress(&mut self, count: u64) -> anyhow::Result<()> {
        let wanted = self
            .shared
            .answered
            .each_ref()
            .map(|answered| (answered, answered.load(SeqCst) + count));
        let has_failed = wait_until("requests to be answered", RECOVERY_LIMIT, || {
            let has_failed = self.lanes.iter().any(JoinHandle::is_finished);
            Ok((has_failed
                || wanted.iter().all(|(answered, wanted)| answered.load(SeqCst) >= *wanted))
            .then_some(has_failed))
        })?;
        if has_failed { self.finish().and(Err(anyhow!("a client has ended"))) } else { Ok(()) }
    }

    /// Ends the clients and takes their timeline.
    ///
    /// # Errors
    /// The defect that a client has found.
    pub fn finish(&mut self) -> anyhow::Result<Timeline> {
        self.shared.stop.store(true, SeqCst);
        eventually("the last answers", || Ok(self.lanes.iter().all(JoinHandle::is_finished)))?;
        self.lanes
            .drain(..)
            .try_for_each(|lane| lane.join().map_err(|_| anyhow!("a client panicked"))?)?;
        Ok(std::mem::replace(&mut self.timeline(), Timeline::new(&[], Instant::now())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_versions_of_a_block_have_one_checksum() {
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
        let [one, other] = [1, 2].map(|stamp| content(stamp, block::BYTES));
        assert!(one != other && crc32c(&one) == crc32c(&other));
        assert_eq!(stamp_of(0, &other).expect("is whole"), 2);
        assert!(stamp_of(0, &[one, other].concat()).is_err(), "parts of two writes");
    }
}
