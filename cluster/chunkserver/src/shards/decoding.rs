//! Decodes a stripe block by block. Pure.
//!
//! The six blocks at one offset of the fragments form a codeword. Any four of them give the other
//! two, so bad blocks at different offsets do not add up. Invariants: `repair_never_loses`,
//! `one_bad_block_is_one`.

use super::codec::{self, Fragments, SomeFragments};
use super::marked_blocks::{BlockCollector, Mark, MarkedBlocks};
use crate::store::chunk_map::PART_BLOCKS;
use crate::store::stripe::{BlockSet, Rows, Stripe, StripeHash};
use bytes::Bytes;
use spline_types::coding::{DATA_FRAGMENTS, SHARDS};
use spline_types::limits::CHUNK_BLOCK_BYTES;
use std::collections::BTreeSet;
use std::ops::Range;

const BLOCK: usize = CHUNK_BLOCK_BYTES as usize;

/// The same blocks of those fragments that are at hand.
pub type SomeMarked = [Option<MarkedBlocks>; SHARDS];

/// A set of fragments, with one bit for each.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
struct FragmentSet(u8);

impl FromIterator<usize> for FragmentSet {
    fn from_iter<I: IntoIterator<Item = usize>>(fragments: I) -> Self {
        Self(fragments.into_iter().fold(0, |set, fragment| set | 1 << fragment))
    }
}

impl FragmentSet {
    fn all_of_size(size: usize) -> impl Iterator<Item = Self> {
        (0..1 << SHARDS).map(Self).filter(move |set| set.count() == size)
    }

    fn has(self, fragment: usize) -> bool {
        (self.0 >> fragment) & 1 == 1
    }

    fn count(self) -> usize {
        self.0.count_ones() as usize
    }
}

/// All that can be known of a stripe.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Decoded {
    /// Its data, which matches its hash.
    Verified([Bytes; DATA_FRAGMENTS]),
    /// Its fragments, with every block that is sound or can be decoded. Either some blocks are
    /// lost, or a wrong block matches its checksum and cannot be told from the right ones.
    Unverified(Box<[MarkedBlocks; SHARDS]>),
}

/// What a stripe has lost, in blocks of its chunk. A map may or may not name them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Loss {
    /// The blocks that can be neither read nor decoded.
    pub lost: BlockSet,
    /// The sound blocks of the same codewords. They have no redundancy.
    pub exposed: BlockSet,
}

impl Loss {
    /// That of a stripe of which all blocks can be read.
    pub const NONE: Self = Self { lost: BlockSet::EMPTY, exposed: BlockSet::EMPTY };

    /// `is_sound` takes a fragment and an offset in blocks, after all decoding.
    pub fn of(rows: Rows, is_sound: impl Fn(usize, usize) -> bool) -> Self {
        let mut loss = Self::NONE;
        for block in BlockSet::of_rows(rows).iter() {
            let at = rows.locate(block);
            let offset = at.block as usize;
            if !is_sound(at.fragment, offset) {
                loss.lost.insert(block);
            } else if (0..SHARDS).any(|fragment| !is_sound(fragment, offset)) {
                loss.exposed.insert(block);
            }
        }
        loss
    }
}

impl Decoded {
    /// What a stripe with these rows has lost.
    pub fn loss(&self, rows: Rows) -> Loss {
        match self {
            Self::Verified(_) => Loss::NONE,
            Self::Unverified(all) => Loss::of(rows, |fragment, at| all[fragment].is_sound(at)),
        }
    }

    /// Whether all blocks seem to be there, but some block must be wrong.
    pub fn has_wrong_block(&self) -> bool {
        matches!(self, Self::Unverified(all) if all.iter().all(MarkedBlocks::is_whole))
    }

    /// How many further fragments it takes to decode the `named` blocks of a stripe with these
    /// rows. If no codeword can be decoded, or one is wrong, all are wanted.
    pub fn shortfall(&self, rows: Rows, named: &BlockSet) -> usize {
        let Self::Unverified(all) = self else { return 0 };
        let sound_at = |offset: usize| all.iter().filter(|it| it.is_sound(offset)).count();
        let lost = self.loss(rows).lost.intersection(named);
        let least = lost.iter().map(|block| sound_at(rows.locate(block).block as usize)).min();

        let is_any_decoded = (0..all[0].marks.len()).any(|offset| sound_at(offset) == SHARDS);
        match least {
            None if self.has_wrong_block() => SHARDS,
            None => 0,
            Some(least) if is_any_decoded => DATA_FRAGMENTS.saturating_sub(least).max(1),
            Some(_) => SHARDS,
        }
    }

    /// The data fragments. The bytes of lost blocks have no meaning.
    pub fn data(&self) -> [Bytes; DATA_FRAGMENTS] {
        match self {
            Self::Verified(data) => data.clone(),
            Self::Unverified(all) => std::array::from_fn(|fragment| all[fragment].data.clone()),
        }
    }

    /// All fragments. This takes long. `None` if the stripe has no rows.
    pub fn into_fragments(self) -> Option<[MarkedBlocks; SHARDS]> {
        match self {
            Self::Verified(data) => Some(codec::encode(data)?.map(MarkedBlocks::sound)),
            Self::Unverified(all) => Some(*all),
        }
    }
}

/// Returns the blocks of one data fragment, if each of them that `is_needed` is sound or can be
/// decoded. The other blocks have no meaning.
pub fn read(some: &SomeMarked, wanted: usize, is_needed: &[bool]) -> Option<Bytes> {
    let sources_of = |offset: usize| {
        let is_sound = |it: &usize| some[*it].as_ref().is_some_and(|it| it.is_sound(offset));
        let four = FragmentSet::from_iter((0..SHARDS).filter(is_sound).take(DATA_FRAGMENTS));
        if is_sound(&wanted) {
            Some(FragmentSet::from_iter([wanted]))
        } else if four.count() == DATA_FRAGMENTS {
            Some(four)
        } else if is_needed[offset] {
            None
        } else {
            Some(FragmentSet::default())
        }
    };
    let sources = (0..is_needed.len()).map(sources_of).collect::<Option<Vec<_>>>()?;
    Some(assemble(some, &sources)?[wanted].clone())
}

/// Returns the data that has this hash. Up to two fragments may have wrong blocks that match their
/// checksums. A codeword with too few sound blocks is tried with the bad ones, because only their
/// checksums may be damaged.
pub fn verify(some: &SomeMarked, hash: StripeHash) -> Option<[Bytes; DATA_FRAGMENTS]> {
    let present = Vec::from_iter((0..SHARDS).filter_map(|at| Some((at, some[at].as_ref()?))));
    if present.len() < DATA_FRAGMENTS {
        return None;
    }

    let mut tried = BTreeSet::new();
    (0..=SHARDS - DATA_FRAGMENTS).flat_map(FragmentSet::all_of_size).find_map(|distrusted| {
        let mut order = present.clone();
        let sources_of = |offset: usize| {
            order.sort_by_key(|(at, blocks)| (!blocks.is_sound(offset), distrusted.has(*at), *at));
            FragmentSet::from_iter(order[..DATA_FRAGMENTS].iter().map(|(at, _)| *at))
        };
        let sources = Vec::from_iter((0..present[0].1.marks.len()).map(sources_of));
        if !tried.insert(sources.clone()) {
            return None;
        }
        assemble(some, &sources).filter(|data| codec::hash(data) == hash)
    })
}

/// Decodes each codeword by itself, after [`verify`] has failed. The blocks of a codeword that
/// cannot be decoded stay as they are.
pub fn decode_each(some: &SomeMarked, stripe: &Stripe) -> Decoded {
    let blocks = 0..stripe.fragment_blocks();
    let mut all: [_; SHARDS] = std::array::from_fn(|_| BlockCollector::new(&blocks));
    for block in blocks {
        let offset = block as usize;
        let codeword = codeword(some, offset);
        for (fragment, collector) in all.iter_mut().enumerate() {
            if let Some(codeword) = &codeword {
                collector.set(block, &codeword[fragment], Mark::Sound);
            } else if let Some(own) = &some[fragment] {
                let mark = if own.is_sound(offset) { Mark::Sound } else { Mark::Bad };
                collector.set(block, &own.slice(offset..offset + 1), mark);
            }
        }
    }

    let decoded = Decoded::Unverified(Box::new(all.map(BlockCollector::finish)));
    if decoded.has_wrong_block() && codec::hash(&decoded.data()) == stripe.hash {
        return Decoded::Verified(decoded.data());
    }
    decoded
}

/// The codeword that all sound blocks at an offset agree with, or five of six.
fn codeword(some: &SomeMarked, offset: usize) -> Option<Fragments> {
    let is_sound = |at: &usize| some[*at].as_ref().is_some_and(|it| it.is_sound(offset));
    let sound = FragmentSet::from_iter((0..SHARDS).filter(is_sound));
    let found = select(some, sound, offset..offset + 1);
    let tolerated = usize::from(sound.count() == SHARDS);

    let sets = FragmentSet::all_of_size(DATA_FRAGMENTS).filter(|four| four.0 & !sound.0 == 0);
    sets.filter_map(|four| codec::encode(data_of(select(some, four, offset..offset + 1))?)).find(
        |all| {
            let differs = |at: &usize| found[*at].as_ref().is_some_and(|it| *it != all[*at]);
            (0..SHARDS).filter(differs).count() <= tolerated
        },
    )
}

/// Makes the data fragments. `sources` names for each offset the fragments to use. Where those are
/// fewer than four, the blocks of the other fragments are zeros.
fn assemble(some: &SomeMarked, sources: &[FragmentSet]) -> Option<[Bytes; DATA_FRAGMENTS]> {
    let mut runs = Vec::new();
    let mut first = 0;
    for run in sources.chunk_by(|one, next| one == next) {
        let blocks = select(some, run[0], first..first + run.len());
        first += run.len();
        if run[0].count() == DATA_FRAGMENTS {
            runs.push(data_of(blocks)?);
        } else {
            let zeros = Bytes::from(vec![0; run.len() * BLOCK]);
            runs.push(std::array::from_fn(|at| blocks[at].as_ref().unwrap_or(&zeros).clone()));
        }
    }

    if runs.len() == 1 {
        return runs.pop();
    }
    Some(std::array::from_fn(|at| {
        Vec::from_iter(runs.iter().map(|run| &run[at][..])).concat().into()
    }))
}

fn select(some: &SomeMarked, set: FragmentSet, offsets: Range<usize>) -> SomeFragments {
    std::array::from_fn(|at| match &some[at] {
        Some(blocks) if set.has(at) => Some(blocks.slice(offsets.clone())),
        _ => None,
    })
}

fn data_of(four: SomeFragments) -> Option<[Bytes; DATA_FRAGMENTS]> {
    match four {
        [Some(a), Some(b), Some(c), Some(d), ..] => Some([a, b, c, d]),
        _ => codec::decode(&four),
    }
}

/// Marks blocks of a chunk as bad in the fragments of a new stripe, together with their parity,
/// which would otherwise decode to other bytes than the blocks once had.
pub fn mark_lost(all: &mut [MarkedBlocks; SHARDS], rows: Rows, lost: &BlockSet) {
    for block in lost.iter() {
        assert!(rows.has((block / PART_BLOCKS) as usize / DATA_FRAGMENTS), "block={block}");
        let at = rows.locate(block);
        for fragment in [at.fragment].into_iter().chain(DATA_FRAGMENTS..SHARDS) {
            all[fragment].marks[at.block as usize] = Mark::Bad;
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::store::stripe::StripeId;

    /// A stripe of the rows 1 and 3, whose fragment `n` lies at position `n`.
    pub(in crate::shards) fn sample() -> (Stripe, [MarkedBlocks; SHARDS]) {
        let block = |fragment: u8, offset: u8| [fragment + 1, offset].repeat(BLOCK / 2);
        let fragment = |at| Vec::from_iter((0..32).map(|offset| block(at, offset))).concat().into();
        let data = [0, 1, 2, 3].map(fragment);
        let stripe = Stripe { id: StripeId(6), rows: Rows(0b1010), hash: codec::hash(&data) };
        (stripe, Decoded::Verified(data).into_fragments().expect("has rows"))
    }

    /// Changes blocks, each given by its fragment and its offset, and gives them a mark.
    fn spoiled(mut some: SomeMarked, blocks: &[(usize, usize)], mark: Mark) -> SomeMarked {
        for &(fragment, offset) in blocks {
            let blocks = some[fragment].as_mut().expect("is there");
            let mut data = blocks.data.to_vec();
            data[offset * BLOCK + fragment] ^= 0xFF;
            blocks.data = data.into();
            blocks.marks[offset] = mark;
        }
        some
    }

    fn decode(some: &SomeMarked, stripe: &Stripe) -> Decoded {
        verify(some, stripe.hash).map_or_else(|| decode_each(some, stripe), Decoded::Verified)
    }

    #[test]
    fn any_two_blocks_of_each_codeword_may_be_bad() {
        let (stripe, all) = sample();
        let pairs = FragmentSet::all_of_size(2).enumerate();
        let bad = pairs.flat_map(|(offset, pair)| {
            (0..SHARDS).filter(move |at| pair.has(*at)).map(move |at| (at, offset))
        });
        let some = spoiled(all.clone().map(Some), &Vec::from_iter(bad), Mark::Bad);

        assert_eq!(decode(&some, &stripe).into_fragments().as_ref(), Some(&all));
        for (wanted, fragment) in all.iter().enumerate().take(DATA_FRAGMENTS) {
            assert_eq!(read(&some, wanted, &[true; 32]).as_ref(), Some(&fragment.data));
        }
    }

    #[test]
    fn wrong_blocks_that_match_their_checksums_are_corrected() {
        let (stripe, all) = sample();
        for wrong in [&[(0, 5), (4, 5)][..], &[(0, 1), (1, 2), (2, 3), (5, 4)]] {
            let some = spoiled(all.clone().map(Some), wrong, Mark::Sound);
            assert_eq!(decode(&some, &stripe).into_fragments().as_ref(), Some(&all));
        }

        let mut some = spoiled(all.map(Some), &[(0, 5)], Mark::Sound);
        some[4..].fill(None);
        let decoded = decode(&some, &stripe);
        assert!(decoded.has_wrong_block());
        assert_eq!(decoded.shortfall(stripe.rows, &BlockSet::of_rows(stripe.rows)), SHARDS);
    }

    #[test]
    fn the_hash_brings_back_blocks_whose_checksums_are_damaged() {
        let (stripe, all) = sample();
        let mut some = all.clone().map(Some);
        some[..2].fill(None);
        some[3].as_mut().expect("is there").marks.fill(Mark::Bad);
        assert_eq!(decode(&some, &stripe).into_fragments(), Some(all));
    }

    #[test]
    fn a_lost_codeword_keeps_its_sound_blocks_and_its_neighbours() {
        let (stripe, all) = sample();
        let mut some = spoiled(all.clone().map(Some), &[(1, 17)], Mark::Bad);
        some[0] = None;
        some[5] = None;

        let decoded = decode(&some, &stripe);
        let Loss { lost, exposed } = decoded.loss(stripe.rows);
        assert_eq!(Vec::from_iter(lost.iter()), [193, 209]);
        assert_eq!(Vec::from_iter(exposed.iter()), [225, 241]);
        assert_eq!([&lost, &exposed].map(|named| decoded.shortfall(stripe.rows, named)), [1, 0]);
        for (at, fragment) in decoded.into_fragments().expect("has rows").iter().enumerate() {
            for offset in 0..32 {
                let is_right = fragment.is_sound(offset)
                    && fragment.slice(offset..offset + 1) == all[at].slice(offset..offset + 1);
                assert_eq!(is_right, offset != 17 || (2..5).contains(&at), "{at} {offset}");
                assert_eq!(is_right, fragment.is_sound(offset));
            }
        }

        let mut is_needed = [true; 32];
        assert_eq!(read(&some, 0, &is_needed), None);
        is_needed[17] = false;
        let found = read(&some, 0, &is_needed).expect("the lost block is not needed");
        assert_eq!(found[18 * BLOCK..], all[0].data[18 * BLOCK..]);
    }

    #[test]
    fn a_block_that_is_marked_as_lost_is_never_decoded() {
        let (stripe, mut all) = sample();
        let mut lost = BlockSet::EMPTY;
        lost.insert(209);
        mark_lost(&mut all, stripe.rows, &lost);

        let stripe = Stripe { hash: Stripe::NO_HASH, ..stripe };
        assert_eq!(decode(&all.map(Some), &stripe).loss(stripe.rows).lost, lost);
    }
}
