//! The ring of a link: requests and their completions in memory that nebd and the gateway share.
//!
//! Used by nebd's link ([`NebdEnd`]) and the gateway's ([`GatewayEnd`]), each by one thread or
//! task. Pure: it only reads and writes cells. The results of `publish` and `sleep` tell the caller
//! when to ring or wait for a doorbell. [`memfd`] puts the ring into a memfd. Data is not in the
//! ring: a request names [`Piece`]s of regions that both sides have mapped.
//!
//! Layout, in little-endian cells of eight bytes and lines of 64 bytes: cell 0 magic and version,
//! cell 1 the number of entries, cell 2 whether nebd [lends queues](crate::queue_loan). That stands
//! here because the ring outlives gateways, also those that ignore the cell. Then follow, each in
//! its own line, `submitted` (requests of nebd), `taken` (requests taken by the gateway),
//! `answered` (completions of the gateway), `heard` (completions taken by nebd), `gateway_sleeps`
//! and in the next cell `gateway_processor` (always 0; a nebd of an earlier build would move to the
//! processor named here), `nebd_sleeps`. From byte 4096 on follow the requests, eight cells each
//! (id | op u8, flags u8, zero u16, pieces u32 | offset | length | two pieces, or the number of the
//! first one among the pieces), then the completions, two cells each (id | status u16, zero u16,
//! payload u32), then the pieces, two cells each (region u32, length u32 | offset). Counters only
//! grow. An entry's index is its number modulo the number of entries.
//!
//! `guest_cannot_crash_us`: every cell that the other side writes is read once, then checked, then
//! used. Its counters are never trusted. `bounded`: at most [`ENTRIES`] requests are unanswered,
//! and at most [`PIECES`] pieces not taken. Doorbells: a side that is about to sleep announces it
//! first and then looks once more. A side that has published something then checks whether the
//! other one sleeps. Fences in between ensure that at least one of them sees the other.

mod entry;
pub mod memfd;
#[cfg(test)]
mod tests;

pub use entry::{Piece, RingAnswer};
pub use memfd::{GatewayRing, NebdRing, RingError, RingFds};

use crate::error::LinkError;
use entry::{ANSWER_CELLS, PIECE_CELLS, PIECES_INLINE, SUBMISSION_CELLS};
use spline_types::BlockRequest;
use std::sync::atomic::Ordering;

/// Most unanswered requests on one link: as many as a volume may have in flight by default.
pub const ENTRIES: u64 = 1024;
/// Most pieces that the gateway has not taken yet, apart from those within their request.
pub const PIECES: u64 = 8192;
/// Most pieces of one request: a virtqueue has at most 1024 descriptors.
pub const PIECES_MAX: usize = 1024;

/// "SPLR", and the version of the layout in the upper half.
pub(crate) const MAGIC: u64 = u32::from_le_bytes(*b"SPLR") as u64 | (RingVersion::V1 as u64) << 32;

/// Versions of the layout, newest first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum RingVersion {
    /// As described above.
    V1 = 1,
}

const CELL_MAGIC: usize = 0;
const CELL_PLACES: usize = 1;
const CELL_LENDS_QUEUES: usize = 2;
const CELL_SUBMITTED: usize = 8;
const CELL_TAKEN: usize = 16;
const CELL_ANSWERED: usize = 24;
const CELL_HEARD: usize = 32;
const CELL_GATEWAY_SLEEPS: usize = 40;
const CELL_GATEWAY_PROCESSOR: usize = 41;
const CELL_NEBD_SLEEPS: usize = 48;
const CELL_REQUESTS: usize = 512;

/// Memory in cells of eight bytes that both sides read and write.
pub trait Cells {
    /// Reads a cell.
    fn load(&self, cell: usize, order: Ordering) -> u64;
    /// Writes a cell.
    fn store(&self, cell: usize, value: u64, order: Ordering);
    /// A sequentially consistent fence.
    fn fence(&self);
}

/// Numbers of entries, each a power of two.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Capacity {
    /// For requests, and for completions.
    pub entries: u64,
    /// Of pieces.
    pub pieces: u64,
}

impl Capacity {
    /// The numbers of every real ring.
    pub const REAL: Self = Self { entries: ENTRIES, pieces: PIECES };

    /// Size of the ring, bytes.
    pub const fn bytes(self) -> usize {
        8 * self.piece_cell(self.pieces - 1) + 16
    }

    const fn request_cell(self, number: u64) -> usize {
        CELL_REQUESTS + (number % self.entries) as usize * SUBMISSION_CELLS
    }

    const fn answer_cell(self, number: u64) -> usize {
        CELL_REQUESTS
            + self.entries as usize * SUBMISSION_CELLS
            + (number % self.entries) as usize * ANSWER_CELLS
    }

    const fn piece_cell(self, number: u64) -> usize {
        self.answer_cell(self.entries - 1)
            + ANSWER_CELLS
            + (number % self.pieces) as usize * PIECE_CELLS
    }

    const fn packed(self) -> u64 {
        self.entries | self.pieces << 32
    }
}

/// How far a gateway has processed a ring. The next gateway continues from there.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Position {
    /// Requests taken.
    pub taken: u64,
    /// Completions answered.
    pub answered: u64,
}

/// nebd's end: submits requests and takes completions.
#[derive(Debug)]
pub struct NebdEnd<C> {
    cells: C,
    places: Capacity,
    /// Requests written. The gateway can see the first `shown` of them.
    submitted: u64,
    shown: u64,
    heard: u64,
    /// As last seen.
    answered: u64,
    /// Pieces written, and how many of them the gateway had taken when nebd last looked.
    pieces: u64,
    pieces_taken: u64,
    /// For each entry, the number after the request's last piece.
    pieces_until: Vec<u64>,
}

impl<C: Cells> NebdEnd<C> {
    /// Makes a new ring in zeroed memory.
    pub fn new(cells: C, places: Capacity) -> Self {
        cells.store(CELL_PLACES, places.packed(), Ordering::Relaxed);
        cells.store(CELL_MAGIC, MAGIC, Ordering::Release);
        let pieces_until = vec![0; places.entries as usize];
        Self {
            cells,
            places,
            submitted: 0,
            shown: 0,
            heard: 0,
            answered: 0,
            pieces: 0,
            pieces_taken: 0,
            pieces_until,
        }
    }

    /// Says that nebd lends queues. Must be called before the gateway gets the ring.
    pub fn offer_queues(&self) {
        self.cells.store(CELL_LENDS_QUEUES, 1u64.to_le(), Ordering::Release);
    }

    /// Whether a completion was ever taken.
    pub fn has_heard(&self) -> bool {
        self.heard > 0
    }

    /// Whether there is room for a request with `pieces` pieces.
    ///
    /// # Errors
    /// If the gateway's counter is impossible.
    pub fn has_room(&mut self, pieces: usize) -> Result<bool, LinkError> {
        if self.submitted - self.heard >= self.places.entries {
            return Ok(false);
        }
        if pieces <= PIECES_INLINE || self.pieces_fit(pieces) {
            return Ok(true);
        }
        let taken = self.cells.load(CELL_TAKEN, Ordering::Acquire);
        if taken < self.heard || taken > self.shown {
            return Err(LinkError::Mismatch { field: "taken", value: taken });
        }
        if let Some(last) = taken.checked_sub(1) {
            // This entry was not reused since: otherwise more requests would be unanswered than
            // there are entries.
            self.pieces_taken = self.pieces_until[(last % self.places.entries) as usize];
        }
        Ok(self.pieces_fit(pieces))
    }

    fn pieces_fit(&self, more: usize) -> bool {
        self.pieces + more as u64 - self.pieces_taken <= self.places.pieces
    }

    /// Writes a request with at most [`PIECES_MAX`] pieces. The caller has checked
    /// [`has_room`](Self::has_room). The gateway sees the request after [`publish`](Self::publish).
    pub fn push(&mut self, request: &BlockRequest, pieces: &[Piece]) {
        let at = self.places.request_cell(self.submitted);
        let extra = pieces.len() > PIECES_INLINE;
        if extra {
            for (number, piece) in (self.pieces..).zip(pieces) {
                self.write(self.places.piece_cell(number), &piece.encode());
            }
        }
        self.write(at, &entry::encode(request, pieces, self.pieces));
        if extra {
            self.pieces += pieces.len() as u64;
        }
        self.pieces_until[(self.submitted % self.places.entries) as usize] = self.pieces;
        self.submitted += 1;
    }

    fn write(&self, at: usize, cells: &[u64]) {
        for (index, cell) in cells.iter().enumerate() {
            self.cells.store(at + index, cell.to_le(), Ordering::Relaxed);
        }
    }

    /// Whether there are requests that the gateway cannot see yet.
    pub fn has_to_publish(&self) -> bool {
        self.shown != self.submitted
    }

    /// Shows written requests to the gateway. Returns true if the gateway sleeps and its doorbell
    /// must be rung.
    #[must_use]
    pub fn publish(&mut self) -> bool {
        if !self.has_to_publish() {
            return false;
        }
        self.shown = self.submitted;
        self.cells.store(CELL_SUBMITTED, self.submitted, Ordering::Release);
        must_ring(&self.cells, CELL_GATEWAY_SLEEPS)
    }

    /// Number of requests whose completion was not taken yet, including unpublished ones.
    pub fn unanswered(&self) -> u64 {
        self.submitted - self.heard
    }

    /// The next completion, if there is one.
    ///
    /// # Errors
    /// If the gateway wrote something invalid. The link must be closed.
    pub fn pop(&mut self) -> Result<Option<RingAnswer>, LinkError> {
        if self.heard == self.answered && !self.look()? {
            return Ok(None);
        }
        let at = self.places.answer_cell(self.heard);
        let cells =
            [0, 1].map(|index| u64::from_le(self.cells.load(at + index, Ordering::Relaxed)));
        self.heard += 1;
        self.cells.store(CELL_HEARD, self.heard, Ordering::Release);
        entry::decode_answer(cells).map(Some)
    }

    /// Whether there is a completion.
    ///
    /// # Errors
    /// If the gateway's counter is impossible.
    pub fn look(&mut self) -> Result<bool, LinkError> {
        let answered = self.cells.load(CELL_ANSWERED, Ordering::Acquire);
        if answered < self.heard || answered - self.heard > self.shown - self.heard {
            return Err(LinkError::Mismatch { field: "answered", value: answered });
        }
        self.answered = answered;
        Ok(answered != self.heard)
    }

    /// Announces that nebd is about to wait for its doorbell. Returns false if there is a
    /// completion and it must not.
    ///
    /// # Errors
    /// If the gateway's counter is impossible.
    pub fn sleep(&mut self) -> Result<bool, LinkError> {
        self.cells.store(CELL_NEBD_SLEEPS, 1, Ordering::Relaxed);
        self.cells.fence();
        let there = self.look()?;
        if there {
            self.wake();
        }
        Ok(!there)
    }

    /// Announces that nebd is awake and needs no doorbell.
    pub fn wake(&mut self) {
        self.cells.store(CELL_NEBD_SLEEPS, 0, Ordering::Relaxed);
    }
}

/// The gateway's end: takes requests and answers them.
#[derive(Debug)]
pub struct GatewayEnd<C> {
    cells: C,
    places: Capacity,
    position: Position,
    /// Completions that nebd can see.
    shown: u64,
    /// As last seen.
    submitted: u64,
    heard: u64,
    /// Requests whose entries nebd may use again.
    given_back: u64,
}

impl<C: Cells> GatewayEnd<C> {
    /// Continues with a ring that nebd has made, from `position` on.
    ///
    /// # Errors
    /// If it is not a valid ring.
    pub fn new(cells: C, places: Capacity, position: Position) -> Result<Self, LinkError> {
        let magic = cells.load(CELL_MAGIC, Ordering::Acquire);
        if magic != MAGIC {
            return Err(LinkError::Mismatch { field: "ring_magic", value: magic });
        }
        let packed = cells.load(CELL_PLACES, Ordering::Relaxed);
        if packed != places.packed() {
            return Err(LinkError::Mismatch { field: "ring_places", value: packed });
        }
        if position.answered > position.taken || position.taken - position.answered > places.entries
        {
            return Err(LinkError::Mismatch { field: "ring_position", value: position.answered });
        }
        // A gateway of an earlier build may have named a processor.
        cells.store(CELL_GATEWAY_PROCESSOR, 0, Ordering::Relaxed);
        let Position { taken, answered } = position;
        Ok(Self {
            cells,
            places,
            position,
            shown: answered,
            submitted: taken,
            heard: 0,
            given_back: taken,
        })
    }

    /// Whether nebd lends queues.
    pub fn offers_queues(&self) -> bool {
        self.cells.load(CELL_LENDS_QUEUES, Ordering::Acquire) != 0
    }

    /// How far it has come.
    pub fn position(&self) -> Position {
        self.position
    }

    /// The next request, if there is one. Replaces the content of `pieces` with its pieces.
    ///
    /// # Errors
    /// If nebd wrote something invalid. The link must be closed.
    pub fn pop(&mut self, pieces: &mut Vec<Piece>) -> Result<Option<BlockRequest>, LinkError> {
        if self.position.taken == self.submitted && !self.look()? {
            return Ok(None);
        }
        let at = self.places.request_cell(self.position.taken);
        let cells: [u64; SUBMISSION_CELLS] = std::array::from_fn(|index| {
            u64::from_le(self.cells.load(at + index, Ordering::Relaxed))
        });
        let (request, listed) = entry::decode(&cells)?;
        pieces.clear();
        match listed {
            entry::PieceList::Inline(inline, count) => pieces.extend_from_slice(&inline[..count]),
            entry::PieceList::From(first, count) => {
                for number in 0..count as u64 {
                    let at = self.places.piece_cell(first.wrapping_add(number));
                    let cells =
                        [0, 1].map(|i| u64::from_le(self.cells.load(at + i, Ordering::Relaxed)));
                    pieces.push(Piece::decode(cells));
                }
            }
        }
        entry::check(&request, pieces)?;
        self.position.taken += 1;
        Ok(Some(request))
    }

    /// Whether there is a request.
    ///
    /// # Errors
    /// If nebd's counter is impossible.
    pub fn look(&mut self) -> Result<bool, LinkError> {
        let submitted = self.cells.load(CELL_SUBMITTED, Ordering::Acquire);
        let taken = self.position.taken;
        let answered = self.position.answered;
        // There cannot be more unanswered requests than entries.
        if submitted < taken || submitted - answered > self.places.entries {
            return Err(LinkError::Mismatch { field: "submitted", value: submitted });
        }
        self.submitted = submitted;
        Ok(submitted != taken)
    }

    /// Writes a completion. nebd sees it after [`publish`](Self::publish).
    ///
    /// # Errors
    /// If there is no room because nebd has taken too few completions. That cannot happen if nebd
    /// counts correctly.
    pub fn push(&mut self, answer: &RingAnswer) -> Result<(), LinkError> {
        let answered = self.position.answered;
        if answered - self.heard >= self.places.entries {
            let heard = self.cells.load(CELL_HEARD, Ordering::Acquire);
            if heard > self.shown || answered - heard >= self.places.entries {
                return Err(LinkError::Mismatch { field: "heard", value: heard });
            }
            self.heard = heard;
        }
        let at = self.places.answer_cell(answered);
        for (index, cell) in answer.encode().into_iter().enumerate() {
            self.cells.store(at + index, cell.to_le(), Ordering::Relaxed);
        }
        self.position.answered += 1;
        Ok(())
    }

    /// Frees the entries of taken requests and shows completions to nebd. Returns true if nebd
    /// sleeps and its doorbell must be rung.
    #[must_use]
    pub fn publish(&mut self) -> bool {
        if self.given_back != self.position.taken {
            self.given_back = self.position.taken;
            self.cells.store(CELL_TAKEN, self.given_back, Ordering::Release);
        }
        if self.shown == self.position.answered {
            return false;
        }
        self.shown = self.position.answered;
        self.cells.store(CELL_ANSWERED, self.shown, Ordering::Release);
        must_ring(&self.cells, CELL_NEBD_SLEEPS)
    }

    /// Announces that the gateway is about to wait for its doorbell. Returns false if there is a
    /// request and it must not.
    ///
    /// # Errors
    /// If nebd's counter is impossible.
    pub fn sleep(&mut self) -> Result<bool, LinkError> {
        self.cells.store(CELL_GATEWAY_SLEEPS, 1, Ordering::Relaxed);
        self.cells.fence();
        let there = self.look()?;
        if there {
            self.wake();
        }
        Ok(!there)
    }

    /// Announces that the gateway is awake and needs no doorbell.
    pub fn wake(&mut self) {
        self.cells.store(CELL_GATEWAY_SLEEPS, 0, Ordering::Relaxed);
    }
}

/// Whether the other side sleeps and its doorbell must be rung. Called after something was
/// published.
fn must_ring(cells: &impl Cells, flag: usize) -> bool {
    cells.fence();
    let sleeps = cells.load(flag, Ordering::Relaxed) != 0;
    if sleeps {
        // One ring is enough for later entries too. If the other side goes to sleep again
        // meanwhile, this ring wakes it.
        cells.store(flag, 0, Ordering::Relaxed);
    }
    sleeps
}
