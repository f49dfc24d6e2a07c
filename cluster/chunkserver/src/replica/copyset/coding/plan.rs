//! What a new stripe of a chunk would have, and what that gains. Pure.
//!
//! Each block that any map has in the old stripe is carried over. The free positions take the cold
//! blocks of the newest map. Older maps get those too, if they have them in the same slots.

use crate::store::MapId;
use crate::store::chunk_map::{Map, PARTS, Parts, Slot};
use crate::store::stripe::{BlockSet, ROWS, Rows, Stripe, parts_of_row};
use spline_types::Era;
use spline_types::coding::SHARDS;
use std::collections::BTreeMap;
use std::sync::Arc;

/// What a plan may do.
#[derive(Clone, Copy)]
pub(super) struct Terms {
    /// The parts of the newest map that may be coded.
    pub(super) cold: Parts,
    pub(super) replicas: u64,
    /// It may have rows that the old stripe lacks.
    pub(super) may_grow: bool,
    /// It may have rows that take more than they free.
    pub(super) ignores_gain: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Plan {
    pub(super) old: Option<Stripe>,
    pub(super) carried: BlockSet,
    /// What is read from the newest map.
    pub(super) fresh: BlockSet,
    /// Those of the fresh blocks that each map has.
    pub(super) maps: BTreeMap<Era, BlockSet>,
    /// Slots that each replica frees.
    pub(super) freed: u64,
    /// Slots that all disks together free.
    pub(super) gain: i64,
}

impl Plan {
    /// `maps` are all of one chunk, the oldest first.
    pub(super) fn of(maps: &[(MapId, Arc<Map>)], terms: Terms) -> Self {
        let (mut old, mut carried) = (None, BlockSet::EMPTY);
        for coded in maps.iter().filter_map(|(_, map)| map.history.coded.as_ref()) {
            old = Some(coded.stripe);
            carried.add(&coded.blocks);
        }

        let (old_rows, needed) = (old.map_or(Rows::default(), |it| it.rows), carried.rows());
        let gain = i64::from(old_rows.count() - needed.count()) * SHARDS as i64;
        let mut plan =
            Self { old, carried, fresh: BlockSet::EMPTY, maps: BTreeMap::new(), freed: 0, gain };
        let Some((_, newest)) = maps.last().filter(|(_, map)| map.parts_in_slots() > 0) else {
            return plan;
        };

        for row in (0..ROWS).filter(|row| terms.may_grow || old_rows.has(*row)) {
            let parts = parts_of_row(row).filter(|part| terms.cold.has(*part));
            let parts = parts.map(|part| PartPlan::of(maps, newest, part, plan.carried.0[part]));
            let is_useful = |it: &PartPlan| it.freed > 0 || (terms.ignores_gain && it.fresh != 0);
            let parts = Vec::from_iter(parts.filter(is_useful));

            let freed: u64 = parts.iter().map(|part| part.freed).sum();
            let gain =
                (freed * terms.replicas) as i64 - if needed.has(row) { 0 } else { SHARDS as i64 };
            if gain > 0 || (terms.ignores_gain && !parts.is_empty()) {
                (plan.freed, plan.gain) = (plan.freed + freed, plan.gain + gain);
                parts.iter().for_each(|part| plan.add(maps, newest, part));
            }
        }
        plan
    }

    fn add(
        &mut self,
        maps: &[(MapId, Arc<Map>)],
        newest: &Map,
        &PartPlan { part, fresh, .. }: &PartPlan,
    ) {
        self.fresh.0[part] = fresh;
        for (id, map) in maps {
            let blocks = shared_blocks(map, newest, part) & fresh;
            if blocks != 0 {
                self.maps.entry(id.until).or_insert(BlockSet::EMPTY).0[part] = blocks;
            }
        }
    }

    /// The rows of the new stripe.
    pub(super) fn rows(&self) -> Rows {
        Rows(self.carried.rows().0 | self.fresh.rows().0)
    }

    /// Whether its fragments are larger than those of the old stripe.
    pub(super) fn grows(&self) -> bool {
        self.rows().count() > self.old.map_or(0, |old| old.rows.count())
    }

    /// The parts with fresh blocks.
    pub(super) fn parts(&self) -> Parts {
        (0..PARTS).filter(|part| self.fresh.0[*part] != 0).collect()
    }
}

/// The blocks of one part that could be coded, and the slots that this frees.
struct PartPlan {
    part: usize,
    fresh: u16,
    freed: u64,
}

impl PartPlan {
    fn of(maps: &[(MapId, Arc<Map>)], newest: &Map, part: usize, carried: u16) -> Self {
        let fresh = shared_blocks(newest, newest, part) & !carried;
        let stays = |slot: Slot| {
            maps.iter().any(|(_, map)| {
                map.layout(part).only(!(shared_blocks(map, newest, part) & fresh)).names(slot)
            })
        };
        let freed = newest.layout(part).slots().filter(|slot| fresh != 0 && !stays(*slot)).count();
        Self { part, fresh, freed: freed as u64 }
    }
}

/// The blocks of a part that two maps have in the same slots, and so with the same bytes.
fn shared_blocks(map: &Map, newest: &Map, part: usize) -> u16 {
    let mut blocks = 0;
    for own in map.layout(part).placements().filter(|it| it.slot().is_some()) {
        let same = newest.layout(part).placements().filter(|it| it.location == own.location);
        blocks |= same.fold(0, |all, it| all | (it.blocks & own.blocks));
    }
    blocks
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::part_layout::{Layout, Placement};
    use crate::store::stripe::Coded;
    use spline_types::{ChunkId, ChunkIndex, VolumeId};

    const KEPT: Era = Era::new(2);

    fn plan(maps: &[&Map], may_grow: bool) -> Plan {
        let chunk = ChunkId { volume: VolumeId::new(1), index: ChunkIndex::new(0) };
        let ends = [KEPT, MapId::LIVING];
        let maps = ends[2 - maps.len()..].iter().zip(maps);
        let maps =
            maps.map(|(until, map)| (MapId { chunk, until: *until }, Arc::new(Map::clone(map))));
        let terms =
            Terms { cold: (0..PARTS).collect(), replicas: 3, may_grow, ignores_gain: false };
        Plan::of(&Vec::from_iter(maps), terms)
    }

    fn with_parts(parts: impl IntoIterator<Item = usize>) -> Map {
        let mut map = Map::default();
        parts.into_iter().for_each(|part| map.put(part, Slot(part as u32), u16::MAX));
        map
    }

    #[test]
    fn a_row_is_coded_only_if_that_frees_slots() {
        let whole = plan(&[&with_parts(0..PARTS)], true);
        assert_eq!((whole.freed, whole.gain, whole.rows().count()), (256, 384, 64));

        let sparse = with_parts([0, 1, 4, 5, 6, 8]);
        assert_eq!(Vec::from_iter(plan(&[&sparse], true).parts().iter()), [4, 5, 6]);
        assert_eq!(plan(&[&sparse], true).gain, 3);
        assert_eq!(plan(&[&sparse], false).rows(), Rows(0));
    }

    #[test]
    fn a_snapshot_shares_what_it_has_in_the_same_slots() {
        let kept = with_parts(0..4);
        let mut living = kept.clone();
        living.set(1, Layout::new(Placement::at(Slot(9), 1), Placement::at(Slot(1), u16::MAX)));

        let found = plan(&[&kept, &living], true);
        assert_eq!(found.maps[&MapId::LIVING].0[..4], [u16::MAX; 4]);
        assert_eq!(found.maps[&KEPT].0[..4], [u16::MAX, !1, u16::MAX, u16::MAX]);
        assert_eq!(found.freed, 4, "the snapshot keeps its version of one block");
    }

    #[test]
    fn the_blocks_of_all_maps_are_carried_and_unused_rows_are_freed() {
        let (mut kept, mut living) = (Map::default(), with_parts([0, 1]));
        let (stripe, mut blocks) =
            (Stripe { rows: Rows(0b111), ..Stripe::default() }, BlockSet::EMPTY);
        blocks.0[0] = 1;
        kept.history.coded = Some(Box::new(Coded { stripe, blocks: blocks.clone() }));
        (blocks.0[0], blocks.0[4]) = (0, 3);
        living.history.coded = Some(Box::new(Coded { stripe, blocks }));

        let found = plan(&[&kept, &living], false);
        assert_eq!(found.carried.0[..5], [1, 0, 0, 0, 3]);
        assert_eq!(Vec::from_iter(found.parts().iter()), [1], "part 0 would keep its slot");
        assert_eq!((found.rows(), found.gain, found.grows()), (Rows(0b11), 3 + 6, false));
    }
}
