//! The maps of a copyset by volume, so that those of one volume can be taken out without a visit to
//! each.
//!
//! Used by [`super::ChunkStore`]. Must not know: slots, snapshots.

use crate::store::chunk::Chunk;
use crate::store::map_history::MapId;
use spline_types::{ChunkId, ChunkIndex, Era, VolumeId};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// Names a map within its volume.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    index: ChunkIndex,
    until: Era,
}

impl Key {
    fn of(id: MapId) -> Self {
        Self { index: id.chunk.index, until: id.until }
    }

    fn id(self, volume: VolumeId) -> MapId {
        MapId { chunk: ChunkId { volume, index: self.index }, until: self.until }
    }
}

/// The maps of one volume.
#[derive(Default)]
pub(super) struct VolumeMaps(BTreeMap<Key, Arc<Chunk>>);

impl VolumeMaps {
    pub(super) fn count(&self) -> usize {
        self.0.len()
    }

    pub(super) fn into_maps(self) -> impl Iterator<Item = Arc<Chunk>> {
        self.0.into_values()
    }
}

/// What was removed since the last checkpoint began.
#[derive(Default)]
pub(super) struct Removals {
    pub(super) volumes: Vec<VolumeId>,
    pub(super) maps: Vec<MapId>,
}

#[derive(Default)]
pub(super) struct MapTable {
    /// Only those that have a map.
    volumes: BTreeMap<VolumeId, VolumeMaps>,
    removals: Removals,
}

impl FromIterator<(MapId, Arc<Chunk>)> for MapTable {
    fn from_iter<I: IntoIterator<Item = (MapId, Arc<Chunk>)>>(maps: I) -> Self {
        let mut table = Self::default();
        for (id, map) in maps {
            table.insert(id, map);
        }
        table
    }
}

impl MapTable {
    pub(super) fn get(&self, id: MapId) -> Option<&Arc<Chunk>> {
        self.volumes.get(&id.chunk.volume)?.0.get(&Key::of(id))
    }

    /// Returns the map that had this id.
    pub(super) fn insert(&mut self, id: MapId, map: Arc<Chunk>) -> Option<Arc<Chunk>> {
        self.volumes.entry(id.chunk.volume).or_default().0.insert(Key::of(id), map)
    }

    pub(super) fn remove(&mut self, id: MapId) -> Option<Arc<Chunk>> {
        let maps = self.volumes.get_mut(&id.chunk.volume)?;
        let removed = maps.0.remove(&Key::of(id))?;
        if maps.0.is_empty() {
            self.volumes.remove(&id.chunk.volume);
        }
        self.removals.maps.push(id);
        Some(removed)
    }

    pub(super) fn remove_volume(&mut self, volume: VolumeId) -> Option<VolumeMaps> {
        let removed = self.volumes.remove(&volume)?;
        self.removals.volumes.push(volume);
        Some(removed)
    }

    pub(super) fn take_removals(&mut self) -> Removals {
        std::mem::take(&mut self.removals)
    }

    /// The maps in a range of one volume, in order.
    pub(super) fn range(
        &self,
        ids: RangeInclusive<MapId>,
    ) -> impl DoubleEndedIterator<Item = &Arc<Chunk>> {
        let (first, last) = ids.into_inner();
        let volume = self.volumes.get(&first.chunk.volume).into_iter();
        volume.flat_map(move |maps| maps.0.range(Key::of(first)..=Key::of(last))).map(|it| it.1)
    }

    /// All maps, in order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (MapId, &Arc<Chunk>)> {
        self.volumes
            .iter()
            .flat_map(|(volume, maps)| maps.0.iter().map(move |(key, map)| (key.id(*volume), map)))
    }

    /// The maps from those of one chunk on, in order.
    pub(super) fn iter_from(&self, first: ChunkId) -> impl Iterator<Item = (MapId, &Arc<Chunk>)> {
        self.volumes_from(first.volume).flat_map(move |(volume, maps)| {
            let index = if *volume == first.volume { first.index } else { ChunkIndex::default() };
            let maps = maps.0.range(Key { index, until: Era::default() }..);
            maps.map(move |(key, map)| (key.id(*volume), map))
        })
    }

    pub(super) fn into_maps(self) -> impl Iterator<Item = Arc<Chunk>> {
        self.volumes.into_values().flat_map(VolumeMaps::into_maps)
    }

    pub(super) fn has_volume(&self, volume: VolumeId) -> bool {
        self.volumes.contains_key(&volume)
    }

    /// The volumes from `first` on.
    pub(super) fn volumes_from(
        &self,
        first: VolumeId,
    ) -> impl Iterator<Item = (&VolumeId, &VolumeMaps)> {
        self.volumes.range(first..)
    }

    /// The first chunk of a volume from `index` on that has any map.
    pub(super) fn chunk_from(&self, volume: VolumeId, index: ChunkIndex) -> Option<ChunkId> {
        let first = Key { index, until: Era::default() };
        let (key, _) = self.volumes.get(&volume)?.0.range(first..).next()?;
        Some(key.id(volume).chunk)
    }
}
