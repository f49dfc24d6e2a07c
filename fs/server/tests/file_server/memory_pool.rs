//! The space that a volume in memory takes of its pool, in whole parts.

use spline_files::Span;
use spline_files::limits::PART_BYTES;
use spline_fileserver::Room;
use spline_types::Fault;
use spline_types::space::{Fill, SpacePriority};
use std::collections::BTreeSet;

const RESERVE_BYTES: u64 = 8 << 20;

#[derive(Clone, Default)]
pub(crate) struct MemoryPool {
    parts: BTreeSet<u64>,
    /// Of snapshots and of other volumes.
    other_bytes: u64,
    limit: Option<u64>,
    /// Whether the file server is told the room.
    pub(crate) is_reported: bool,
    /// It is told this instead of the present room.
    pub(crate) old_report: Option<Room>,
    pub(crate) discarded_bytes: u64,
}

impl MemoryPool {
    fn used_bytes(&self) -> u64 {
        self.other_bytes + self.parts.len() as u64 * PART_BYTES
    }

    pub(crate) fn leave_room(&mut self, bytes: u64) {
        self.limit = Some(self.used_bytes() + bytes);
    }

    /// Other volumes fill it to 95 %, and the file server is told.
    pub(crate) fn fill_nearly(&mut self) {
        self.other_bytes += 950 << 20;
        self.leave_room(50 << 20);
        self.is_reported = true;
    }

    pub(crate) fn leave_no_reserve(&mut self) {
        self.leave_room(0);
        self.other_bytes += RESERVE_BYTES;
    }

    /// From now on each write takes a new part.
    pub(crate) fn take_snapshot(&mut self) {
        self.other_bytes = self.used_bytes();
        self.parts.clear();
    }

    pub(crate) fn room(&self) -> Option<Room> {
        let fill = Fill { used: self.used_bytes(), limit: self.limit? };
        let room = Room { guests: fill.room(), background: fill.background_room() };
        self.is_reported.then_some(self.old_report.unwrap_or(room))
    }

    pub(crate) fn take(&mut self, priority: SpacePriority, span: Span) -> Result<(), Fault> {
        let parts = span.address / PART_BYTES..span.end().div_ceil(PART_BYTES);
        let new_parts = parts.clone().filter(|part| !self.parts.contains(part)).count() as u64;
        let reserve = if priority == SpacePriority::Reserve { RESERVE_BYTES } else { 0 };

        let used_bytes = self.used_bytes() + new_parts * PART_BYTES;
        if new_parts > 0 && self.limit.is_some_and(|limit| used_bytes > limit + reserve) {
            return Err(Fault::NoSpace);
        }
        self.parts.extend(parts);
        Ok(())
    }

    pub(crate) fn discard(&mut self, span: Span) {
        for part in span.address.div_ceil(PART_BYTES)..span.end() / PART_BYTES {
            self.discarded_bytes += u64::from(self.parts.remove(&part)) * PART_BYTES;
        }
    }
}
