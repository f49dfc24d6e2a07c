//! Chooses the copysets that hold the chunks of a new segment.
//!
//! Called by `segment_allocation`. Pure: the caller passes the source of random numbers.

use rand::{Rng, RngExt};
use spline_metadata::segment::SEGMENT_COPYSETS;
use spline_types::{ChunkserverId, CopysetId};
use std::cmp::Ordering;

/// A copyset that may get new chunks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Candidate {
    /// The copyset.
    pub copyset: CopysetId,
    /// Its leader, if known.
    pub leader: Option<ChunkserverId>,
    /// Its share of new chunks compared with other copysets, for example the free bytes of its
    /// fullest member. Not 0.
    pub weight: u64,
    /// Number of chunks that it holds already.
    pub chunks: u64,
}

impl Candidate {
    /// Compares how full two copysets are in relation to their weights, after `more` chunks are
    /// added to each.
    fn cmp_fill(&self, other: &Candidate, more: [u64; 2]) -> Ordering {
        let left = u128::from(self.chunks + more[0]) * u128::from(other.weight.max(1));
        let right = u128::from(other.chunks + more[1]) * u128::from(self.weight.max(1));
        left.cmp(&right)
    }
}

/// Chooses the copysets of the `count` new chunks of a segment, in order. Takes
/// [`SEGMENT_COPYSETS`] copysets with the fewest chunks for their weight, and prefers different
/// leaders among those that are nearly as empty. Each gets the same share of the segment, because a
/// busy region needs all its leaders. Over many segments, copysets fill in proportion to their
/// weights, as far as equal shares allow. Neighbouring chunks are in different copysets.
///
/// Returns `None` if there are no candidates.
pub(crate) fn place_chunks(
    candidates: &[Candidate],
    count: usize,
    random: &mut impl Rng,
) -> Option<Vec<CopysetId>> {
    let share = count.div_ceil(SEGMENT_COPYSETS) as u64;
    let chosen = choose(candidates, share, random);
    (!chosen.is_empty())
        .then(|| chosen.iter().cycle().take(count).map(|candidate| candidate.copyset).collect())
}

/// A copyset counts as nearly as empty if it is not fuller than the emptiest one with a `share` of
/// the segment.
fn choose(candidates: &[Candidate], share: u64, random: &mut impl Rng) -> Vec<Candidate> {
    // Equal candidates are ordered at random, so that two small volumes do not start with the same
    // copysets.
    let mut left: Vec<(Candidate, u32)> =
        candidates.iter().map(|candidate| (*candidate, random.random())).collect();
    left.sort_by(|(a, tie_a), (b, tie_b)| a.cmp_fill(b, [1, 1]).then(tie_a.cmp(tie_b)));
    let mut chosen: Vec<Candidate> = Vec::with_capacity(SEGMENT_COPYSETS);
    while chosen.len() < SEGMENT_COPYSETS && !left.is_empty() {
        let emptiest = left[0].0;
        let near = left.partition_point(|(candidate, _)| {
            candidate.cmp_fill(&emptiest, [1, 1 + share]).is_le()
        });
        let is_new = |(candidate, _): &(Candidate, u32)| {
            chosen.iter().all(|other| other.leader != candidate.leader)
        };
        let at = left[..near].iter().position(is_new).unwrap_or(0);
        chosen.push(left.remove(at).0);
    }
    chosen
}
