//! Finds the map that a view of a chunk means, and tells what has changed between snapshots.
//!
//! Called by the copyset, while entries are applied. Must not know whether a snapshot is sealed or
//! lives: the caller checks both.

use super::{ChunkStore, Steps};
use crate::store::chunk::Chunk;
use crate::store::chunk_map::Map;
use crate::store::map_history::MapId;
use spline_types::limits::DIFF_CHUNKS;
use spline_types::{
    ChangeBits, ChunkChanges, ChunkDiff, ChunkId, ChunkIndex, ChunkRange, CloneBitmap, Era, View,
    VolumeId,
};
use std::sync::Arc;

/// A chunk as a view had it at one moment. The living map may be kept and then changed while it is
/// looked at.
pub struct ChunkView {
    id: ChunkId,
    view: View,
    candidate: Option<(Arc<Chunk>, Arc<Map>)>,
    /// As [`Chunk::codings`], before the map was taken.
    codings: u64,
}

impl ChunkView {
    /// The chunk and its map; `None` if the view has none.
    pub fn found(&self) -> Option<(&Chunk, &Map)> {
        let (chunk, map) = self.candidate.as_ref()?;
        (!self.view.snapshot || map.history.since <= self.view.era).then_some((chunk, map))
    }

    /// Whether each block of `range` still comes from where it did: a slot, the stripe, or the
    /// layer below. Otherwise a read may have mixed old and new blocks of one write
    /// (`write_is_atomic`).
    pub fn has_same_sources(&self, range: ChunkRange) -> bool {
        let Some((chunk, before)) = self.found() else { return true };
        if before.history.bitmap.is_none() && before.history.coded.is_none() {
            return true;
        }

        let now = chunk.map();
        let source = |map: &Map, block: u32| {
            (map.history.covered().has(block), map.has_coded(&(block..block + 1)))
        };
        std::ptr::eq(before, &*now)
            || CloneBitmap::blocks_of(range)
                .all(|block| source(before, block) == source(&now, block))
    }
}

impl ChunkStore {
    /// Returns a chunk as a view has it now. What is read from it counts only if it [is
    /// current](ChunkStore::is_current) afterwards.
    pub fn view(&self, id: ChunkId, view: View) -> ChunkView {
        let chunk = self.candidate(id, view);
        let codings = chunk.as_ref().map_or(0, |chunk| chunk.codings());
        let candidate = chunk.map(|chunk| (Arc::clone(&chunk), chunk.map()));
        ChunkView { id, view, candidate, codings }
    }

    /// Whether the view still means the same map, with the same stripe.
    pub fn is_current(&self, viewed: &ChunkView) -> bool {
        let Some((chunk, _)) = &viewed.candidate else { return true };
        self.candidate(viewed.id, viewed.view).is_some_and(|again| Arc::ptr_eq(&again, chunk))
            && chunk.codings() == viewed.codings
    }

    /// Compares all chunks of a snapshot with an older one, which need not live.
    pub async fn changes(&self, volume: VolumeId, snapshot: Era, base: Era) -> Vec<ChunkChanges> {
        let (mut all, mut steps) = (Vec::new(), Steps::default());
        for id in self.chunks_from(volume, ChunkIndex::default()) {
            all.extend(self.changes_of(id, snapshot, base));
            steps.visited(1).await;
        }
        all
    }

    fn changes_of(&self, id: ChunkId, snapshot: Era, base: Era) -> Option<ChunkChanges> {
        let view = View { era: snapshot, snapshot: true, layered: false };
        let viewed = std::iter::repeat_with(|| self.view(id, view))
            .find(|viewed| self.is_current(viewed))?;
        let (_, map) = viewed.found()?;
        let changed =
            if base < Era::FIRST { map.filled() } else { map.history.changed_after(base) };
        Some(ChunkChanges { index: id.index, changed, filled: map.filled() })
    }

    /// Compares [`DIFF_CHUNKS`] chunks from `first` on between two snapshots, which must both live
    /// until it ends.
    pub async fn diff(&self, first: ChunkId, older: Era, newer: Era) -> Vec<ChunkDiff> {
        let last = ChunkIndex::new(first.index.get().saturating_add(DIFF_CHUNKS - 1));
        let (mut all, mut steps) = (Vec::new(), Steps::default());
        for id in self.chunks_from(first.volume, first.index) {
            if id.index > last {
                break;
            }
            let maps = self.maps_between(id, older, newer);
            all.extend(diff_of(&maps, older, newer).filter(|it| it.blocks != ChangeBits::NONE));
            steps.visited(maps.len().max(1)).await;
        }
        all
    }

    /// The maps of a chunk from that of one snapshot to that of a newer one.
    fn maps_between(&self, chunk: ChunkId, older: Era, newer: Era) -> Vec<(MapId, Arc<Map>)> {
        let Some(until) = older.next() else { return Vec::new() };
        let _still = self.still();
        let table = self.shared();
        let later = table.range(MapId { chunk, until }..=chunk.into());
        let maps = later.map(|chunk| (chunk.key(), chunk.map()));
        maps.take_while(|(_, map)| map.history.since <= newer).collect()
    }

    fn candidate(&self, id: ChunkId, view: View) -> Option<Arc<Chunk>> {
        if view.snapshot { self.first_after(id, view.era) } else { self.get(id) }
    }

    /// The oldest map of a chunk that did not end before a snapshot. It is the snapshot's, unless
    /// it began after it.
    pub(super) fn first_after(&self, chunk: ChunkId, snapshot: Era) -> Option<Arc<Chunk>> {
        let later = MapId { chunk, until: snapshot.next()? }..=chunk.into();
        self.shared().range(later).next().cloned()
    }
}

/// Compares a chunk between two snapshots. `maps` are those from the older one's to the newer
/// one's. Either snapshot may have none.
fn diff_of(maps: &[(MapId, Arc<Map>)], older: Era, newer: Era) -> Option<ChunkDiff> {
    let index = maps.first()?.0.chunk.index;
    let old = maps.first().map(|(_, map)| &**map).filter(|map| map.history.since <= older);
    let new = maps.last().filter(|(key, _)| key.until > newer).map(|(_, map)| &**map);
    let possible = may_differ(old, new);

    // A map differs from none wherever it has data, unless that was copied up.
    let Some(new) = new.filter(|new| old.is_some() || new.history.bitmap.is_some()) else {
        return Some(ChunkDiff { index, blocks: possible, is_coarse: false });
    };
    let written =
        maps[usize::from(old.is_some())..].iter().try_fold(ChangeBits::NONE, |all, (_, map)| {
            Some(all.union(map.history.change_bits.as_ref()?))
        });

    let is_coarse = written.is_none();
    let written = written.unwrap_or_else(|| {
        // The eighths of a chunk with a clone bitmap know nothing of a map that had none.
        let is_remade =
            old.is_some_and(|old| old.history.bitmap.is_none() && new.history.bitmap.is_some());
        ChangeBits::of_eighths(if is_remade { u8::MAX } else { new.history.changed_after(older) })
    });
    Some(ChunkDiff { index, blocks: written.intersection(&possible), is_coarse })
}

/// All blocks but those that are holes in both maps, or show the layer in both.
fn may_differ(old: Option<&Map>, new: Option<&Map>) -> ChangeBits {
    let is_layered = new.is_some_and(|new| new.history.bitmap.is_some());
    let absent = if is_layered { &CloneBitmap::NONE } else { &CloneBitmap::ALL };
    let [before, after] = [old, new].map(|map| map.map_or(absent, |map| map.history.covered()));

    let mut bits = ChangeBits(std::array::from_fn(|word| before.0[word] ^ after.0[word]));
    for map in old.into_iter().chain(new) {
        bits.0.iter_mut().zip(map.data_words()).for_each(|(word, data)| *word |= data);
    }
    bits
}
