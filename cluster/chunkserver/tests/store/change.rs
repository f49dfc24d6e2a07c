//! Random changes of a chunk, and what it must contain after them.

use bytes::Bytes;
use rand::RngExt;
use rand::rngs::StdRng;
use spline_chunkserver::state_machine::command::Command;
use spline_chunkserver::store::checksum::crc32c;
use spline_types::limits::{CHUNK_BLOCK_BYTES as BLOCK, CHUNK_PART_BYTES as PART};
use spline_types::{
    ChunkCommand, ChunkId, ChunkIndex, ChunkOp, ChunkRange, CopysetId, Epoch, Fault, FenceTag, Seq,
    VolumeId,
};

/// Changes stay in four parts, so that they often meet. These lie in two pieces of a replica
/// transfer, and in two eighths.
const START: u32 = 30 * PART;
const BYTES: u32 = 4 * PART;
/// A write within one aligned range of so many bytes is promised to be atomic.
pub(crate) const ATOMIC: u32 = 16 << 10;

/// The range of a chunk that is changed.
pub(crate) fn window() -> ChunkRange {
    ChunkRange::new(START, BYTES).expect("inside")
}

/// The window of a chunk that was never written.
pub(crate) fn zeros() -> Bytes {
    vec![0; BYTES as usize].into()
}

pub(crate) fn chunk(number: usize) -> ChunkId {
    ChunkId { volume: VolumeId::new(7), index: ChunkIndex::new(number as u32) }
}

/// An entry of the log, and what it must answer.
#[derive(Clone)]
pub(crate) struct Entry {
    pub(crate) command: Command,
    pub(crate) payload: Bytes,
    pub(crate) answer: Result<(), Fault>,
}

impl From<Command> for Entry {
    fn from(command: Command) -> Self {
        Self { command, payload: Bytes::new(), answer: Ok(()) }
    }
}

impl From<Change> for Entry {
    fn from(change: Change) -> Self {
        Self {
            command: Command::Chunk(change.command(crate::replica::COPYSET)),
            payload: change.payload,
            answer: Ok(()),
        }
    }
}

#[derive(Clone)]
pub(crate) struct Change {
    pub(crate) chunk: usize,
    op: ChunkOp,
    range: ChunkRange,
    pub(crate) payload: Bytes,
}

impl Change {
    /// A write to the first chunk. `at` counts from the start of the window.
    pub(crate) fn write(at: u32, length: u32, byte: u8) -> Self {
        let range = ChunkRange::new(START + at, length).expect("inside");
        Self { chunk: 0, op: ChunkOp::Write, range, payload: vec![byte; length as usize].into() }
    }

    pub(crate) fn random(chunk: usize, rng: &mut StdRng) -> Self {
        let op = match rng.random_range(0..50) {
            0 => {
                return Self {
                    chunk,
                    op: ChunkOp::Discard,
                    range: ChunkRange::whole(),
                    payload: Bytes::new(),
                };
            }
            1..8 => ChunkOp::Discard,
            8..11 => ChunkOp::WriteZeroes,
            _ => ChunkOp::Write,
        };

        // Less than a block, whole blocks, a page of a database, whole parts, parts with something
        // before and after.
        let (unit, units) = match rng.random_range(0..10) {
            0..4 => (1, 1..BLOCK),
            4..6 => (BLOCK, 1..6),
            6 => (ATOMIC, 1..2),
            7..9 => (PART, 1..3),
            _ => (1, PART..5 * PART / 2),
        };
        let length = unit * rng.random_range(units);
        let at = unit * rng.random_range(0..=(BYTES - length) / unit);

        let mut payload = Vec::new();
        if op == ChunkOp::Write {
            // With a prime length, the pattern differs in each block.
            let mut pattern = [0u8; 251];
            rng.fill(&mut pattern);
            payload = pattern.repeat(length as usize / pattern.len() + 1);
            payload.truncate(length as usize);
        }
        // Then all versions of a block have the same checksum.
        if unit >= BLOCK && rng.random() {
            for (body, sum) in payload
                .as_chunks_mut::<{ BLOCK as usize }>()
                .0
                .iter_mut()
                .filter_map(|it| it.split_last_chunk_mut())
            {
                *sum = crc32c(body).to_le_bytes();
            }
        }

        Self {
            chunk,
            op,
            range: ChunkRange::new(START + at, length).expect("inside"),
            payload: payload.into(),
        }
    }

    pub(crate) fn command(&self, copyset: CopysetId) -> ChunkCommand {
        let fence = FenceTag { epoch: Epoch::new(1), seq: Seq::new(1), floor: Seq::new(1) };
        ChunkCommand {
            copyset,
            chunk: chunk(self.chunk),
            op: self.op,
            range: self.range,
            fence,
            view: spline_types::View::PLAIN,
        }
    }

    /// Returns the window after this change.
    pub(crate) fn after(&self, before: &[u8]) -> Bytes {
        let from = self.range.offset().saturating_sub(START) as usize;
        let to = BYTES.min(self.range.end() - START) as usize;
        let new =
            if self.op == ChunkOp::Write { self.payload.clone() } else { zeros().slice(from..to) };
        [&before[..from], &new, &before[to..]].concat().into()
    }
}
