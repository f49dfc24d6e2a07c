//! What a new stripe of a chunk would have, and what that gains. Pure.
//!
//! Each block that any map has in the old stripe is carried over. The free positions take the cold
//! blocks of the newest map. Older maps get those too, if they have them in the same slots.
//!
//! A row is coded if that takes fewer slots than its replicas, and goes back into slots if it takes
//! more (`space_comes_back`).

use crate::store::MapId;
use crate::store::chunk_map::{Map, PARTS, Parts, Slot};
use crate::store::stripe::{BlockSet, ROWS, Rows, Stripe, parts_of_row};
use spline_types::Era;
use spline_types::coding::{REPLICAS_MIN, SHARDS};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A new stripe is worth its cost if it frees so many slots on all disks together: 3 MiB.
const GAIN_MIN: i64 = 48;
/// A whole stripe goes back into slots if those take at most so many percent of its space.
const REPLICATED_PERCENT_MAX: u64 = 75;

/// What a plan may do.
#[derive(Clone, Copy)]
pub(super) struct Terms<'a> {
    /// The blocks that the old stripe has lost. A row in which a map names one takes no fresh
    /// blocks, because they might have no parity there.
    pub(super) lost: &'a BlockSet,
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
    pub(super) fn of(maps: &[(MapId, Arc<Map>)], terms: Terms<'_>) -> Self {
        let (mut old, mut carried) = (None, BlockSet::EMPTY);
        for coded in maps.iter().filter_map(|(_, map)| map.history.coded.as_ref()) {
            old = Some(coded.stripe);
            carried.add(&coded.blocks);
        }

        let damaged = carried.intersection(terms.lost).rows();
        let (old_rows, needed) = (old.map_or(Rows::default(), |it| it.rows), carried.rows());
        let gain = i64::from(old_rows.count() - needed.count()) * SHARDS as i64;
        let mut plan =
            Self { old, carried, fresh: BlockSet::EMPTY, maps: BTreeMap::new(), freed: 0, gain };
        let Some((_, newest)) = maps.last().filter(|(_, map)| map.parts_in_slots() > 0) else {
            return plan;
        };

        for row in
            (0..ROWS).filter(|row| (terms.may_grow || old_rows.has(*row)) && !damaged.has(*row))
        {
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

    /// Whether it gains enough for the work.
    pub(super) fn is_worthwhile(&self) -> bool {
        is_worthwhile(self.gain, self.old.map_or(0, |old| old.rows.count()), self.rows().count())
    }

    /// The parts with fresh blocks.
    pub(super) fn parts(&self) -> Parts {
        (0..PARTS).filter(|part| self.fresh.0[*part] != 0).collect()
    }
}

/// A small stripe can gain only little, but it also costs little to halve it.
fn is_worthwhile(gain: i64, old_rows: u32, new_rows: u32) -> bool {
    gain >= GAIN_MIN || (gain > 0 && 2 * new_rows <= old_rows)
}

/// The rows of a chunk's stripe that should go back into slots, because they take less space there.
/// Only a new stripe frees single rows. Unless one `may_be_made`, all rows go back, or none.
pub(super) fn rows_to_fill(
    maps: &[(MapId, Arc<Map>)],
    terms: Terms<'_>,
    may_be_made: bool,
) -> Rows {
    let Some(((id, living), kept)) = maps.split_last() else { return Rows(0) };
    let Some(coded) =
        living.history.coded.as_ref().filter(|_| !id.is_kept() && !terms.ignores_gain)
    else {
        return Rows(0);
    };
    // A fill changes no kept map, and cannot read a lost block.
    let mut staying = coded.blocks.intersection(terms.lost);
    kept.iter()
        .filter_map(|(_, map)| map.history.coded.as_ref())
        .for_each(|it| staying.add(&it.blocks));
    let movable = Rows(coded.blocks.rows().0 & !staying.rows().0);

    // A member that is missing will be replaced.
    let replicas = terms.replicas.max(REPLICAS_MIN.into());
    let slots_of = |row: usize| {
        parts_of_row(row).filter(|part| living.data_blocks(*part) != 0).count() as u64 * replicas
    };
    let old_rows = coded.stripe.rows.count();
    if !may_be_made {
        let slots: u64 = movable.iter().map(slots_of).sum();
        let is_smaller =
            slots * 100 <= u64::from(old_rows) * SHARDS as u64 * REPLICATED_PERCENT_MAX;
        return if is_smaller && staying.is_empty() { movable } else { Rows(0) };
    }

    let sparse = Rows::from_iter(movable.iter().filter(|row| slots_of(*row) < SHARDS as u64));
    let new_rows = Rows(coded.blocks.rows().0 | staying.rows().0).count() - sparse.count();
    let slots: u64 = sparse.iter().map(slots_of).sum();
    let gain = i64::from(old_rows - new_rows) * SHARDS as i64 - slots as i64;
    if is_worthwhile(gain, old_rows, new_rows) { sparse } else { Rows(0) }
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

    fn family(maps: &[&Map]) -> Vec<(MapId, Arc<Map>)> {
        let chunk = ChunkId { volume: VolumeId::new(1), index: ChunkIndex::new(0) };
        let ends = [KEPT, MapId::LIVING];
        let maps = ends[2 - maps.len()..].iter().zip(maps);
        maps.map(|(until, map)| (MapId { chunk, until: *until }, Arc::new(Map::clone(map))))
            .collect()
    }

    fn terms() -> Terms<'static> {
        let cold = (0..PARTS).collect();
        Terms { lost: &BlockSet::EMPTY, cold, replicas: 3, may_grow: true, ignores_gain: false }
    }

    fn plan(maps: &[&Map], may_grow: bool) -> Plan {
        Plan::of(&family(maps), Terms { may_grow, ..terms() })
    }

    /// A map that has these parts in a stripe with so many rows.
    fn with_coded(rows: usize, parts: impl IntoIterator<Item = usize>) -> Map {
        let mut blocks = BlockSet::EMPTY;
        parts.into_iter().for_each(|part| blocks.0[part] = u16::MAX);
        let stripe = Stripe { rows: (0..rows).collect(), ..Stripe::default() };
        let mut map = Map::default();
        map.history.coded = Some(Box::new(Coded { stripe, blocks }));
        map
    }

    #[test]
    fn a_row_goes_back_into_slots_if_that_frees_enough() {
        let filled = |maps: &[&Map], may_be_made| rows_to_fill(&family(maps), terms(), may_be_made);
        let sparse_until = |rows: usize| {
            with_coded(ROWS, (0..PARTS).filter(|part| part / 4 >= rows || part % 4 == 0))
        };
        assert_eq!(filled(&[&sparse_until(16)], true), Rows(0xFFFF));
        assert_eq!(filled(&[&sparse_until(15)], true), Rows(0));
        assert_eq!(filled(&[&with_coded(ROWS, (0..PARTS).step_by(2))], true), Rows(0));
        assert_eq!(filled(&[&with_coded(2, [0, 4, 5, 6])], true), Rows(1), "a small stripe");

        let snapshot = with_coded(ROWS, [1]);
        assert_eq!(filled(&[&snapshot, &sparse_until(ROWS)], true), Rows(!1));
        assert_eq!(filled(&[&snapshot, &sparse_until(ROWS)], false), Rows(0));
        assert_eq!(filled(&[&sparse_until(60)], false), Rows(u64::MAX));
        assert_eq!(filled(&[&sparse_until(16)], false), Rows(0));
    }

    #[test]
    fn a_row_with_a_lost_block_takes_no_fresh_blocks() {
        let mut living = with_coded(2, [0, 4]);
        [1, 2, 5, 6].into_iter().for_each(|part| living.put(part, Slot(part as u32), u16::MAX));
        let mut lost = BlockSet::EMPTY;
        // No map names the second one.
        [3, 5 * 16].into_iter().for_each(|block| lost.insert(block));

        let found = Plan::of(&family(&[&living]), Terms { lost: &lost, ..terms() });
        assert_eq!(Vec::from_iter(found.parts().iter()), [5, 6]);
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
