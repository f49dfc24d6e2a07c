//! What a file system may still take of its pool and tenant. Pure.
//!
//! The metadata server's word is seconds old, and others may fill the pool meanwhile. Data that was
//! accepted then needs the reserve. So the less room there is, the less is accepted at a time.

use crate::volume::Room;
use spline_files::limits::{GRANT_BYTES, PART_BYTES};
use spline_process::clock::Moment;
use spline_tree::Piece;
use std::time::Duration;

/// With less room than a few grants, the file system gives back all that it can.
const SCARCE_BYTES: u64 = 4 * GRANT_BYTES;
/// Data that is accepted and not yet written may take this share of the room.
const UNWRITTEN_SHARE: u64 = 64;
const UNWRITTEN_BYTES_MIN: u64 = 1 << 20;
/// The ticks that a report may be old. Each accepts such a share of the room.
const REPORT_TICKS: u64 = 8;
const TICK_BYTES_MIN: u64 = 512 << 10;
/// Retired blocks are freed when they exceed this share of the room for background work.
const GARBAGE_SHARE: u64 = 8;
/// A refusal counts as a full pool for so long, or until a report confirms it. The time doubles
/// while refusals repeat, because each attempt takes of the reserve.
const REFUSAL_PAUSE_MIN: Duration = Duration::from_secs(3);
const REFUSAL_PAUSE_MAX: Duration = Duration::from_secs(48);
/// Discarded space shows in the reports within this time.
const REPORT_DELAY: Duration = Duration::from_secs(4);
/// If it has not, a snapshot may hold it. Then writes do not wait for discards for so long.
const EXPECTATION_PAUSE: Duration = Duration::from_secs(15);

#[derive(Default)]
pub(crate) struct PoolRoom {
    reported: Option<Room>,
    /// The count of refused writes at the last look.
    refusals: u64,
    /// It stays for a while after its end.
    refusal: Option<Refusal>,
    is_refused: bool,
    /// What the open batch, and the one that is being committed, may take of the pool.
    open_bytes: u64,
    committing_bytes: u64,
    /// The last part that the open batch has counted.
    last_part: Option<u64>,
    /// Accepted data that the ticks have not made up for yet.
    recent_bytes: u64,
    /// Until then the reports may lack a discard.
    expected_until: Option<Moment>,
    may_expect_at: Option<Moment>,
}

#[derive(Clone, Copy)]
struct Refusal {
    until: Moment,
    pause: Duration,
}

impl PoolRoom {
    /// Takes the last report, and the count of all writes that the pool has refused.
    pub(super) fn observe(&mut self, reported: Option<Room>, refusals: u64, now: Moment) {
        self.refusal = self.refusal.filter(|it| now < it.until + REFUSAL_PAUSE_MAX);
        if refusals != self.refusals {
            let pause = match self.refusal {
                None => REFUSAL_PAUSE_MIN,
                Some(last) if self.is_refused => last.pause,
                Some(last) => (2 * last.pause).min(REFUSAL_PAUSE_MAX),
            };
            self.refusal = Some(Refusal { until: now + pause, pause });
        }
        if reported.is_some_and(|room| room.guests == 0) {
            self.refusal = None;
        }

        (self.reported, self.refusals) = (reported, refusals);
        self.is_refused = self.refusal.is_some_and(|it| now < it.until);
        if !self.is_full() {
            self.may_expect_at = None;
        }
    }

    /// Without limit if nothing is known.
    pub(crate) fn room(&self) -> Room {
        if self.is_refused {
            return Room { guests: 0, background: 0 };
        }
        self.reported.unwrap_or(Room { guests: u64::MAX, background: u64::MAX })
    }

    pub(crate) fn is_full(&self) -> bool {
        self.room().guests == 0
    }

    pub(crate) fn is_scarce(&self) -> bool {
        self.room().guests < SCARCE_BYTES
    }

    /// Whether data may join the open batch now. If not, a commit or a tick changes that.
    pub(crate) fn may_take_data(&self) -> bool {
        !self.has_much_unwritten() && self.recent_bytes < self.tick_bytes()
    }

    pub(crate) fn has_much_unwritten(&self) -> bool {
        let trusted_bytes = if self.refusal.is_some() { 0 } else { self.room().guests };
        let limit = (trusted_bytes / UNWRITTEN_SHARE).max(UNWRITTEN_BYTES_MIN);
        self.open_bytes + self.committing_bytes >= limit
    }

    fn tick_bytes(&self) -> u64 {
        (self.room().guests / REPORT_TICKS).max(TICK_BYTES_MIN)
    }

    /// Direct writes turn what they overwrite into garbage, so they end long before the room does.
    pub(crate) fn may_grant(&self, retired_bytes: u64) -> bool {
        let taken_bytes = retired_bytes.saturating_mul(2).saturating_add(self.recent_bytes);
        self.room().background.saturating_sub(taken_bytes) >= SCARCE_BYTES
    }

    /// Whether retired blocks must be freed without delay (`background_never_fills`).
    pub(crate) fn is_much_garbage(&self, retired_bytes: u64) -> bool {
        retired_bytes > self.room().background / GARBAGE_SHARE
    }

    /// Counts data of the open batch. After a snapshot, even one byte takes a whole part.
    pub(super) fn note_data(&mut self, piece: &Piece) {
        let length = piece.data.len() as u64;
        let first = piece.address / PART_BYTES;
        let last = (piece.address + length.saturating_sub(1)) / PART_BYTES;
        let new_parts = last - first + u64::from(self.last_part != Some(first));

        self.last_part = Some(last);
        self.open_bytes += new_parts * PART_BYTES;
        self.recent_bytes += length;
    }

    /// Counts a direct write. Until its map is committed, a replay may write it again.
    pub(crate) fn note_map(&mut self, bytes: u64) {
        self.open_bytes += bytes;
        self.recent_bytes += bytes;
    }

    pub(super) fn begin_commit(&mut self) {
        self.committing_bytes = std::mem::take(&mut self.open_bytes);
        self.last_part = None;
    }

    pub(super) fn end_commit(&mut self) {
        self.committing_bytes = 0;
    }

    pub(crate) fn tick(&mut self) {
        let bytes = self.tick_bytes();
        let left = self.recent_bytes.saturating_sub(bytes);
        self.recent_bytes = left.min(bytes.saturating_mul(REPORT_TICKS));
    }

    pub(crate) fn note_discard(&mut self, now: Moment) {
        if self.may_expect_at <= Some(now) {
            self.expected_until = Some(now + REPORT_DELAY);
            self.may_expect_at = Some(now + EXPECTATION_PAUSE);
        }
    }

    /// Whether the reports may still lack the room of a discard.
    pub(crate) fn is_room_expected(&self, now: Moment) -> bool {
        Some(now) < self.expected_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn report(bytes: u64) -> Option<Room> {
        Some(Room { guests: bytes, background: bytes })
    }

    fn with_room(bytes: u64) -> PoolRoom {
        let mut pool = PoolRoom::default();
        pool.observe(report(bytes), 0, Moment::now());
        pool
    }

    #[test]
    fn less_is_accepted_as_the_room_shrinks() {
        let scattered_writes = |room| {
            let (mut pool, mut count) = (with_room(room), 0);
            while pool.may_take_data() {
                pool.note_data(&Piece { address: count * MIB, data: "x".into() });
                count += 1;
            }
            count
        };
        assert_eq!([1024 * MIB, 256 * MIB, MIB].map(scattered_writes), [256, 64, 16]);
    }

    #[test]
    fn a_tick_accepts_only_a_share_of_the_room() {
        let mut pool = with_room(8 * MIB);
        pool.note_map(MIB);
        pool.begin_commit();
        pool.end_commit();
        assert!(!pool.may_take_data());

        pool.tick();
        assert!(pool.may_take_data());
    }

    #[test]
    fn a_refusal_outweighs_the_reports_for_longer_each_time() {
        let (mut pool, start) = (with_room(MIB), Moment::now());
        let mut is_full_at = |seconds, room, refusals| {
            pool.observe(report(room), refusals, start + Duration::from_secs(seconds));
            pool.is_full()
        };
        assert!(is_full_at(0, MIB, 1) && is_full_at(2, MIB, 1) && !is_full_at(3, MIB, 1));
        assert!(is_full_at(4, MIB, 2) && is_full_at(9, MIB, 2) && !is_full_at(10, MIB, 2));

        // A report that agrees takes over.
        assert!(is_full_at(11, 0, 3) && !is_full_at(12, MIB, 3));
    }

    #[test]
    fn discards_that_bring_no_room_are_not_awaited_for_ever() {
        let (mut pool, start) = (with_room(0), Moment::now());
        pool.note_discard(start);
        assert!(pool.is_room_expected(start));

        pool.note_discard(start + REPORT_DELAY);
        assert!(!pool.is_room_expected(start + REPORT_DELAY));
    }

    #[test]
    fn garbage_is_freed_before_it_ends_the_direct_path() {
        let pool = with_room(320 * MIB);
        let state = |retired| [pool.is_much_garbage(retired), pool.may_grant(retired)];
        assert_eq!(state(32 * MIB), [false, true]);
        assert_eq!(state(64 * MIB), [true, true]);
        assert_eq!(state(128 * MIB), [true, false]);
    }
}
