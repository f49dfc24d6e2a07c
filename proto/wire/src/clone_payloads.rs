//! Encodes the payloads that snapshots and clones add to chunk requests. They belong to version 2
//! of [`crate::chunk_messages`]. Has no side effects.
//!
//! Clone bitmap: u8 0 (none), 1 (all), or 2 and 64 words u64. A successful answer to a layered read
//! or status begins with the clone bitmap of the whole chunk. The usual payload follows, with zeros
//! in the gaps, unless no block of the range is covered.
//!
//! Changes: the request has the era u64 of the base. The answer has, for each chunk, index u32 |
//! changed u8 | filled u8. Little-endian.

use crate::chunk_messages::DecodeError;
use bytes::{Buf, Bytes};
use spline_types::{ChunkChanges, ChunkIndex, CloneBitmap};

/// Encodes a clone bitmap.
pub fn encode_bitmap(bitmap: &CloneBitmap) -> Bytes {
    if *bitmap == CloneBitmap::NONE {
        Bytes::from_static(&[0])
    } else if *bitmap == CloneBitmap::ALL {
        Bytes::from_static(&[1])
    } else {
        [&[2], bitmap.0.map(u64::to_le_bytes).as_flattened()].concat().into()
    }
}

/// Takes a clone bitmap from the front of `body`.
///
/// # Errors
/// `Length`, or `Field` for an unknown form.
pub fn take_bitmap(body: &mut impl Buf) -> Result<CloneBitmap, DecodeError> {
    match body.try_get_u8() {
        Ok(0) => Ok(CloneBitmap::NONE),
        Ok(1) => Ok(CloneBitmap::ALL),
        Ok(2) if body.remaining() >= size_of::<CloneBitmap>() => {
            Ok(CloneBitmap(std::array::from_fn(|_| body.get_u64_le())))
        }
        Ok(2) | Err(_) => Err(DecodeError::Length(body.remaining())),
        Ok(form) => Err(DecodeError::Field { field: "form of a cover", value: form.into() }),
    }
}

/// Encodes the answer to a request for changes. All chunks of the largest volume fit into one
/// frame.
pub fn encode_changes(changes: &[ChunkChanges]) -> Bytes {
    let encode = |chunk: &ChunkChanges| {
        chunk.index.get().to_le_bytes().into_iter().chain([chunk.changed, chunk.filled])
    };
    changes.iter().flat_map(encode).collect()
}

/// Decodes the answer to a request for changes.
///
/// # Errors
/// `Length`.
pub fn decode_changes(payload: &[u8]) -> Result<Vec<ChunkChanges>, DecodeError> {
    let (entries, []) = payload.as_chunks() else { return Err(DecodeError::Length(payload.len())) };
    let decode = |&[index @ .., changed, filled]: &[u8; 6]| ChunkChanges {
        index: ChunkIndex::new(u32::from_le_bytes(index)),
        changed,
        filled,
    };
    Ok(entries.iter().map(decode).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let mut some = CloneBitmap::NONE;
        some.0[0] = 0x0501;
        for (bitmap, bytes) in [
            (CloneBitmap::NONE, vec![0]),
            (CloneBitmap::ALL, vec![1]),
            (some, [&[2, 1, 5][..], &[0; 510]].concat()),
        ] {
            assert_eq!(encode_bitmap(&bitmap), bytes);
            assert_eq!(take_bitmap(&mut &bytes[..]), Ok(bitmap));
            assert!(take_bitmap(&mut &bytes[..bytes.len() - 1]).is_err());
        }
        let (changes, bytes) = (
            [ChunkChanges { index: ChunkIndex::new(258), changed: 3, filled: 4 }],
            [2, 1, 0, 0, 3, 4],
        );
        assert_eq!(encode_changes(&changes), bytes[..]);
        assert_eq!(decode_changes(&bytes).unwrap(), changes);
        assert!(decode_changes(&bytes[1..]).is_err());
    }
}
