//! The segment files and their states: live (has records; the last live one is being written),
//! ready (has a header, no records), free (no longer needed).
//!
//! Called by the log's state, the committer, the preparer and recovery. Only decides; accesses no
//! file.
//!
//! A reader clones a segment's `Arc` under the state's lock. A free segment is reused only when
//! nothing else holds its `Arc`.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use super::disk::DiskFile;
use super::format::{Layout, SegmentHeader};
use super::interface::WalConfig;

/// Room for entries in the existing segments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Room {
    pub(super) bytes: u64,
    /// Another segment is ready, and more can be made.
    pub(super) can_grow: bool,
}

impl Room {
    /// Whether writes can continue without waiting for checkpoints, because enough of a segment is
    /// left.
    pub(super) fn is_fair(self, segment_bytes: u64) -> bool {
        self.can_grow || self.bytes >= segment_bytes / 4
    }
}

/// One use of one segment file.
#[derive(Clone)]
pub(super) struct Segment {
    /// Random number of the log.
    pub(super) log: u64,
    /// Number of this use; unique and growing.
    pub(super) generation: u64,
    pub(super) layout: Layout,
    /// File name.
    pub(super) name: String,
    pub(super) file: Arc<dyn DiskFile>,
}

impl Segment {
    pub(super) fn header(&self) -> SegmentHeader {
        let Segment { log, generation, layout, .. } = *self;
        SegmentHeader { log, generation, bytes: self.file.bytes(), layout }
    }

    /// Writes the header durably. Blocks.
    pub(super) fn write_header(&self) -> io::Result<()> {
        self.file.write_durable(self.header().encode().as_ref(), 0)
    }
}

/// What the preparer does next.
pub(super) enum SegmentWork {
    /// Write a new header to a free segment, which is then ready.
    Recycle(Arc<Segment>, u64),
    /// Create a file, which is then ready.
    Create(String, u64),
    /// Delete a segment's file, because the log has shrunk or the configured size has changed.
    Delete(Arc<Segment>),
    /// Nothing to do. Check again after this time or when notified.
    Wait(Option<Duration>),
}

/// All segments of a log.
#[derive(Default)]
pub(super) struct Segments {
    /// By generation, ascending.
    pub(super) live: VecDeque<Arc<Segment>>,
    /// By generation, ascending, all above the live ones.
    pub(super) ready: VecDeque<Arc<Segment>>,
    pub(super) free: Vec<Arc<Segment>>,
    /// The next segment could not be made: the disk is full, or the log has reached its largest
    /// size.
    pub(super) blocked: bool,
    /// The disk is not the reason for `blocked`: the log has reached its largest size, and only
    /// checkpoints make room.
    pub(super) at_limit: bool,
    /// Bytes left in the segment that is being written.
    pub(super) left: u64,
    /// Whether a segment was freed since the log was opened.
    pub(super) has_turned: bool,
    /// The generation of the next prepared segment.
    pub(super) next_generation: u64,
    /// Number in the name of the next created file.
    pub(super) next_file: u64,
}

/// Returns the name of the segment file with this number.
pub(super) fn file_name(number: u64) -> String {
    format!("segment-{number:08}.wal")
}

/// Returns the number in a segment's file name; `None` for other files.
pub(super) fn file_number(name: &str) -> Option<u64> {
    name.strip_prefix("segment-")?.strip_suffix(".wal")?.parse().ok()
}

impl Segments {
    /// Returns the live segment of a generation.
    pub(super) fn find(&self, generation: u64) -> Option<&Arc<Segment>> {
        let at = self.live.binary_search_by_key(&generation, |segment| segment.generation).ok()?;
        self.live.get(at)
    }

    /// Bytes of the live segments.
    pub(super) fn live_bytes(&self) -> u64 {
        self.live.iter().map(|segment| segment.file.bytes()).sum()
    }

    /// Bytes of all segment files.
    pub(super) fn total_bytes(&self) -> u64 {
        let idle = self.ready.iter().chain(&self.free).map(|segment| segment.file.bytes());
        self.live_bytes() + idle.sum::<u64>()
    }

    /// Frees live segments below `oldest`. Returns whether there were any.
    pub(super) fn release(&mut self, oldest: u64) -> bool {
        let before = self.free.len();
        while self.live.front().is_some_and(|segment| segment.generation < oldest) {
            self.free.extend(self.live.pop_front());
        }
        self.has_turned |= self.free.len() > before;
        self.free.len() > before
    }

    /// Returns the room for entries that are not written yet.
    pub(super) fn room(&self) -> Room {
        // A new log has no live segment yet, and writes nothing before it has one.
        if self.live.is_empty() {
            return Room { bytes: u64::MAX, can_grow: true };
        }
        let last = self.ready.back().or(self.live.back()).map_or(0, |segment| segment.file.bytes());
        let ready: u64 = self.ready.iter().map(|segment| segment.file.bytes()).sum();
        let bytes = (self.left + ready).saturating_sub(self.kept(last));
        Room { bytes, can_grow: !self.blocked && !self.ready.is_empty() }
    }

    /// Bytes at the end of the segment being written that entries must not use.
    pub(super) fn reserve(&self) -> u64 {
        let bytes = self.live.back().map_or(0, |segment| segment.file.bytes());
        let is_last = self.blocked && self.ready.is_empty();
        if is_last { self.kept(bytes) } else { WalConfig::reserve_bytes(bytes) }
    }

    /// Bytes at the end of the last segment that entries must not use. A quarter of the segment is
    /// kept for the next start, when no checkpoint can be made before a new leader's first entry is
    /// in a majority of logs.
    fn kept(&self, bytes: u64) -> u64 {
        let usual = WalConfig::reserve_bytes(bytes);
        if self.has_turned { usual.max(bytes / 4) } else { usual }
    }

    /// The first generation that may stay if the log is to fit into `limit` bytes. Groups that need
    /// older ones must be checkpointed.
    pub(super) fn limit_generation(&self, limit: u64) -> u64 {
        let mut bytes = 0;
        let within = |segment: &&Arc<Segment>| {
            bytes += segment.file.bytes();
            bytes <= limit
        };
        let kept = self.live.iter().rev().take_while(within).last().or(self.live.back());
        kept.map_or(0, |segment| segment.generation)
    }

    /// No generation is used twice, even if the segment then can not be made, because its header
    /// may have reached the disk.
    fn new_generation(&mut self) -> u64 {
        self.next_generation += 1;
        self.next_generation - 1
    }

    /// The disk has no space for more segments.
    pub(super) fn refused(&mut self) {
        self.blocked = true;
        self.at_limit = false;
    }

    /// Chooses the next work and removes its segment from the lists. The preparer adds the result.
    pub(super) fn next_work(&mut self, config: &WalConfig) -> SegmentWork {
        let idle = |segment: &Arc<Segment>| Arc::strong_count(segment) == 1;
        let misfit =
            |segment: &Arc<Segment>| idle(segment) && segment.file.bytes() != config.segment_bytes;
        if let Some(at) = self.free.iter().position(misfit) {
            return SegmentWork::Delete(self.free.swap_remove(at));
        }

        if self.ready.len() < config.spare_segments as usize {
            if let Some(at) = self.free.iter().position(idle) {
                let segment = self.free.swap_remove(at);
                return SegmentWork::Recycle(segment, self.new_generation());
            }
            if self.total_bytes() + config.segment_bytes <= config.max_bytes {
                let name = file_name(self.next_file);
                self.next_file += 1;
                return SegmentWork::Create(name, self.new_generation());
            }
            self.blocked = true;
            self.at_limit = true;
            return SegmentWork::Wait(Some(config.retry));
        }

        match self.free.iter().position(idle) {
            Some(at) if self.total_bytes() > config.usual_bytes() => {
                SegmentWork::Delete(self.free.swap_remove(at))
            }
            _ => SegmentWork::Wait(None),
        }
    }
}
