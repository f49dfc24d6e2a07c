//! Which reads reach the parent, with paused time.

use super::*;
use crate::layer::Segments;
use spline_types::SegmentIndex;
use std::cell::Cell;
use tokio::time::{Instant, sleep};

const CLONE: VolumeId = VolumeId::new(2);
const SIZE: u32 = 1 << 20;
const ROUND_TRIP: Duration = Duration::from_millis(5);

fn layer(copyset: CopysetId) -> [Layer; 1] {
    let segments = Segments([(SegmentIndex::new(0), [copyset].into())].into());
    [Layer {
        volume: VolumeId::new(1),
        era: Era::FIRST,
        size: SIZE.into(),
        segments,
        zero_gaps: false,
    }]
}

fn parent(cache: &Arc<ParentCache>, history: u64) -> CachedParent {
    cache.of(history, CLONE, &layer(CopysetId::new(1))).expect("is cached")
}

fn content(range: ChunkRange) -> Bytes {
    (range.offset()..range.end()).map(|at| (at % 251) as u8).collect()
}

/// Reads a range and checks it. Returns whether that took a fetch, which lasts for `takes`.
async fn fetches(parent: &CachedParent, offset: u32, length: u32, takes: Duration) -> bool {
    let (range, has_fetched) = (ChunkRange::new(offset, length).expect("fits"), &Cell::new(false));
    let fetch = |blocks| async move {
        has_fetched.set(true);
        sleep(takes).await;
        Ok(content(blocks))
    };

    let read = parent.read(ChunkIndex::new(0), range).expect("may be cached");
    let data = read.or_fetch(&Metrics::register(&mut Default::default()), fetch).await;
    assert_eq!(data, Ok(content(range)));
    has_fetched.get()
}

#[tokio::test(start_paused = true)]
async fn clones_share_blocks_until_the_name_of_the_snapshot_may_mean_another() {
    let cache = ParentCache::new(1 << 20);
    assert!(fetches(&parent(&cache, 0), 4000, 5000, ROUND_TRIP).await);
    assert!(!fetches(&parent(&cache, 0), 0, 3 * BLOCK, ROUND_TRIP).await);
    assert!(!fetches(&parent(&cache, 0), 4097, 1, ROUND_TRIP).await);
    assert!(fetches(&parent(&cache, 0), 0, 4 * BLOCK, ROUND_TRIP).await);

    assert!(fetches(&parent(&cache, 1), 0, 1, ROUND_TRIP).await, "the metadata was restored");
    let earlier = parent(&cache, 0);
    cache.leave_cluster();
    assert!(fetches(&earlier, 0, 1, ROUND_TRIP).await);
    assert!(fetches(&parent(&cache, 0), 0, 1, ROUND_TRIP).await);
}

#[tokio::test(start_paused = true)]
async fn a_full_cache_keeps_the_blocks_that_are_read_again() {
    let cache = ParentCache::new(4 * BLOCK_COST);
    let parent = parent(&cache, 0);
    for number in 1..20 {
        assert_eq!(fetches(&parent, 0, 1, ROUND_TRIP).await, number == 1);
        assert!(fetches(&parent, number * BLOCK, 1, ROUND_TRIP).await);
    }

    assert!(fetches(&parent, BLOCK, READ_BYTES_MAX, ROUND_TRIP).await);
    let state = cache.state.lock();
    assert_eq!((state.blocks.len(), state.places.len(), state.fetches.len()), (4, 4, 0));
}

#[tokio::test(start_paused = true)]
async fn equal_reads_share_a_fetch_unless_it_hangs() {
    let parent = parent(&ParentCache::new(1 << 20), 0);
    let read = |offset, takes| fetches(&parent, offset, 1, takes);
    assert_eq!(tokio::join!(read(0, ROUND_TRIP), read(0, ROUND_TRIP)), (true, false));

    let begun = Instant::now();
    tokio::select! {
        biased;
        _ = read(BLOCK, Duration::from_secs(3600)) => panic!("it hangs"),
        has_fetched = read(BLOCK, ROUND_TRIP) => assert!(has_fetched),
    }
    assert_eq!(begun.elapsed(), SHARED_WAIT + ROUND_TRIP);
}

#[test]
fn backups_lost_layers_large_reads_and_zeros_beyond_the_layer_are_not_cached() {
    let (cache, layers) = (ParentCache::new(1 << 20), layer(CopysetId::new(1)));
    assert!(cache.of(0, CLONE, &layer(CopysetId::WORKERS)).is_none());
    assert!(cache.of(0, layers[0].volume, &layers).is_none());
    assert!(ParentCache::new(0).of(0, CLONE, &layers).is_none());

    let parent = parent(&cache, 0);
    for (offset, length) in [(0, READ_BYTES_MAX + 1), (SIZE - 1, 2)] {
        let range = ChunkRange::new(offset, length).expect("fits");
        assert!(parent.read(ChunkIndex::new(0), range).is_none());
    }
}
