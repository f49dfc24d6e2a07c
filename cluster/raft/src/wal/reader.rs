//! Reads entries that are no longer in memory. Entries near each other in one segment take one disk
//! read.
//!
//! Called by the handle without the lock. The segments that the caller holds can not be recycled
//! meanwhile.

use std::io;

use super::disk::is_bad_sector;
use super::entry::WalEntry;
use super::format::{RawRecord, Record};
use super::group_log::Location;
use super::segments::Segment;
use super::state::EntrySource;
use crate::blob::BlobRef;
use crate::vocabulary::GroupId;
use spline_disk::AlignedBuffer;

/// Most bytes of one disk read, unless a single record is larger.
const READ_LIMIT: u64 = 1 << 20;
/// Records of other groups between two wanted ones are read too, up to this many bytes.
const GAP_LIMIT: u64 = 32 << 10;

/// Who gets the entries.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Recipient {
    /// Only sound entries will do.
    #[default]
    Peer,
    /// It may take a blob with damage; see [`Blob::read_damaged`](crate::Blob::read_damaged).
    StateMachine,
}

/// Reads the entries, in order, from a disk with sectors of `sector` bytes. `InvalidData` if a
/// record is unreadable, or not the one that was written there.
pub(super) fn load(
    group: GroupId,
    found: Vec<EntrySource>,
    sector: usize,
    recipient: Recipient,
) -> io::Result<Vec<WalEntry>> {
    let mut entries = Vec::with_capacity(found.len());
    let mut window = Window { sector: sector as u64, recipient, ..Window::default() };
    for at in 0..found.len() {
        match &found[at] {
            EntrySource::Cached(entry) => entries.push(entry.clone()),
            EntrySource::OnDisk { index, location, segment, blob_ref } => {
                let entry = window
                    .fill(segment, location, &found[at..])
                    .and_then(|()| window.entry(group, *index, location, segment, blob_ref));
                match entry {
                    Ok(Some(entry)) => entries.push(entry),
                    Err(error) if !is_bad_sector(&error) => return Err(error),
                    Ok(None) | Err(_) => return Err(damaged(group, *index, location, segment)),
                }
            }
        }
    }
    Ok(entries)
}

fn damaged(group: GroupId, index: u64, at: &Location, segment: &Segment) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!(
            "write-ahead log record is damaged or unreadable; check the disk, segment={} offset={} \
             group={group} index={index}",
            segment.name, at.offset
        ),
    )
}

fn end(location: &Location) -> u64 {
    u64::from(location.offset) + u64::from(location.length)
}

/// Returns where a read that starts with the first of `found` should end.
fn end_of_run(found: &[EntrySource]) -> u64 {
    let mut run: Option<(Location, u64)> = None;
    for next in found {
        let EntrySource::OnDisk { location, .. } = next else { break };
        run = match run {
            None => Some((*location, end(location))),
            Some((first, reached)) => {
                let behind = location.generation == first.generation
                    && u64::from(location.offset) >= reached;
                let near = u64::from(location.offset) <= reached + GAP_LIMIT;
                if !behind || !near || end(location) > u64::from(first.offset) + READ_LIMIT {
                    break;
                }
                Some((first, end(location)))
            }
        };
    }
    run.map_or(0, |(_, reached)| reached)
}

/// The bytes that were read last.
#[derive(Default)]
struct Window {
    sector: u64,
    recipient: Recipient,
    /// Whether a read has met a bad sector. It may belong to another group, so each record is read
    /// alone from then on.
    has_met_bad_sector: bool,
    generation: u64,
    start: u64,
    buffer: AlignedBuffer,
}

impl Window {
    fn holds(&self, location: &Location) -> bool {
        let reached = self.start + self.buffer.as_ref().len() as u64;
        self.generation == location.generation
            && u64::from(location.offset) >= self.start
            && end(location) <= reached
    }

    /// Makes the window hold the record at `first`, which is the first of `wanted`.
    fn fill(
        &mut self,
        segment: &Segment,
        first: &Location,
        wanted: &[EntrySource],
    ) -> io::Result<()> {
        if self.holds(first) {
            return Ok(());
        }
        if !self.has_met_bad_sector {
            match self.read(segment, first, end_of_run(wanted)) {
                Err(error) if is_bad_sector(&error) => self.has_met_bad_sector = true,
                outcome => return outcome,
            }
        }
        self.read(segment, first, end(first))
    }

    fn read(&mut self, segment: &Segment, first: &Location, end: u64) -> io::Result<()> {
        let start = u64::from(first.offset) / self.sector * self.sector;
        let length = end.next_multiple_of(self.sector) - start;
        self.buffer.clear();
        self.buffer.resize(length as usize);
        segment.file.read_at(self.buffer.as_mut(), start)?;
        self.generation = segment.generation;
        self.start = start;
        Ok(())
    }

    /// `None` if the record is not the one that was written there.
    fn entry(
        &self,
        group: GroupId,
        index: u64,
        at: &Location,
        segment: &Segment,
        blob_ref: &BlobRef,
    ) -> io::Result<Option<WalEntry>> {
        let start = (u64::from(at.offset) - self.start) as usize;
        let bytes = &self.buffer.as_ref()[start..start + at.length as usize];
        let raw = RawRecord::decode(bytes, segment.header().checksum_at(at.offset.into()))
            .filter(|raw| raw.group == group && raw.length() == bytes.len());
        // The blob stays as long as `blob_ref` is held.
        let entry = match (raw.filter(|raw| raw.entry_index() == Some(index)), blob_ref.get()) {
            (Some(raw), Some((_, blob))) => {
                let data = match blob.read() {
                    Err(error) if self.recipient == Recipient::StateMachine => {
                        let is_damage =
                            is_bad_sector(&error) || error.kind() == io::ErrorKind::InvalidData;
                        is_damage.then(|| blob.read_damaged()).flatten().ok_or(error)?
                    }
                    read => read?,
                };
                raw.to_entry(&data, blob_ref.clone())
            }
            (Some(raw), None) => raw.to_record().and_then(Record::into_entry),
            (None, _) => None,
        };
        Ok(entry)
    }
}
