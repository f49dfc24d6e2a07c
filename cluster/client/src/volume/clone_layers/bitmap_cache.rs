//! Remembers which blocks are not in a clone bitmap, so that a read of them goes straight to the
//! layer below. Called by `clone_layers`. Has no clock.
//!
//! A `CopyUp` changes nothing that is read, and a snapshot never changes. So only changes of the
//! clone can make an entry wrong:
//!
//! - Those of this session are noted before they are sent. An answer only adds to an entry, so an
//!   old one does not undo that. An entry stays while a request holds it.
//! - Those of a newer session begin [`TRUST_WAIT`] after all copysets refuse this one. The clone's
//!   entries count only for [`TRUST`] after the start of a request that was not refused
//!   (`one_writer`). The next process of an upgrade serves only after this session has ended. The
//!   destination of a migration does not wait, because the guest of this session has stopped by
//!   then.

use spline_process::clock::Moment;
use spline_types::lock::Mutex;
use spline_types::{ChunkId, ChunkRange, CloneBitmap};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::time::Instant;

/// See the module. A busy reader pays a second round trip so often.
pub(crate) const TRUST: Duration = Duration::from_millis(250);
/// A forced open waits a tenth longer, because clocks run at different speeds.
pub(crate) const TRUST_WAIT: Duration = Duration::from_millis(275);
/// Most entries of a session, apart from those in use: 10 MB for 256 GiB of chunks.
const ENTRIES_MAX: usize = 16_384;
/// How long an answer counts, so that a clone that was flattened stops to load its parent.
const AGE_MAX: Duration = Duration::from_secs(60);

/// The clone bitmaps that one session knows, of the clone and of its layers.
#[derive(Debug, Default)]
pub(crate) struct BitmapCache {
    entries: Mutex<HashMap<ChunkId, CachedBitmap>>,
    confirmed: Mutex<Option<Moment>>,
    /// Whether this session has marked the volume as a clone.
    pub(super) is_marked: AtomicBool,
}

/// Holds the entry of one chunk.
#[derive(Clone, Debug)]
pub(super) struct CachedBitmap(Arc<Mutex<Entry>>);

#[derive(Debug)]
struct Entry {
    /// Blocks that the chunk has of its own, or may have soon.
    bitmap: CloneBitmap,
    /// When the copyset was last asked. Before its first answer any block may be the chunk's own.
    asked: Option<Instant>,
}

impl BitmapCache {
    /// The entry of a chunk. Must be taken before the request is sent from whose answer it learns.
    pub(super) fn of(&self, chunk: ChunkId) -> CachedBitmap {
        let mut entries = self.entries.lock();
        if entries.len() >= ENTRIES_MAX {
            let idle = entries.extract_if(|_, known| Arc::strong_count(&known.0) == 1);
            idle.take(ENTRIES_MAX / 8).for_each(drop);
        }
        let new =
            || CachedBitmap(Arc::new(Mutex::new(Entry { bitmap: CloneBitmap::NONE, asked: None })));
        entries.entry(chunk).or_insert_with(new).clone()
    }

    /// Notes a change before it is sent.
    #[must_use = "the entry must be held until the change has ended"]
    pub(super) fn changing(&self, chunk: ChunkId, range: ChunkRange) -> CachedBitmap {
        let known = self.of(chunk);
        known.0.lock().bitmap.add(range);
        known
    }

    /// Notes that a copyset of the clone has served a request that began `at` this time.
    pub(super) fn confirmed(&self, at: Moment) {
        let mut confirmed = self.confirmed.lock();
        *confirmed = confirmed.max(Some(at));
    }

    /// Whether no newer session can have changed the clone yet.
    pub(super) fn is_trusted(&self, now: Moment) -> bool {
        self.confirmed.lock().is_some_and(|at| now < at + TRUST)
    }
}

impl CachedBitmap {
    /// Whether the layer below shows in all of the range.
    pub(super) fn is_uncovered(&self, range: ChunkRange, now: Instant) -> bool {
        let entry = self.0.lock();
        entry.asked.is_some_and(|at| now < at + AGE_MAX) && !entry.bitmap.has_any(range)
    }

    /// Whether the chunk has a block of the range as its own, or may have soon.
    pub(super) fn has_any(&self, range: ChunkRange) -> bool {
        self.0.lock().bitmap.has_any(range)
    }

    /// Whether that holds for all its blocks.
    pub(super) fn has_all(&self, range: ChunkRange) -> bool {
        self.0.lock().bitmap.gaps(range).next().is_none()
    }

    pub(super) fn learn(&self, bitmap: &CloneBitmap, asked: Instant) {
        let mut entry = self.0.lock();
        entry.bitmap.0.iter_mut().zip(&bitmap.0).for_each(|(known, word)| *known |= word);
        entry.asked = Some(asked);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use spline_types::{ChunkIndex, VolumeId};

    #[test]
    fn a_full_cache_does_not_forget_a_running_change() {
        let chunk = |index| ChunkId { volume: VolumeId::new(1), index: ChunkIndex::new(index) };
        let (bitmaps, now, range) =
            (BitmapCache::default(), Instant::now(), ChunkRange::new(0, 1).unwrap());
        let _running: Vec<_> =
            (0..100).map(|index| bitmaps.changing(chunk(index), range)).collect();
        (100..2 * ENTRIES_MAX as u32).for_each(|index| drop(bitmaps.of(chunk(index))));
        assert!(bitmaps.entries.lock().len() <= ENTRIES_MAX);
        for index in 0..=100 {
            let known = bitmaps.of(chunk(index));
            known.learn(&CloneBitmap::NONE, now);
            assert_eq!(known.is_uncovered(range, now), index == 100);
        }
    }
}
