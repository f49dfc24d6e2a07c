//! What this server, as a leader, has taken and freed of disks and tenants that are full or about
//! to be. Their reports come seconds late.
//!
//! Called by the copyset. Pure. Must not know: copysets, priorities. Invariants: `bounded`.

use spline_types::limits::CHUNK_PART_BYTES;
use spline_types::space::Fill;
use spline_types::{ChunkserverId, TenantId};
use std::collections::{HashMap, HashSet, VecDeque};
use std::time::{Duration, Instant};

/// How long a full disk may take to free slots, and this server to hear of that: a checkpoint,
/// merges, and two heartbeats.
const FREEING_TIME: Duration = Duration::from_secs(5);
/// Longest wait of guests for a disk that keeps freeing slots but stays full.
pub(crate) const FREEING_MAX: Duration = Duration::from_secs(60);
/// The same in a copyset that codes. There each overwrite soon frees a slot, so guests that only
/// overwrite keep up a series which never makes room.
pub(crate) const CODED_FREEING_MAX: Duration = Duration::from_secs(15);
/// Slots that were admitted show in the reports within this time: two heartbeats, and some slack.
const REPORT_DELAY: Duration = Duration::from_secs(3);
/// Admissions within this time are counted together.
const COUNT_STEP: Duration = Duration::from_millis(100);
/// Without the metadata servers, the fills that they have told count for this long.
const FILLS_HOLD: Duration = Duration::from_secs(10);

/// The disks that guests could fill within seconds, as the metadata server has last told.
pub(crate) struct ReportedFills {
    disks: HashMap<ChunkserverId, Fill>,
    heard: Instant,
}

impl ReportedFills {
    pub(crate) fn new(disks: HashMap<ChunkserverId, Fill>, heard: Instant) -> Self {
        Self { disks, heard }
    }

    /// None if there are no such disks, or if the report is old.
    pub(crate) fn current(
        &self,
        now: impl Fn() -> Instant,
    ) -> Option<&HashMap<ChunkserverId, Fill>> {
        (!self.disks.is_empty() && now() < self.heard + FILLS_HOLD).then_some(&self.disks)
    }
}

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

/// Slots that were admitted at about one time.
struct Admitted {
    at: Instant,
    slots: u64,
}

/// The estimates of one server.
#[derive(Default)]
pub(crate) struct SpaceEstimates {
    /// Slots that were admitted since the holder became full, unless a report shows them freed.
    taken: HashMap<Holder, u64>,
    /// The used bytes of each full disk, by its last report.
    used: HashMap<ChunkserverId, u64>,
    /// The oldest first.
    recent: HashMap<ChunkserverId, VecDeque<Admitted>>,
    freeing: HashMap<ChunkserverId, Freeing>,
    /// The disks that are about to give up stale data, and since when changes wait for that.
    stale: HashMap<ChunkserverId, Option<Instant>>,
}

impl SpaceEstimates {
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
        self.used.retain(|disk, _| is_full(Holder::Disk(*disk)));
    }

    /// How many slots were admitted for a disk that its reports may still lack.
    pub(crate) fn unreported(&self, disk: ChunkserverId, now: Instant) -> u64 {
        let all = self.recent.get(&disk).into_iter().flatten();
        all.filter(|it| now.duration_since(it.at) < REPORT_DELAY).map(|it| it.slots).sum()
    }

    pub(crate) fn note_admitted(&mut self, disk: ChunkserverId, slots: u64, now: Instant) {
        let recent = self.recent.entry(disk).or_default();
        match recent.back_mut() {
            Some(last) if now.duration_since(last.at) < COUNT_STEP => last.slots += slots,
            _ => {
                recent.retain(|it| now.duration_since(it.at) < REPORT_DELAY);
                recent.push_back(Admitted { at: now, slots });
            }
        }
    }

    /// Takes the report of a full disk. Only a fall gives reserve back: a disk that has not grown
    /// may just be late with what is logged.
    pub(crate) fn note_used(&mut self, disk: ChunkserverId, used_bytes: u64) {
        let before = self.used.insert(disk, used_bytes).unwrap_or(used_bytes);
        let freed = before.saturating_sub(used_bytes) / u64::from(CHUNK_PART_BYTES);
        self.taken.entry(Holder::Disk(disk)).and_modify(|it| *it = it.saturating_sub(freed));
    }

    /// Notes that a disk is about to free slots.
    pub(crate) fn note_freeing(&mut self, disk: ChunkserverId, now: Instant) {
        self.freeing.retain(|_, it| now.duration_since(it.last) < FREEING_TIME);
        self.freeing.entry(disk).or_insert(Freeing { first: now, last: now }).last = now;
    }

    /// Takes the disks that are about to give up stale data.
    pub(crate) fn note_stale_data(&mut self, disks: &HashSet<ChunkserverId>) {
        self.stale.retain(|disk, _| disks.contains(disk));
        for disk in disks {
            self.stale.entry(*disk).or_default();
        }
    }

    /// Whether a change should wait until a full disk has given up stale data. All changes together
    /// wait at most [`FREEING_MAX`] for the same data.
    pub(crate) fn wait_for_stale_data(&mut self, disk: ChunkserverId, now: Instant) -> bool {
        self.stale.get_mut(&disk).is_some_and(|since| now < *since.get_or_insert(now) + FREEING_MAX)
    }

    /// Whether guests should wait for a full disk. One series holds them for at most `limit`.
    pub(crate) fn is_freeing(&self, disk: ChunkserverId, limit: Duration, now: Instant) -> bool {
        self.freeing.get(&disk).is_some_and(|it| {
            now.duration_since(it.last) < FREEING_TIME && now.duration_since(it.first) < limit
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
        let (mut notes, start) = (SpaceEstimates::default(), Instant::now());
        notes.note_freeing(DISK, start);
        assert!(
            notes.is_freeing(DISK, FREEING_MAX, start)
                && !notes.is_freeing(OTHER, FREEING_MAX, start)
        );
        assert!(!notes.is_freeing(DISK, FREEING_MAX, start + FREEING_TIME));

        for second in 1..=FREEING_MAX.as_secs() {
            notes.note_freeing(DISK, start + Duration::from_secs(second));
        }
        assert!(!notes.is_freeing(DISK, FREEING_MAX, start + FREEING_MAX));

        let later = start + FREEING_MAX + FREEING_TIME;
        notes.note_freeing(DISK, later);
        assert!(notes.is_freeing(DISK, FREEING_MAX, later));
    }

    #[test]
    fn stale_data_that_stays_is_waited_for_only_once() {
        let (mut notes, start) = (SpaceEstimates::default(), Instant::now());
        notes.note_stale_data(&[DISK].into());
        assert!(notes.wait_for_stale_data(DISK, start) && !notes.wait_for_stale_data(OTHER, start));

        let later = start + 2 * FREEING_MAX;
        notes.note_stale_data(&[DISK].into());
        assert!(!notes.wait_for_stale_data(DISK, later));

        notes.note_stale_data(&[].into());
        notes.note_stale_data(&[DISK].into());
        assert!(notes.wait_for_stale_data(DISK, later));
    }

    #[test]
    fn what_a_full_disk_has_freed_is_open_again() {
        let mut notes = SpaceEstimates::default();
        notes.note_taken(Holder::Disk(DISK), 50);

        let mut taken_after = |slots: u64| {
            notes.note_used(DISK, slots * u64::from(CHUNK_PART_BYTES));
            notes.taken(Holder::Disk(DISK))
        };
        assert_eq!([1000, 1000].map(&mut taken_after), [50, 50], "it may be late");
        assert_eq!([1050, 1010, 900].map(taken_after), [50, 10, 0]);
    }

    #[test]
    fn an_old_report_slows_no_guest() {
        let start = Instant::now();
        let fills = ReportedFills::new([(DISK, Fill::default())].into(), start);
        assert!(fills.current(|| start).is_some());
        assert!(fills.current(|| start + FILLS_HOLD).is_none());
    }

    #[test]
    fn a_reserve_is_whole_again_once_there_was_room() {
        let (mut notes, disks) = (SpaceEstimates::default(), [DISK, OTHER].map(Holder::Disk));
        for holder in [disks, disks].concat() {
            notes.note_taken(holder, 3);
        }
        notes.keep_taken(|holder| holder == disks[0]);
        assert_eq!(disks.map(|holder| notes.taken(holder)), [6, 0]);
    }
}
