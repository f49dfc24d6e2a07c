//! Bytes that are not in the volume yet, by their address. Pure.

use bytes::Bytes;
use spline_files::Span;
use spline_tree::Piece;
use std::collections::BTreeMap;

/// Neighbours are copied into one write of up to so many bytes.
const MERGED_BYTES_MAX: usize = 1 << 20;

/// Pieces that do not overlap. A later write replaces what it covers.
#[derive(Default)]
pub(super) struct DirtyData {
    pieces: BTreeMap<u64, Bytes>,
    /// With what was replaced, whose memory may still be held.
    bytes: usize,
}

impl DirtyData {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn insert(&mut self, Piece { address, data }: Piece) {
        let end = address + data.len() as u64;
        while let Some((&start, old)) = self.pieces.range(..end).next_back()
            && start + old.len() as u64 > address
        {
            let old = self.pieces.remove(&start).unwrap_or_default();
            if start + old.len() as u64 > end {
                self.pieces.insert(end, old.slice((end - start) as usize..));
            }
            if start < address {
                self.pieces.insert(start, old.slice(..(address - start) as usize));
            }
        }

        if !data.is_empty() {
            self.bytes += data.len();
            self.pieces.insert(address, data);
        }
    }

    /// What it has of a span.
    pub(super) fn within(&self, span: Span) -> impl Iterator<Item = Piece> {
        let end = span.address + span.length;
        self.pieces.range(..end).rev().map_while(move |(&start, data)| {
            let (from, to) = (start.max(span.address), end.min(start + data.len() as u64));
            let part = || data.slice((from - start) as usize..(to - start) as usize);
            (from < to).then(|| Piece { address: from, data: part() })
        })
    }

    /// All pieces, with neighbours merged.
    pub(super) fn merged(&self) -> Vec<Piece> {
        let mut merged = Vec::new();
        let mut pieces = self.pieces.iter().peekable();
        while let Some((&address, first)) = pieces.next() {
            let (mut parts, mut length) = (vec![&first[..]], first.len());
            while let Some((_, next)) = pieces.next_if(|(at, next)| {
                **at == address + length as u64 && length + next.len() <= MERGED_BYTES_MAX
            }) {
                parts.push(next);
                length += next.len();
            }
            let data = if parts.len() == 1 { first.clone() } else { parts.concat().into() };
            merged.push(Piece { address, data });
        }
        merged
    }
}

/// Copies pieces, which lie within it, into a buffer that begins at `address`.
pub(super) fn copy_over(buffer: &mut [u8], address: u64, pieces: &[Piece]) {
    for piece in pieces {
        buffer[(piece.address - address) as usize..][..piece.data.len()]
            .copy_from_slice(&piece.data);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    #[test]
    fn it_reads_and_merges_as_an_array_does() {
        let mut random = StdRng::seed_from_u64(1);
        let (mut dirty, mut model) = (DirtyData::default(), [0; 300]);
        for value in 1..=u8::MAX {
            let (at, length) = (random.random_range(0..270), random.random_range(0..30));
            dirty.insert(Piece { address: at as u64, data: vec![value; length].into() });
            model[at..at + length].fill(value);

            let (mut part, mut whole) = ([0; 50], [0; 300]);
            let span = Span { address: random.random_range(0..250), length: 50 };
            copy_over(&mut part, span.address, &Vec::from_iter(dirty.within(span)));
            copy_over(&mut whole, 0, &dirty.merged());
            assert_eq!((&part[..], whole), (&model[span.address as usize..][..50], model));
        }
        let runs = model.split(|it| *it == 0).filter(|it| !it.is_empty());
        assert_eq!(dirty.merged().len(), runs.count());
    }
}
