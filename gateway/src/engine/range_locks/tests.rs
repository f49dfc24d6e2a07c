//! Claims that overlap, and claims that only seem to.

use super::*;
use futures_util::FutureExt;
use proptest::prelude::*;

fn range(offset: u64, length: u64) -> ByteRange {
    ByteRange::new(offset, length).expect("fits")
}

#[test]
fn neighbours_in_a_page_wait_and_others_do_not() {
    let range_locks = RangeLocks::default();
    let direct = range_locks.hold(range(4096, 4096), false).now_or_never().expect("free");
    let also = range_locks.hold(range(4096, 4096), false).now_or_never().expect("shared");
    range_locks.hold(range(0, 512), true).now_or_never().expect("another page");
    let mut small = Box::pin(range_locks.hold(range(8191, 1), true));
    assert!((&mut small).now_or_never().is_none());
    let mut later = Box::pin(range_locks.hold(range(4096, 4096), false));
    assert!((&mut later).now_or_never().is_none(), "no overtaking");
    drop(direct);
    assert!((&mut small).now_or_never().is_none());
    drop(also);
    let small = small.now_or_never().expect("its turn");
    assert!((&mut later).now_or_never().is_none());
    drop(small);
    later.now_or_never().expect("its turn");
}

#[test]
fn one_that_gives_up_waiting_blocks_nobody() {
    let range_locks = RangeLocks::default();
    let first = range_locks.hold(range(0, 512), true).now_or_never().expect("free");
    let mut second = Box::pin(range_locks.hold(range(512, 512), true));
    let mut third = Box::pin(range_locks.hold(range(1024, 512), true));
    assert!((&mut second).now_or_never().is_none() && (&mut third).now_or_never().is_none());
    drop(second);
    drop(first);
    third.now_or_never().expect("its turn");
}

proptest! {
    #[test]
    fn holds_never_conflict_and_all_are_served(
        claims in prop::collection::vec((0u64..6, 1u64..3, any::<bool>()), 1..40),
        order in prop::collection::vec(any::<prop::sample::Index>(), 80),
    ) {
        let range_locks = RangeLocks::default();
        let mut waiting: Vec<_> = claims
            .iter()
            .map(|(page, pages, alone)| {
                range_locks.hold(range(page * 4096, pages * 4096), *alone).boxed()
            })
            .collect();

        let mut held = Vec::new();
        let mut picks = order.iter();

        for _ in 0..=claims.len() {
            waiting.retain_mut(|hold| match hold.now_or_never() {
                Some(hold) => { held.push(hold); false }
                None => true,
            });
            let table = range_locks.0.lock();
            let now: Vec<Claim> = table.held.iter().flatten().copied().collect();
            drop(table);
            for (at, claim) in now.iter().enumerate() {
                prop_assert!(now[at + 1..].iter().all(|other| !other.conflicts(claim)));
            }
            if let (false, Some(pick)) = (held.is_empty(), picks.next()) {
                let at = pick.index(held.len());
                drop(held.swap_remove(at));
            }
        }

        held.clear();
        while !waiting.is_empty() {
            let before = waiting.len();
            waiting.retain_mut(|hold| hold.now_or_never().is_none());
            prop_assert!(waiting.len() < before, "somebody waits for ever");
        }
    }
}
