//! The content of a disk as a raw image, and as a diff in the format of `rbd export-diff`.

use crate::guest::{STRIDE, bytes};
use crate::model::{BLOCKS, Content};

/// Up to the end of the last block's stride.
pub(crate) fn raw(content: &Content) -> Vec<u8> {
    let mut image = Vec::new();
    for (block, stamp) in content.stamps.iter().enumerate() {
        image.extend(bytes(*stamp));
        image.resize((block + 1) * STRIDE as usize, 0);
    }
    image
}

/// The content of a disk at a snapshot.
pub(crate) struct Point<'a> {
    pub(crate) snapshot: &'a str,
    pub(crate) content: &'a Content,
}

pub(crate) fn diff(from: &Point<'_>, to: &Point<'_>, size_bytes: u64) -> Vec<u8> {
    let mut diff = b"rbd diff v1\n".to_vec();
    for (tag, name) in [(b'f', from.snapshot), (b't', to.snapshot)] {
        diff.push(tag);
        diff.extend((name.len() as u32).to_le_bytes());
        diff.extend(name.as_bytes());
    }
    diff.push(b's');
    diff.extend(size_bytes.to_le_bytes());

    for block in (0..BLOCKS).filter(|at| from.content.stamps[*at] != to.content.stamps[*at]) {
        let data = bytes(to.content.stamps[block]);
        diff.push(b'w');
        diff.extend((block as u64 * STRIDE).to_le_bytes());
        diff.extend((data.len() as u64).to_le_bytes());
        diff.extend(data);
    }
    diff.push(b'e');
    diff
}
