//! Tests over a scripted network and paused time.

use super::*;
use crate::volume::tests::{Behaviour, session};
use spline_types::OnUnavailable;

const LIMIT: Duration = Duration::from_secs(5);
const VOLUME: VolumeId = VolumeId::new(1);

fn targets(copysets: impl IntoIterator<Item = u32>) -> Vec<FenceTarget> {
    let target = |copyset| {
        (CopysetId::new(copyset), ChunkId { volume: VOLUME, index: ChunkIndex::new(copyset) })
    };
    copysets.into_iter().map(target).collect()
}

fn ids(copysets: impl IntoIterator<Item = u32>) -> HashSet<CopysetId> {
    copysets.into_iter().map(CopysetId::new).collect()
}

/// More copysets have no majority than are asked at the same time. The others are still asked, once
/// each, and in time.
#[tokio::test(start_paused = true)]
async fn copysets_that_are_silent_hold_up_nobody_else() {
    let session = session(OnUnavailable::Wait, [Behaviour::Tells; 3]);
    let (silent, well) = (1..=100, 101..=500);
    session.network.silent.lock().extend(ids(silent.clone()));
    let mut waiting = VecDeque::from(targets(1..=500));
    let begun = Instant::now();
    assert_eq!(session.fence_off(&mut waiting, PARALLEL, begun + LIMIT).await, Ok(None));
    assert!(begun.elapsed() < LIMIT + Duration::from_millis(10), "{:?}", begun.elapsed());
    assert_eq!(waiting.iter().map(|(copyset, _)| *copyset).collect::<HashSet<_>>(), ids(silent));
    let asked = session.network.asked.lock().clone();
    let once =
        |copyset: u32| asked.iter().filter(|asked| **asked == CopysetId::new(copyset)).count() == 1;
    assert!({ well }.all(once));

    session.network.silent.lock().clear();
    let begun = Instant::now();
    assert_eq!(session.fence_off(&mut waiting, PARALLEL, begun + LIMIT).await, Ok(None));
    assert_eq!((waiting.len(), begun.elapsed()), (0, Duration::ZERO));
}

/// More copysets do not answer than are asked at the same time, for longer than a turn. The others
/// are asked in the next turns. It takes 13 turns to ask all, and as many again for one whose turn
/// ended too early.
#[tokio::test(start_paused = true)]
async fn beside_what_is_served_all_copysets_are_told_in_the_end() {
    let session = session(OnUnavailable::Wait, [Behaviour::Tells; 3]);
    let (silent, all) = (1..=100, 1..=300);
    session.network.silent.lock().extend(ids(silent));
    let fencing = tokio::spawn({
        let session = session.clone();
        async move { session.fence_off_all(targets(1..=300), &FencingPermits::default()).await }
    });
    tokio::time::sleep(2 * 13 * (COPYSET_LIMIT + RETRY_AFTER)).await;
    assert!(!fencing.is_finished());
    assert_eq!(session.metrics.fenced_copysets.get(), 200, "each that could hear it");
    session.network.silent.lock().clear();
    assert_eq!(fencing.await.expect("no panic"), Ok(()));
    assert_eq!(session.metrics.fenced_copysets.get(), all.count() as u64);
}

#[tokio::test(start_paused = true)]
async fn a_newer_session_ends_it() {
    let fenced = Behaviour::Says(Fault::Fenced, None);
    let session = session(OnUnavailable::Wait, [fenced; 3]);
    let fencing =
        session.fence_off(&mut targets(1..=3).into(), PARALLEL, Instant::now() + LIMIT).await;
    assert_eq!(fencing, Err(Fault::Fenced));
    assert_eq!(
        session.fence_off_all(targets(1..=3), &FencingPermits::default()).await,
        Err(Fault::Fenced)
    );
}

#[test]
fn an_opening_goes_on_where_the_one_before_ended() {
    let unfinished = UnfinishedFencing::default();
    let epoch = Epoch::new;
    unfinished.put(VOLUME, epoch(7), ids(1..=3));
    assert_eq!(unfinished.take(VOLUME, epoch(8)), ids(1..=3));
    assert_eq!(unfinished.take(VOLUME, epoch(8)), HashSet::new(), "taken");
    // Another gateway had a session in between, and may still write.
    unfinished.put(VOLUME, epoch(8), ids(1..=3));
    assert_eq!(unfinished.take(VOLUME, epoch(10)), HashSet::new());
    for volume in 0..2 * UNFINISHED_MAX as u64 {
        unfinished.put(VolumeId::new(volume), epoch(1), HashSet::new());
    }
    assert!(unfinished.0.lock().len() <= UNFINISHED_MAX);
}

#[tokio::test(start_paused = true)]
async fn any_copyset_can_prove_a_session() {
    let session = session(OnUnavailable::Wait, [Behaviour::Tells; 3]);
    session.network.silent.lock().extend(ids(1..=2));
    let begun = Instant::now();
    assert_eq!(session.prove(targets(1..=3)).await, Ok(()));
    assert_eq!(begun.elapsed().as_secs(), (2 * PROOF_PATIENCE).as_secs());
    (1..=3).for_each(|server| session.script(server, Behaviour::Says(Fault::Fenced, None)));
    assert_eq!(session.prove(targets(1..=3)).await, Err(Fault::Fenced));
}

#[tokio::test(start_paused = true)]
async fn a_proof_fails_when_the_policy_says_so() {
    let limit = Duration::from_secs(3);
    let session = session(OnUnavailable::FailAfter(limit), [Behaviour::Refuses; 3]);
    let begun = Instant::now();
    let proof = session.prove(targets(1..=2)).await;
    assert_eq!(proof, Err(Fault::Unavailable(Unavailable::Unreachable)));
    let took = begun.elapsed();
    assert!(took >= limit && took < limit + 2 * PROOF_PATIENCE, "{took:?}");
}

#[test]
fn a_copyset_is_known_by_one_of_its_chunks() {
    let targets = FenceTargets { volume: VOLUME, chunks: Mutex::default() };
    let set = CopysetId::new;
    targets.add(SegmentIndex::new(0), &[set(5), set(6), set(5)]);
    targets.add(SegmentIndex::new(2), &[set(6), set(7)]);
    assert_eq!(targets.known(2).len(), 2);
    let mut all = targets.known(usize::MAX);
    all.sort_unstable_by_key(|(copyset, _)| *copyset);
    let indexes: Vec<_> =
        all.iter().map(|(copyset, chunk)| (copyset.get(), chunk.index.get())).collect();
    assert_eq!(indexes, [(5, 0), (6, 1), (7, 129)]);
}

#[test]
fn the_turns_of_a_segment_leave_no_copyset_out() {
    let mut copysets: Vec<_> = (0..64).map(|chunk| CopysetId::new(chunk % 3)).collect();
    assert_eq!(repeating_prefix(&copysets), &copysets[..3]);
    copysets[63] = CopysetId::new(9);
    assert_eq!(repeating_prefix(&copysets), copysets);
    assert_eq!(repeating_prefix(&[]), []);
}
