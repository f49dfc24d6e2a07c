//! The arithmetic: Reed-Solomon 4+2 over GF(2^8) with the polynomial 0x11d and a systematic
//! Vandermonde matrix. Only this file knows the library. Pure.

use crate::store::stripe::StripeHash;
use aws_lc_rs::digest::{Context, SHA256};
use bytes::{Buf, Bytes};
use reed_solomon_erasure::galois_8::ReedSolomon;
use spline_types::coding::{DATA_FRAGMENTS, SHARDS};
use std::sync::LazyLock;

static CODE: LazyLock<ReedSolomon> = LazyLock::new(|| {
    ReedSolomon::new(DATA_FRAGMENTS, SHARDS - DATA_FRAGMENTS).expect("a valid width")
});

/// The same range of all fragments of a stripe.
pub type Fragments = [Bytes; SHARDS];
/// Those of them that are at hand.
pub type SomeFragments = [Option<Bytes>; SHARDS];

/// Adds the parity. `None` if the data is empty, or differs in length.
pub fn encode(data: [Bytes; DATA_FRAGMENTS]) -> Option<Fragments> {
    let mut parity: [_; SHARDS - DATA_FRAGMENTS] = std::array::from_fn(|_| vec![0; data[0].len()]);
    CODE.encode_sep(&data, &mut parity).ok()?;
    Vec::from_iter(data.into_iter().chain(parity.map(Bytes::from))).try_into().ok()
}

/// Returns the data, from the first four fragments that are there. `None` if there are fewer.
pub fn decode(some: &SomeFragments) -> Option<[Bytes; DATA_FRAGMENTS]> {
    let length = some.iter().flatten().next()?.len();
    let mut all: [(Vec<u8>, bool); SHARDS] = std::array::from_fn(|index| match &some[index] {
        Some(fragment) => (fragment.to_vec(), true),
        None => (vec![0; length], false),
    });
    CODE.reconstruct_data(&mut all).ok()?;
    Some(std::array::from_fn(|index| std::mem::take(&mut all[index].0).into()))
}

/// Whether both parities bring back the data, so that it survives the loss of any two fragments.
pub fn is_decodable(all: &Fragments) -> bool {
    let some =
        std::array::from_fn(|index| (index >= SHARDS - DATA_FRAGMENTS).then(|| all[index].clone()));
    decode(&some).is_some_and(|data| data == all[..DATA_FRAGMENTS])
}

/// The hash of a stripe's data.
pub fn hash(data: &[Bytes; DATA_FRAGMENTS]) -> StripeHash {
    let mut context = Context::new(&SHA256);
    data.iter().for_each(|fragment| context.update(fragment));
    context.finish().as_ref().get_u128_le().to_le_bytes()
}

/// Returns the data that has this hash, from any four of the fragments. So a fragment whose
/// checksums match wrong bytes is left out.
pub fn recover(some: &SomeFragments, wanted: StripeHash) -> Option<[Bytes; DATA_FRAGMENTS]> {
    let has = |set: u32, index: usize| (set >> index) & 1 == 1;
    let is_there = |set: &u32| (0..SHARDS).all(|index| !has(*set, index) || some[index].is_some());
    let sets = (0..1 << SHARDS).filter(|set: &u32| set.count_ones() as usize == DATA_FRAGMENTS);
    sets.filter(is_there).find_map(|set| {
        let four: SomeFragments =
            std::array::from_fn(|index| some[index].clone().filter(|_| has(set, index)));
        let data = match four {
            [Some(a), Some(b), Some(c), Some(d), ..] => [a, b, c, d],
            _ => decode(&four)?,
        };
        (hash(&data) == wanted).then_some(data)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data() -> [Bytes; DATA_FRAGMENTS] {
        [0, 1, 2, 3].map(|fragment| (0..8).map(|at| fragment * 64 + at * 7 + 1).collect())
    }

    /// The parity is that of another implementation, `rusty_erasure` 0.4.3, and the hash that of
    /// `sha256sum`.
    #[test]
    fn golden_bytes() {
        let all = encode(data()).expect("encodes");
        assert_eq!(all[4][..], [28, 21, 18, 11, 0, 57, 54, 47]);
        assert_eq!(all[5][..], [92, 85, 82, 75, 64, 121, 118, 111]);
        assert_eq!(u128::from_be_bytes(hash(&data())), 0x87a055fce4fcc5510df5c6e56b09e56a);
    }

    #[test]
    fn any_two_fragments_may_be_missing_or_wrong_but_not_three() {
        let (all, wanted) = (encode(data()).expect("encodes"), hash(&data()));
        assert!(is_decodable(&all));
        for bad in (0..1u32 << SHARDS).filter(|bad| bad.count_ones() <= 3) {
            let expected = (bad.count_ones() < 3).then(data);
            let with = |instead: Option<Bytes>| -> SomeFragments {
                let is_bad = |index: usize| (bad >> index) & 1 == 1;
                std::array::from_fn(|at| {
                    if is_bad(at) { instead.clone() } else { Some(all[at].clone()) }
                })
            };
            assert_eq!(decode(&with(None)), expected);
            assert_eq!(recover(&with(Some(vec![3; 8].into())), wanted), expected);
        }
    }
}
