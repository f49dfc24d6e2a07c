//! A piece of an image on its way, and how data is told from zeros and from what was there before.
//! Pure.

use bytes::Bytes;
use spline_types::limits::EIGHTH_BYTES;
use std::ops::Range;
use std::sync::LazyLock;

/// Most data that is taken from the input at once: a request of this size costs little more than
/// its bytes.
pub(super) const PIECE_BYTES: u64 = 1 << 20;

/// As many zeros as the longest data of a piece.
pub(super) static ZEROS: LazyLock<Bytes> = LazyLock::new(|| vec![0; EIGHTH_BYTES as usize].into());

/// The content of a range.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Piece {
    pub(super) range: Range<u64>,
    /// `None`: zeros, of any length.
    pub(super) data: Option<Bytes>,
}

impl Piece {
    pub(super) fn data(offset: u64, data: Bytes) -> Self {
        Self { range: offset..offset + data.len() as u64, data: Some(data) }
    }

    pub(super) const fn zeros(range: Range<u64>) -> Self {
        Self { range, data: None }
    }

    /// The content of a part, which is an eighth at most.
    pub(super) fn part(&self, part: &Range<u64>) -> Bytes {
        match &self.data {
            Some(data) => data.slice(
                (part.start - self.range.start) as usize..(part.end - self.range.start) as usize,
            ),
            None => ZEROS.slice(..length(part) as usize),
        }
    }

    /// Splits it into runs of data and of zeros, at multiples of `step`. What equals `before` is
    /// left out.
    pub(super) fn runs(&self, step: u32, before: Option<&Self>) -> Vec<Self> {
        if self.data.is_none() {
            return vec![self.clone()];
        }
        let mut runs: Vec<(Range<u64>, bool)> = Vec::new();
        for block in steps(self.range.clone(), step) {
            let content = self.part(&block);
            let has_data = !ZEROS.starts_with(&content);
            match runs.last_mut() {
                _ if before.is_some_and(|before| before.part(&block) == content) => {}
                Some((run, with_data)) if run.end == block.start && *with_data == has_data => {
                    run.end = block.end
                }
                _ => runs.push((block, has_data)),
            }
        }
        runs.into_iter()
            .map(|(range, has_data)| Self { data: has_data.then(|| self.part(&range)), range })
            .collect()
    }
}

pub(super) const fn length(range: &Range<u64>) -> u64 {
    range.end.saturating_sub(range.start)
}

pub(super) fn overlap(a: &Range<u64>, b: &Range<u64>) -> bool {
    a.start.max(b.start) < a.end.min(b.end)
}

/// The parts of a range between multiples of `step`.
pub(super) fn steps(mut range: Range<u64>, step: u32) -> impl Iterator<Item = Range<u64>> {
    std::iter::from_fn(move || {
        let end = (range.start + 1).next_multiple_of(step.into()).min(range.end);
        (!range.is_empty()).then(|| std::mem::replace(&mut range.start, end)..end)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_end_at_steps_of_the_volume_and_leave_out_what_is_there() {
        let data = |offset, bytes: &'static [u8]| Piece::data(offset, bytes.into());
        let piece = data(1, b"ab\0\0\0\0\0c");
        assert_eq!(piece.runs(2, None), [data(1, b"ab\0"), Piece::zeros(4..8), data(8, b"c")]);
        assert_eq!(piece.runs(2, Some(&Piece::zeros(1..9))), [data(1, b"ab\0"), data(8, b"c")]);
        assert_eq!(
            piece.runs(2, Some(&data(1, b"xb\0\0\0\0xc"))),
            [data(1, b"a"), Piece::zeros(6..8)]
        );
    }
}
