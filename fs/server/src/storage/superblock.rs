//! The superblock: where the database lies. Two copies take turns, so a torn write loses nothing.

use super::volume_io::VolumeIo;
use super::{StorageError, record};
use spline_files::Span;
use spline_files::codec::Codec;
use spline_files::coded;
use spline_files::limits::BLOCK_BYTES;
use spline_tree::Piece;

const COPIES: u64 = 2;
/// Room of one copy: enough for the longest list of areas.
const COPY_BYTES: u64 = 768 << 10;
/// Where the journal begins.
pub(super) const END: u64 = COPIES * COPY_BYTES;
const CONTEXT: &[u8] = b"superblock";

coded! {
    pub(super) struct Superblock {
        /// The copy with the higher number counts.
        pub(super) sequence: u64,
        /// Random. It is part of the journal's checksums, so no user can forge a batch.
        pub(super) salt: u64,
        pub(super) database_bytes: u64,
        /// The address of each area of the database that has been written to.
        pub(super) areas: Vec<Option<u64>>,
    }
}

impl Superblock {
    pub(super) fn new(salt: u64) -> Self {
        Self { sequence: 0, salt, database_bytes: 0, areas: Vec::new() }
    }

    pub(super) async fn read(io: &VolumeIo) -> Result<Option<Self>, StorageError> {
        let mut copies = Vec::new();
        for address in (0..COPIES).map(|copy| copy * COPY_BYTES) {
            let read = |length| io.spawn(|io| io.read(Span { address, length }));
            let length = record::length(&read(BLOCK_BYTES).await?);
            if let Some(length) = length.filter(|length| *length <= COPY_BYTES)
                && let Some(body) = record::decode(CONTEXT, &read(length).await?)?
            {
                copies.push(Self::from_bytes(body)?);
            }
        }
        Ok(copies.into_iter().max_by_key(|copy| copy.sequence))
    }

    /// The write that replaces the older copy.
    pub(super) fn next_copy(&mut self) -> Piece {
        self.sequence += 1;
        let address = self.sequence % COPIES * COPY_BYTES;
        Piece { address, data: record::encode(CONTEXT, &self.to_bytes()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let areas = vec![None, Some(128)];
        let mut block = Superblock { sequence: 0, salt: 7, database_bytes: 9, areas };
        let (first, second) = (block.next_copy(), block.next_copy());
        assert_eq!((first.address, second.address), (768 << 10, 0));
        let body = record::decode(b"superblock", &first.data);
        assert_eq!(body, Ok(Some(b"\x01\x07\x09\x02\x00\x01\x80\x01"[..].into())));
    }
}
