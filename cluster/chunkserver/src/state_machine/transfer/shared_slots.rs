//! Takes the maps of a chunk apart so that each slot is sent once, and puts them together again.
//!
//! Called by both sides of a replica transfer. Pure. A slot belongs to the *share* of the oldest
//! map that names it, with all blocks that any map has there. Shares travel like chunks. A map's
//! *recipe* says in which share each of its parts is.
//!
//! Recipe, little-endian: history | count u32, (parts u16, blocks u16, how many maps back the share
//! is u32)*.

use crate::state_machine::checkpoint::{put_count, take_count};
use crate::store::chunk_map::{Location, Map, PARTS, Slot};
use crate::store::map_history::History;
use bytes::{Buf, BufMut};
use std::sync::Arc;

/// Where a part comes from. The default is a part without data.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Origin {
    blocks: u16,
    back: u32,
}

/// How to make a map from shares.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Recipe {
    history: History,
    /// So many parts in a row have this origin. Together they are all parts.
    runs: Vec<(u16, Origin)>,
}

/// Returns share and recipe for each map of a chunk.
pub(super) fn take_apart(family: &[Arc<Map>]) -> Vec<(Map, Recipe)> {
    let mut apart: Vec<_> = family
        .iter()
        .map(|map| (Map::default(), Recipe { history: map.history.clone(), runs: Vec::new() }))
        .collect();

    let mut owners: Vec<(Location, usize)> = Vec::new();
    for part in 0..PARTS {
        owners.clear();
        for (number, map) in family.iter().enumerate() {
            let (location, blocks) = (map.location(part), map.blocks(part));
            let owner = owners
                .iter()
                .rfind(|(known, _)| *known == location)
                .map_or(number, |(_, owner)| *owner);
            if owner == number && matches!(location, Location::At(_)) {
                owners.push((location, number));
            }

            let share = &mut apart[owner].0;
            put(share, part, location, blocks | share.blocks(part));
            let (origin, runs) =
                (Origin { blocks, back: (number - owner) as u32 }, &mut apart[number].1.runs);
            match runs.last_mut() {
                Some((parts, last)) if *last == origin => *parts += 1,
                _ => runs.push((1, origin)),
            }
        }
    }

    apart
}

fn put(map: &mut Map, part: usize, location: Location, blocks: u16) {
    match location {
        Location::Nowhere => {}
        Location::At(slot) => map.put(part, slot, blocks),
        Location::Lost => {
            map.put(part, Slot(0), blocks);
            map.lose(part);
        }
    }
}

impl Recipe {
    /// Makes the map. `shares` ends with its own. `None` if they lack a block.
    pub(super) fn follow(&self, shares: &[Arc<Map>]) -> Option<Map> {
        let mut map = Map::default();
        map.history.clone_from(&self.history);
        for (part, Origin { blocks, back }) in self.parts().filter(|(_, origin)| origin.blocks != 0)
        {
            let share = shares
                .iter()
                .nth_back(back as usize)
                .filter(|share| share.blocks(part) & blocks == blocks)?;
            put(&mut map, part, share.location(part), blocks);
        }
        Some(map)
    }

    /// The parts that are not in the map's own share.
    pub(super) fn borrowed(&self) -> impl Iterator<Item = usize> + '_ {
        self.parts().filter(|(_, origin)| origin.back > 0).map(|(part, _)| part)
    }

    fn parts(&self) -> impl Iterator<Item = (usize, Origin)> + '_ {
        self.runs
            .iter()
            .flat_map(|(parts, origin)| std::iter::repeat_n(*origin, usize::from(*parts)))
            .enumerate()
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        self.history.encode(out);
        put_count(out, self.runs.len());
        for (parts, Origin { blocks, back }) in &self.runs {
            out.put_u16_le(*parts);
            out.put_u16_le(*blocks);
            out.put_u32_le(*back);
        }
    }

    /// Takes the recipe of a map whose chunk has so many `older` ones.
    pub(super) fn decode(body: &mut &[u8], older: usize) -> Result<Self, String> {
        let history = History::decode(body)?;
        let runs: Vec<_> = (0..take_count(body, 8)?)
            .map(|_| {
                (body.get_u16_le(), Origin { blocks: body.get_u16_le(), back: body.get_u32_le() })
            })
            .collect();
        let parts: usize = runs.iter().map(|(parts, _)| usize::from(*parts)).sum();
        if parts != PARTS || runs.iter().any(|(_, origin)| origin.back as usize > older) {
            return Err(format!(
                "a recipe does not fit its chunk: parts={parts} older_maps={older}"
            ));
        }
        Ok(Self { history, runs })
    }
}
