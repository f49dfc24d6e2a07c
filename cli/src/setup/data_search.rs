//! Looks for data that has no signature, such as that of plain dm-crypt. Blocks.
//!
//! Reading a large disk takes hours. So this reads both ends, and then samples at ever shorter
//! distances, until all is read or the time is over.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

/// How long a device is searched, unless [`PIECES_MIN`] take longer.
pub(super) const SEARCH_TIME: Duration = Duration::from_secs(5);
const PIECE_BYTES: u64 = 1 << 20;
/// So many pieces are read at each end.
const END_PIECES: u64 = 16;
/// So many pieces are read however slow the device is.
const PIECES_MIN: usize = 160;
/// What is judged at once, and the alignment that direct IO needs.
const BLOCK_BYTES: usize = 4096;
/// What new and erased media read as.
static BLANK: [[u8; BLOCK_BYTES]; 2] = [[0; BLOCK_BYTES], [0xff; BLOCK_BYTES]];

/// The offset of a block that has data or cannot be read.
pub(super) fn find(device: &File, bytes: u64, until: Instant) -> Option<u64> {
    let mut buffer = vec![0; PIECE_BYTES as usize + BLOCK_BYTES];
    let aligned = buffer.as_ptr().align_offset(BLOCK_BYTES);

    for (count, piece) in order(bytes.div_ceil(PIECE_BYTES)).enumerate() {
        if count >= PIECES_MIN && Instant::now() >= until {
            break;
        }
        let offset = piece * PIECE_BYTES;
        let data = &mut buffer[aligned..][..PIECE_BYTES.min(bytes - offset) as usize];
        if device.read_exact_at(data, offset).is_err() {
            return Some(offset);
        }

        let has_data = |block: &[u8]| !BLANK.iter().any(|blank| blank.starts_with(block));
        if let Some(block) = data.chunks(BLOCK_BYTES).position(has_data) {
            return Some(offset + (block * BLOCK_BYTES) as u64);
        }
    }
    None
}

/// The numbers of all pieces, in the order in which they are read.
fn order(pieces: u64) -> impl Iterator<Item = u64> {
    let ends = (0..END_PIECES).chain(pieces.saturating_sub(END_PIECES)..pieces);
    let distances = (0..u64::BITS).rev().map(|power| 1_u64 << power);
    let odd_multiples = move |distance: u64| {
        (1..pieces.div_ceil(distance)).step_by(2).map(move |factor| factor * distance)
    };
    ends.filter(move |piece| *piece < pieces).chain(distances.flat_map(odd_multiples))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn every_piece_has_its_turn() {
        for pieces in [0, 1, 33, 64, 1001] {
            assert_eq!(BTreeSet::from_iter(order(pieces)), BTreeSet::from_iter(0..pieces));
        }
    }

    #[test]
    fn data_at_the_ends_and_large_data_are_found_without_any_time() -> std::io::Result<()> {
        const BYTES: u64 = (1 << 30) + 512;
        for offset in [0, 5 << 20, 384 << 20, 1 << 30] {
            let device = tempfile::tempfile()?;
            device.set_len(BYTES)?;
            device.write_all_at(&BLANK[1], 1 << 20)?;
            assert_eq!(find(&device, BYTES, Instant::now()), None);

            device.write_all_at(b"x", offset + 7)?;
            assert_eq!(find(&device, BYTES, Instant::now()), Some(offset));
        }
        assert_eq!(find(&tempfile::tempfile()?, BYTES, Instant::now()), Some(0), "is unreadable");
        Ok(())
    }
}
