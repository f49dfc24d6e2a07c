//! What this server has done, as a leader, to disks and tenants that are full. Their reports only
//! say that they are full, and come seconds late.
//!
//! Called by the copyset. Pure. Must not know: copysets, priorities. Invariants: `bounded`.

use spline_types::{ChunkserverId, TenantId};
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// How long a full disk may take to free slots, and this server to hear of that: a checkpoint,
/// merges, and two heartbeats.
const FREEING_TIME: Duration = Duration::from_secs(5);
/// If slots are freed for so long and the disk stays full, guests wait no longer.
const FREEING_MAX: Duration = Duration::from_secs(60);

/// Something that can be full.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Holder {
    Disk(ChunkserverId),
    Tenant(TenantId),
}

/// A series of changes that free slots, without a pause of [`FREEING_TIME`].
#[derive(Clone, Copy)]
struct Freeing {
    first: Instant,
    last: Instant,
}

/// The notes of one server.
#[derive(Default)]
pub(crate) struct SpaceNotes {
    /// Slots that were admitted since the holder became full.
    taken: HashMap<Holder, u64>,
    freeing: HashMap<ChunkserverId, Freeing>,
}

impl SpaceNotes {
    /// How many slots were admitted although the holder is full.
    pub(crate) fn taken(&self, holder: Holder) -> u64 {
        self.taken.get(&holder).copied().unwrap_or(0)
    }

    pub(crate) fn note_taken(&mut self, holder: Holder, slots: u64) {
        *self.taken.entry(holder).or_default() += slots;
    }

    /// Forgets what was taken of those that have room again.
    pub(crate) fn keep_taken(&mut self, is_full: impl Fn(Holder) -> bool) {
        self.taken.retain(|holder, _| is_full(*holder));
    }

    /// Notes that a disk is about to free slots.
    pub(crate) fn note_freeing(&mut self, disk: ChunkserverId, now: Instant) {
        self.freeing.retain(|_, it| now.duration_since(it.last) < FREEING_TIME);
        self.freeing.entry(disk).or_insert(Freeing { first: now, last: now }).last = now;
    }

    /// Whether guests should wait for a full disk.
    pub(crate) fn is_freeing(&self, disk: ChunkserverId, now: Instant) -> bool {
        self.freeing.get(&disk).is_some_and(|it| {
            now.duration_since(it.last) < FREEING_TIME && now.duration_since(it.first) < FREEING_MAX
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DISK: ChunkserverId = ChunkserverId::new(1);
    const OTHER: ChunkserverId = ChunkserverId::new(2);

    #[test]
    fn the_wait_for_a_disk_that_frees_slots_has_an_end() {
        let (mut notes, start) = (SpaceNotes::default(), Instant::now());
        notes.note_freeing(DISK, start);
        assert!(notes.is_freeing(DISK, start) && !notes.is_freeing(OTHER, start));
        assert!(!notes.is_freeing(DISK, start + FREEING_TIME));

        for second in 1..=FREEING_MAX.as_secs() {
            notes.note_freeing(DISK, start + Duration::from_secs(second));
        }
        assert!(!notes.is_freeing(DISK, start + FREEING_MAX));

        let later = start + FREEING_MAX + FREEING_TIME;
        notes.note_freeing(DISK, later);
        assert!(notes.is_freeing(DISK, later));
    }

    #[test]
    fn a_reserve_is_whole_again_once_there_was_room() {
        let (mut notes, disks) = (SpaceNotes::default(), [DISK, OTHER].map(Holder::Disk));
        for holder in [disks, disks].concat() {
            notes.note_taken(holder, 3);
        }
        notes.keep_taken(|holder| holder == disks[0]);
        assert_eq!(disks.map(|holder| notes.taken(holder)), [6, 0]);
    }
}
