//! Turns what was read for a batch into a message, and a message into changes. Pure.

use super::plan::{BATCH_BYTES, Batch, Treatment};
use anyhow::{Context, Result, ensure};
use aws_lc_rs::digest;
use bytes::Bytes;
use spline_rpc::mds as pb;
use spline_types::ByteRange;
use spline_types::limits::CHUNK_BLOCK_BYTES;

const BLOCK_BYTES: usize = CHUNK_BLOCK_BYTES as usize;
const HASH_BYTES: usize = 16;
/// The fastest: a round must keep up with the line.
const ZSTD_LEVEL: i32 = 1;

/// A change of the standby.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Change {
    Write(u64, Bytes),
    Discard(ByteRange),
}

/// The hash of each block.
pub(super) fn hashes(data: &[u8]) -> Vec<u8> {
    let mut all = Vec::with_capacity(data.len().div_ceil(BLOCK_BYTES) * HASH_BYTES);
    for block in data.chunks(BLOCK_BYTES) {
        all.extend(&digest::digest(&digest::SHA256, block).as_ref()[..HASH_BYTES]);
    }
    all
}

/// The message for the blocks of a batch that the standby lacks. `data` has a part for each range,
/// unless they are discarded. `theirs` are the standby's hashes, if the batch is compared.
pub(super) fn select(batch: &Batch, data: &[Bytes], theirs: &[u8]) -> pb::MirrorBlocks {
    let mut message = pb::MirrorBlocks::default();
    if batch.treatment == Treatment::Discard {
        batch.ranges.iter().for_each(|it| add(&mut message.discarded, it.start, it.end - it.start));
        return message;
    }

    let mut theirs = theirs.chunks(HASH_BYTES);
    for (range, data) in batch.ranges.iter().zip(data) {
        for (offset, block) in range.clone().step_by(BLOCK_BYTES).zip(data.chunks(BLOCK_BYTES)) {
            if theirs.next().is_some_and(|hash| hash == hashes(block)) {
                continue;
            }
            if block != &[0; BLOCK_BYTES][..block.len()] {
                add(&mut message.written, offset, block.len() as u64);
                message.data.extend_from_slice(block);
            } else if batch.treatment != Treatment::Fill {
                add(&mut message.discarded, offset, block.len() as u64);
            }
        }
    }
    message
}

fn add(ranges: &mut Vec<u64>, offset: u64, length: u64) {
    match ranges.last_chunk_mut() {
        Some([start, last]) if *start + *last == offset => *last += length,
        _ => ranges.extend([offset, length]),
    }
}

/// The bytes that a message changes.
pub(super) fn changed_bytes(message: &pb::MirrorBlocks) -> u64 {
    message.written.iter().chain(&message.discarded).skip(1).step_by(2).sum()
}

/// Compresses the data of a message, if that makes it shorter.
pub(super) fn compress(mut message: pb::MirrorBlocks) -> pb::MirrorBlocks {
    let packed = zstd::bulk::compress(&message.data, ZSTD_LEVEL).ok();
    if let Some(packed) = packed.filter(|packed| packed.len() < message.data.len()) {
        (message.data, message.compressed) = (packed, true);
    }
    message
}

/// What a message from another site asks for. The writer checks the ranges against its volume.
pub(super) fn changes(message: pb::MirrorBlocks) -> Result<Vec<Change>> {
    const DAMAGED: &str = "the other site has sent blocks that do not fit their ranges";
    let mut data = Bytes::from(match message.compressed {
        true => zstd::bulk::decompress(&message.data, BATCH_BYTES as usize).context(DAMAGED)?,
        false => message.data,
    });
    let ((written, []), (discarded, [])) =
        (message.written.as_chunks(), message.discarded.as_chunks())
    else {
        anyhow::bail!(DAMAGED);
    };

    let mut changes = Vec::new();
    for &[offset, length] in written {
        ensure!(length <= data.len() as u64, DAMAGED);
        changes.push(Change::Write(offset, data.split_to(length as usize)));
    }
    for &[offset, length] in discarded {
        changes.push(Change::Discard(ByteRange::new(offset, length).context(DAMAGED)?));
    }
    ensure!(data.is_empty(), DAMAGED);
    Ok(changes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blocks(bytes: &[u8]) -> Bytes {
        bytes.iter().flat_map(|byte| [*byte; BLOCK_BYTES]).collect()
    }

    #[test]
    fn only_what_the_standby_lacks_travels() -> Result<()> {
        let ours = [blocks(&[1, 2, 3, 0, 0])];
        let sent = |treatment, theirs: &[u8]| {
            let batch = Batch { treatment, ranges: Vec::from_iter(Some(0..5 * 4096)) };
            changes(compress(select(&batch, &ours, theirs)))
        };
        let zeros = |first: u64, count: u64| {
            ByteRange::new(first * 4096, count * 4096).map(Change::Discard)
        };
        let all = || Change::Write(0, blocks(&[1, 2, 3]));

        assert_eq!(sent(Treatment::Fill, &[])?, [all()]);
        assert_eq!(sent(Treatment::Send, &[])?, [all(), zeros(3, 2).context("a range")?]);
        assert_eq!(
            sent(Treatment::Compare, &hashes(&blocks(&[1, 9, 3, 9, 0])))?,
            [Change::Write(4096, blocks(&[2])), zeros(3, 1).context("a range")?]
        );
        Ok(())
    }

    #[test]
    fn a_message_that_lies_is_refused() {
        let bomb = zstd::bulk::compress(&vec![0; 2 << 20], 1).expect("compressed");
        for (written, discarded, data, compressed) in [
            (vec![0, 2], vec![], vec![1], false),
            (vec![0, 1], vec![], vec![1, 2], false),
            (vec![0], vec![], vec![], false),
            (vec![], vec![u64::MAX, 2], vec![], false),
            (vec![0, 2 << 20], vec![], bomb, true),
        ] {
            let blocks = pb::MirrorBlocks { volume: 0, written, discarded, data, compressed };
            assert!(changes(blocks).is_err());
        }
    }
}
