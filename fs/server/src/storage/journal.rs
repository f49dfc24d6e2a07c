//! The journal: a ring of batches in chunk 0. A batch is a record whose body has the changed rows,
//! each as its key and its optional value. Salt and position are the record's context, so a batch
//! of an earlier round ends a replay.

use super::volume_io::VolumeIo;
use super::{StorageError, record, superblock};
use bytes::{Bytes, BytesMut};
use spline_files::Span;
use spline_files::codec::{Codec, Encoder, Malformed};
use spline_files::coded;
use spline_files::limits::PART_BYTES;
use spline_tree::{Changes, Key, Piece, RESERVED_BYTES};

pub(super) const RING_BYTES: u64 = RESERVED_BYTES - superblock::END;
/// What a replay reads at a time.
const READ_BYTES: u64 = 1 << 20;

coded! {
    /// All bytes that were ever written to the ring before a batch.
    pub(super) struct Position(u64);
}

/// The rows of a batch.
pub(super) struct BatchRows(pub(super) Changes);

impl Codec for BatchRows {
    fn encode(&self, out: &mut Encoder) {
        for (key, value) in &self.0 {
            out.put_slice(key);
            value.encode(out);
        }
    }

    fn decode(input: &mut Bytes) -> Result<Self, Malformed> {
        let mut rows = Changes::new();
        while !input.is_empty() {
            rows.insert(Key::from(&Bytes::decode(input)?[..]), Codec::decode(input)?);
        }
        Ok(Self(rows))
    }
}

pub(super) struct Journal {
    salt: u64,
    /// The first batch that no checkpoint has.
    pub(super) tail: Position,
    /// The next batch.
    pub(super) head: Position,
}

impl Journal {
    pub(super) fn new(salt: u64, tail: Position) -> Self {
        Self { salt, tail, head: tail }
    }

    pub(super) fn used_bytes(&self) -> u64 {
        self.head.0 - self.tail.0
    }

    /// The parts that a checkpoint at `position` makes needless. No batch is appended there until
    /// the tail has moved.
    pub(super) fn parts_before(&self, position: Position) -> Vec<Span> {
        let (mut at, end) = (start_of_part(self.tail), start_of_part(position));
        let mut spans = Vec::new();
        // A server that has filled the whole ring may have left its head in the tail's part.
        at = at.max(self.head.0.saturating_sub(RING_BYTES).next_multiple_of(PART_BYTES));
        while at < end {
            let span = span_at(at, end - at);
            at += span.length;
            spans.push(span);
        }
        spans
    }

    /// Reads all whole batches, and moves the head behind them.
    pub(super) async fn replay(&mut self, io: &VolumeIo) -> Result<Changes, StorageError> {
        let (mut changes, mut ahead) = (Changes::new(), BytesMut::new());
        loop {
            let wanted = if ahead.is_empty() { Some(1) } else { record::length(&ahead) };
            let Some(wanted) = wanted.filter(|it| self.used_bytes() + it <= RING_BYTES) else {
                return Ok(changes);
            };
            if (ahead.len() as u64) < wanted {
                let span = span_at(self.head.0 + ahead.len() as u64, READ_BYTES);
                ahead.extend_from_slice(&io.spawn(|io| io.read(span)).await?);
                continue;
            }

            let batch = record::decode(&self.context(), &ahead.split_to(wanted as usize))?;
            let Some(batch) = batch else { return Ok(changes) };
            changes.extend(BatchRows::from_bytes(batch)?.0);
            self.head.0 += wanted;
        }
    }

    /// Returns the writes that append a batch.
    pub(super) fn append(&mut self, rows: &BatchRows) -> Result<Vec<Piece>, StorageError> {
        let mut batch = record::encode(&self.context(), &rows.to_bytes());
        if self.head.0 + batch.len() as u64 > start_of_part(self.tail) + RING_BYTES {
            let text = format!("a batch does not fit into the journal: bytes={}", batch.len());
            return Err(StorageError::Database(text));
        }

        let mut pieces = Vec::new();
        while !batch.is_empty() {
            let Span { address, length } = span_at(self.head.0, batch.len() as u64);
            pieces.push(Piece { address, data: batch.split_to(length as usize) });
            self.head.0 += length;
        }
        Ok(pieces)
    }

    fn context(&self) -> Vec<u8> {
        [self.salt.to_le_bytes(), self.head.0.to_le_bytes()].concat()
    }
}

fn start_of_part(position: Position) -> u64 {
    position.0 / PART_BYTES * PART_BYTES
}

/// Where bytes from a position on lie, up to the end of the ring.
fn span_at(position: u64, length: u64) -> Span {
    let offset = position % RING_BYTES;
    Span { address: superblock::END + offset, length: length.min(RING_BYTES - offset) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_parts_before_a_checkpoint_are_needless() {
        let mut journal = Journal::new(7, Position(RING_BYTES - 4096));
        journal.head = Position(RING_BYTES + 3 * PART_BYTES);
        let part = |address| Span { address, length: PART_BYTES };
        assert_eq!(
            journal.parts_before(Position(RING_BYTES + PART_BYTES + 4096)),
            [part(RESERVED_BYTES - PART_BYTES), part(superblock::END)]
        );
    }

    #[test]
    fn golden_bytes() {
        let rows = [(Key::from(&b"a"[..]), Some("one".into())), (Key::from(&b"b"[..]), None)];
        let pieces = Journal::new(7, Position(4096)).append(&BatchRows(rows.into())).expect("fits");
        assert_eq!(pieces[0].address, (1536 << 10) + 4096);
        let body = record::decode(b"\x07\0\0\0\0\0\0\0\0\x10\0\0\0\0\0\0", &pieces[0].data);
        assert_eq!(body, Ok(Some("\x01a\x01\x03one\x01b\0".into())));
    }
}
