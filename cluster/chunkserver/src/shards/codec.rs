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
    fn any_two_fragments_may_be_missing_but_not_three() {
        let all = encode(data()).expect("encodes");
        assert!(is_decodable(&all));
        for bad in (0..1u32 << SHARDS).filter(|bad| bad.count_ones() <= 3) {
            let some = std::array::from_fn(|at| ((bad >> at) & 1 == 0).then(|| all[at].clone()));
            assert_eq!(decode(&some), (bad.count_ones() < 3).then(data));
        }
    }
}
