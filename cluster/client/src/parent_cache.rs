//! Keeps blocks of the snapshots from which clones were made, for all sessions of a process. Guests
//! that boot from one image read the same blocks at the same time.
//!
//! Called by `clone_layers`, after the clone's own bitmap was judged. Blocks are kept as they are
//! stored, so still encrypted. A snapshot never changes, so nothing is ever invalid; but its name
//! may be given again, by restored metadata or by another cluster. `bounded`: the clock algorithm
//! evicts.

use crate::layer::Layer;
use crate::metrics::Metrics;
use bytes::Bytes;
use fnv::FnvHashMap;
use spline_types::limits::CHUNK_BLOCK_BYTES;
use spline_types::lock::Mutex;
use spline_types::{ChunkIndex, ChunkRange, CopysetId, Era, Fault, VolumeId};
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

const BLOCK: u32 = CHUNK_BLOCK_BYTES;
/// Memory that a block takes, with its key and its place in the table.
const BLOCK_COST: u64 = BLOCK as u64 + 256;
/// Larger reads pass the cache, so that a copy of a whole disk does not empty it.
const READ_BYTES_MAX: u32 = 128 << 10;
/// How long a read waits for an equal one of another session. Then it asks by itself, under its own
/// policy.
const SHARED_WAIT: Duration = Duration::from_millis(100);

/// The cache of a process.
#[derive(Debug)]
pub(crate) struct ParentCache {
    /// Most blocks.
    limit: usize,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// How often the process has left a cluster.
    cluster: u64,
    blocks: Vec<CachedBlock>,
    places: FnvHashMap<BlockKey, usize>,
    /// The next block that eviction looks at.
    hand: usize,
    /// The reads under way. Each channel closes when its read has ended.
    fetches: FnvHashMap<(BlockKey, ChunkRange), watch::Receiver<()>>,
}

#[derive(Debug)]
struct CachedBlock {
    key: BlockKey,
    data: Bytes,
    was_used: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct SnapshotKey {
    cluster: u64,
    history: u64,
    volume: VolumeId,
    era: Era,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct BlockKey {
    snapshot: SnapshotKey,
    /// Bytes from the start of the snapshot.
    offset: u64,
}

/// The cache, as one clone uses it.
#[derive(Debug)]
pub(crate) struct CachedParent {
    cache: Arc<ParentCache>,
    snapshot: SnapshotKey,
    /// Bytes of the layer.
    size: u64,
}

/// A read that may be cached.
#[derive(Clone)]
pub(crate) struct CachedRead {
    cache: Arc<ParentCache>,
    first: BlockKey,
    /// The whole blocks that contain `range`.
    pub(crate) blocks: ChunkRange,
    range: ChunkRange,
}

impl ParentCache {
    pub(crate) fn new(bytes: u64) -> Arc<Self> {
        let limit = usize::try_from(bytes / BLOCK_COST).unwrap_or(usize::MAX);
        Arc::new(Self { limit, state: Mutex::default() })
    }

    /// The cache for a `clone` that metadata of this `history` has opened. `None` if it has no
    /// parent, if a restore has lost that, or if a backup lies below it.
    pub(crate) fn of(
        self: &Arc<Self>,
        history: u64,
        clone: VolumeId,
        layers: &[Layer],
    ) -> Option<CachedParent> {
        let &Layer { volume, era, size, .. } = layers.first()?;
        let mut placements = layers.last()?.segments.placements();
        let is_backup = placements.any(|(copyset, _)| copyset == CopysetId::WORKERS);
        if self.limit == 0 || volume == clone || is_backup {
            return None;
        }

        let snapshot = SnapshotKey { cluster: self.state.lock().cluster, history, volume, era };
        Some(CachedParent { cache: Arc::clone(self), snapshot, size })
    }

    /// Frees all blocks. Later sessions share none with earlier ones.
    pub(crate) fn leave_cluster(&self) {
        let mut state = self.state.lock();
        *state = State { cluster: state.cluster + 1, ..State::default() };
    }
}

impl State {
    fn get(&mut self, key: BlockKey) -> Option<Bytes> {
        let block = &mut self.blocks[*self.places.get(&key)?];
        block.was_used = true;
        Some(block.data.clone())
    }

    fn put(&mut self, key: BlockKey, data: Bytes, limit: usize) {
        if self.places.contains_key(&key) {
            return;
        }
        let block = CachedBlock { key, data, was_used: false };
        if self.blocks.len() < limit {
            self.places.insert(key, self.blocks.len());
            return self.blocks.push(block);
        }

        while std::mem::take(&mut self.blocks[self.hand].was_used) {
            self.hand = (self.hand + 1) % limit;
        }
        let evicted = std::mem::replace(&mut self.blocks[self.hand], block);
        self.places.remove(&evicted.key);
        self.places.insert(key, self.hand);
        self.hand = (self.hand + 1) % limit;
    }
}

impl CachedParent {
    /// `None` if the read passes the cache.
    pub(crate) fn read(&self, chunk: ChunkIndex, range: ChunkRange) -> Option<CachedRead> {
        let start = range.offset() - range.offset() % BLOCK;
        let blocks = ChunkRange::new(start, range.end().next_multiple_of(BLOCK) - start)?;
        let in_volume = blocks.in_volume(chunk);
        // Beyond the layer there are zeros, and another clone's layer may be larger.
        let fits = (1..=READ_BYTES_MAX).contains(&range.length()) && in_volume.end() <= self.size;

        let first = BlockKey { snapshot: self.snapshot, offset: in_volume.offset() };
        fits.then(|| CachedRead { cache: Arc::clone(&self.cache), first, blocks, range })
    }
}

impl CachedRead {
    /// Returns the data from memory, or else as `fetch` reads it. Equal reads at the same time
    /// share one fetch.
    pub(crate) async fn or_fetch<F: Future<Output = Result<Bytes, Fault>>>(
        &self,
        metrics: &Metrics,
        fetch: impl FnOnce(ChunkRange) -> F,
    ) -> Result<Bytes, Fault> {
        let mut cached = self.cached();
        let mut _fetching = None;
        if cached.is_none() {
            match self.begin_fetch() {
                Ok(fetching) => _fetching = Some(fetching),
                Err(mut other) => {
                    // However it has ended, the cache tells.
                    let _ = tokio::time::timeout(SHARED_WAIT, other.changed()).await;
                    cached = self.cached();
                }
            }
        }

        match cached {
            Some(data) => {
                metrics.cache_hits.inc();
                Ok(data)
            }
            None => {
                metrics.cache_misses.inc();
                Ok(self.put(fetch(self.blocks).await?))
            }
        }
    }

    fn range_in(&self, blocks: Bytes) -> Bytes {
        let skipped = (self.range.offset() - self.blocks.offset()) as usize;
        blocks.slice(skipped..skipped + self.range.length() as usize)
    }

    fn keys(&self) -> impl Iterator<Item = BlockKey> {
        let first = self.first;
        let key = move |at| BlockKey { offset: first.offset + u64::from(at), ..first };
        (0..self.blocks.length()).step_by(BLOCK as usize).map(key)
    }

    /// The data, if it is in memory.
    pub(crate) fn cached(&self) -> Option<Bytes> {
        let mut state = self.cache.state.lock();
        let blocks: Vec<Bytes> = self.keys().map(|key| state.get(key)).collect::<Option<_>>()?;
        drop(state);
        Some(self.range_in(if let [only] = &blocks[..] {
            only.clone()
        } else {
            blocks.concat().into()
        }))
    }

    /// Keeps the blocks that were fetched, and returns the data.
    pub(crate) fn put(&self, blocks: Bytes) -> Bytes {
        // Copies, because a part of a reply would keep all of its buffer.
        let copies = Vec::from_iter(
            blocks.as_chunks::<{ BLOCK as usize }>().0.iter().map(|it| Bytes::copy_from_slice(it)),
        );
        let mut state = self.cache.state.lock();
        self.keys().zip(copies).for_each(|(key, data)| state.put(key, data, self.cache.limit));
        self.range_in(blocks)
    }

    /// The error is the channel of an equal read that is under way.
    pub(crate) fn begin_fetch(&self) -> Result<Fetching, watch::Receiver<()>> {
        match self.cache.state.lock().fetches.entry((self.first, self.blocks)) {
            Entry::Occupied(other) => Err(other.get().clone()),
            Entry::Vacant(place) => {
                let (_open, closed) = watch::channel(());
                place.insert(closed);
                Ok(Fetching { read: self.clone(), _open })
            }
        }
    }
}

/// Lets equal reads wait, until it is dropped.
pub(crate) struct Fetching {
    pub(crate) read: CachedRead,
    _open: watch::Sender<()>,
}

impl Drop for Fetching {
    fn drop(&mut self) {
        self.read.cache.state.lock().fetches.remove(&(self.read.first, self.read.blocks));
    }
}

#[cfg(test)]
mod tests;
