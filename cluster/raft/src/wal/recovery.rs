//! Rebuilds the state of a log from the files of its directory, after a clean end or a crash.
//!
//! Called once, by the handle's `open`. Reads every segment, finds the chain of batches by their
//! sequence numbers, and replays it.
//!
//! `acked_is_durable`: each batch is synced before the next is written, so only the very last one
//! may be torn. A bad place that is followed by a valid batch of this log means that acknowledged
//! records are damaged. It is reported as [`WalError::Corrupt`] and never cut off. Data of a
//! recycled segment's earlier use has an older generation and does not count.
//!
//! A sector that cannot be read matters only if it may hold a batch: inside the log, or where the
//! next batch would be.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;

use super::committer::{Cursor, is_sealed_after};
use super::disk::Disk;
use super::format::{
    BATCH_HEADER, BatchHeader, Checksum, HeaderError, Layout, RawRecord, Record, SECTOR,
    SEGMENT_HEADER, SegmentHeader,
};
use super::group_log::{EntryCell, Group, Location};
use super::interface::{WalConfig, WalError};
use super::segment_image::SegmentImage;
use super::segments::{Segment, Segments, file_number};
use crate::blob::BlobRef;
use crate::vocabulary::GroupId;
use spline_disk::AlignedBuffer;

/// What recovery found.
pub(super) struct Recovery {
    pub(super) groups: HashMap<GroupId, Group>,
    pub(super) segments: Segments,
    pub(super) cursor: Option<Cursor>,
    /// Random number of the log; `None` for a new one.
    pub(super) log: Option<u64>,
    /// Sequence of the next batch.
    pub(super) sequence: u64,
    /// The `oldest` of the last durable batch.
    pub(super) announced: u64,
    /// Whether a seal follows the last records.
    pub(super) is_sealed: bool,
}

/// A record in the form that replay needs: entries by location, others by content.
enum ReplayRecord {
    Entry(GroupId, u64, Location, BlobRef),
    Control(GroupId, Record, u64),
}

/// The batches at the start of a segment, up to the first bad one.
struct Run {
    segment: Arc<Segment>,
    /// Sequence of the first batch; `None` if there is none.
    first: Option<u64>,
    /// Sequence number after the last batch.
    next: u64,
    /// Offset after the last batch.
    end: u64,
    /// Offset of the last batch.
    last: u64,
    /// The `oldest` of the last batch.
    oldest: u64,
    is_sealed: bool,
    /// Whether a batch has a content that no writer produces, or the file is too short.
    damaged: bool,
    /// The newest generation of this log's intact batches after `end`. They are of an earlier use
    /// of the file, unless a batch before them is damaged or the write of the header was lost.
    generation_beyond: Option<u64>,
    /// Whether a bad sector may hide a batch at `end`.
    may_go_on: bool,
    seen: Vec<ReplayRecord>,
}

/// A segment file without a readable header: torn while it was recycled, or damaged.
struct HeaderlessSegment {
    segment: Arc<Segment>,
    image: SegmentImage,
}

fn io_failed(action: &'static str, name: &str) -> impl FnOnce(std::io::Error) -> WalError {
    move |source| WalError::Io { action, path: PathBuf::from(name), source }
}

fn corrupt<T>(segment: &Segment, offset: u64) -> Result<T, WalError> {
    Err(WalError::Corrupt { segment: segment.name.clone(), offset })
}

/// Recovers the log that `disk` holds.
pub(super) fn recover(disk: &dyn Disk, config: &WalConfig) -> Result<Recovery, WalError> {
    let names = disk.list().map_err(io_failed("list segments", "."))?;
    let mut numbered: Vec<_> =
        names.iter().filter_map(|name| Some((file_number(name)?, name.as_str()))).collect();
    numbered.sort_unstable();
    let next_file = numbered.last().map_or(0, |(number, _)| number + 1);
    let (log, mut runs, strays) = scan_all(disk, &numbered)?;
    runs.sort_by_key(|run| run.segment.generation);
    let next_generation = runs.last().map_or(1, |run| run.segment.generation + 1);

    let oldest =
        runs.iter().filter(|run| run.first.is_some()).map(|run| run.oldest).max().unwrap_or(0);
    if let Some(run) = runs.iter().find(|run| run.generation_beyond >= Some(oldest)) {
        return corrupt(&run.segment, run.end);
    }
    let (freed, chain): (Vec<Run>, Vec<Run>) =
        runs.into_iter().partition(|run| run.segment.generation < oldest);
    ensure_unbroken(&chain, oldest)?;
    ensure_end_is_readable(&chain)?;
    // Only a batch proves to which log a file belongs. Segments without a batch may be deleted or
    // recycled before the strays are, and the next recovery would then find a file that it must
    // refuse. So this recovery refuses it already.
    let proven = log.filter(|_| chain.iter().any(|run| run.first.is_some()));
    for stray in &strays {
        let newest = newest_generation(stray.image.bytes.as_ref(), 0, proven);
        if newest >= Some(oldest) || may_hide_batch(&stray.image, SEGMENT_HEADER, None) {
            return corrupt(&stray.segment, 0);
        }
    }

    let groups = replay(&chain)?;
    let mut segments = Segments { next_generation, next_file, ..Segments::default() };
    segments.free.extend(freed.into_iter().map(|run| run.segment));
    segments.free.extend(strays.into_iter().map(|stray| stray.segment));
    let is_sealed = chain.iter().rfind(|run| run.first.is_some()).is_none_or(|run| run.is_sealed);
    let (sequence, cursor) = sort_segments(chain, &mut segments, config, disk.sector())?;
    let live = segments.live.len();
    tracing::info!(groups = groups.len(), live, sequence, "write-ahead log recovered");
    Ok(Recovery { groups, segments, cursor, log, sequence, announced: oldest, is_sealed })
}

type Scan = (Option<u64>, Vec<Run>, Vec<HeaderlessSegment>);

fn scan_all(disk: &dyn Disk, numbered: &[(u64, &str)]) -> Result<Scan, WalError> {
    let mut log = None;
    let mut runs = Vec::new();
    let mut strays = Vec::new();
    for (_, name) in numbered {
        let file = disk.open(name).map_err(io_failed("open segment", name))?;
        let image = SegmentImage::read(file.as_ref(), disk.sector())
            .map_err(io_failed("read segment", name))?;
        if image.bad_sectors() > 0 {
            tracing::warn!(
                segment = name,
                sectors = image.bad_sectors(),
                "write-ahead log segment has unreadable sectors; check the disk"
            );
        }

        let name = (*name).to_owned();
        let unknown = Segment { log: 0, generation: 0, layout: Layout::FIRST, name, file };
        match SegmentHeader::decode(image.bytes.as_ref()) {
            Err(HeaderError::Bad) => {
                strays.push(HeaderlessSegment { segment: Arc::new(unknown), image });
            }
            Err(HeaderError::Version(version)) => {
                return Err(WalError::Version { segment: unknown.name, version });
            }
            Ok(header) => {
                if *log.get_or_insert(header.log) != header.log {
                    return corrupt(&unknown, 0);
                }
                let SegmentHeader { log, generation, layout, .. } = header;
                let segment = Arc::new(Segment { log, generation, layout, ..unknown });
                runs.push(scan(segment, &header, &image));
            }
        }
    }
    Ok((log, runs, strays))
}

/// Reads the batches of one segment up to the first bad one.
fn scan(segment: Arc<Segment>, header: &SegmentHeader, image: &SegmentImage) -> Run {
    let bytes = image.bytes.as_ref();
    let generation = header.generation;
    let mut run = Run {
        segment,
        first: None,
        next: 0,
        end: SEGMENT_HEADER as u64,
        last: 0,
        oldest: 0,
        is_sealed: false,
        damaged: (bytes.len() as u64) < header.bytes,
        generation_beyond: None,
        may_go_on: false,
        seen: Vec::new(),
    };

    while let Some(rest) = bytes.get(run.end as usize..)
        && let Some(batch) = BatchHeader::decode(rest, header.checksum_at(run.end))
    {
        let ours = batch.log == header.log && batch.generation == generation;
        if !ours || run.first.is_some_and(|_| batch.sequence != run.next) {
            break;
        }

        let body = &rest[..batch.length as usize];
        // The oldest needed segment never goes back, and is never younger than the batch's own
        // segment.
        let sound = (run.oldest..=generation).contains(&batch.oldest)
            && body.len().is_multiple_of(header.layout.sector());
        let checksum = header.checksum_at(run.end);
        if !sound || !read_records(&batch, body, run.end, checksum, &mut run.seen) {
            run.damaged = true;
            break;
        }

        run.first.get_or_insert(batch.sequence);
        run.next = batch.sequence + 1;
        run.last = run.end;
        run.is_sealed = is_sealed_after(run.is_sealed, batch.records as usize, run.end);
        run.end += u64::from(batch.length);
        run.oldest = batch.oldest;
    }

    run.generation_beyond = newest_generation(bytes, run.end as usize, Some(header.log));
    run.may_go_on = may_hide_batch(image, run.end as usize, Some(generation));
    run
}

/// Returns false if an intact batch has records that can not be decoded.
fn read_records(
    batch: &BatchHeader,
    bytes: &[u8],
    offset: u64,
    checksum: Checksum,
    seen: &mut Vec<ReplayRecord>,
) -> bool {
    let mut at = BATCH_HEADER;
    for _ in 0..batch.records {
        let Some(raw) = RawRecord::decode(&bytes[at..], checksum.after(at)) else { return false };
        if let Some(index) = raw.entry_index() {
            let offset = (offset + at as u64) as u32;
            let location =
                Location { generation: batch.generation, offset, length: raw.length() as u32 };
            let blob_ref = raw
                .blob_ref()
                .map(|(range, token)| BlobRef::found(range, Bytes::copy_from_slice(token)));
            seen.push(ReplayRecord::Entry(
                raw.group,
                index,
                location,
                blob_ref.unwrap_or_default(),
            ));
        } else if let Some(record) = raw.to_record() {
            seen.push(ReplayRecord::Control(raw.group, record, batch.generation));
        } else {
            return false;
        }
        at += raw.length();
    }
    true
}

/// The newest generation of the intact batches from `start` on: of `log`, or of any log if it is
/// not known which one this is.
fn newest_generation(file: &[u8], start: usize, log: Option<u64>) -> Option<u64> {
    let batches = (start..file.len()).step_by(SECTOR).filter_map(|at| BatchHeader::find(file, at));
    let own = batches.filter(|batch| log.is_none_or(|log| log == batch.log));
    own.map(|batch| batch.generation).max()
}

/// Whether a batch may begin at `start` that would be intact but for a bad sector. `generation` is
/// that of the segment, if it is known.
fn may_hide_batch(image: &SegmentImage, start: usize, generation: Option<u64>) -> bool {
    let header = image.bytes.as_ref().get(start..).and_then(BatchHeader::decode_unverified);
    let length = match header {
        Some(header) if generation.is_none_or(|own| own == header.generation) => header.length,
        _ => 0,
    };
    image.is_unreadable(start..start + SECTOR.max(length as usize))
}

/// Checks that no bad sector hides a batch after the last one: in its segment, or at the start of
/// the next.
fn ensure_end_is_readable(chain: &[Run]) -> Result<(), WalError> {
    let last = chain.iter().rposition(|run| run.first.is_some());
    let candidates = last.map_or(0..1, |last| last..last + 2);
    match candidates.filter_map(|at| chain.get(at)).find(|run| run.may_go_on) {
        Some(run) => corrupt(&run.segment, run.end),
        None => Ok(()),
    }
}

/// Checks that the chain starts with the oldest needed segment and has every batch, and that no two
/// segments have the same generation.
fn ensure_unbroken(chain: &[Run], oldest: u64) -> Result<(), WalError> {
    let twice = |pair: &&[Run]| pair[0].segment.generation == pair[1].segment.generation;
    if let Some(pair) = chain.windows(2).find(twice) {
        return corrupt(&pair[1].segment, 0);
    }
    let mut before: Option<&Run> = None;
    for run in chain {
        if run.damaged {
            return corrupt(&run.segment, run.end);
        }
        let Some(first) = run.first else { continue };
        match before {
            None if run.segment.generation != oldest => {
                return corrupt(&chain[0].segment, SEGMENT_HEADER as u64);
            }
            Some(before) if before.next != first => return corrupt(&before.segment, before.end),
            _ => before = Some(run),
        }
    }
    Ok(())
}

fn replay(chain: &[Run]) -> Result<HashMap<GroupId, Group>, WalError> {
    let mut groups: HashMap<GroupId, Group> = HashMap::new();
    for seen in chain.iter().flat_map(|run| &run.seen) {
        match seen {
            ReplayRecord::Entry(group, index, location, blob_ref) => {
                let owner = groups.entry(*group).or_default();
                let blob_ref = blob_ref.clone();
                owner.view.replay(
                    *index,
                    EntryCell { stamp: 0, location: Some(*location), cached: None, blob_ref },
                );
                owner.footprint.entry(*index, location.generation);
            }
            ReplayRecord::Control(group, record, generation) => {
                replay_control(groups.entry(*group).or_default(), record, *generation);
            }
        }
    }
    for owner in groups.values_mut() {
        if !owner.view.settle() {
            return corrupt(&chain[0].segment, SEGMENT_HEADER as u64);
        }
    }
    groups.retain(|_, owner| !owner.is_empty());
    Ok(groups)
}

fn replay_control(owner: &mut Group, record: &Record, generation: u64) {
    match record {
        Record::Vote(vote) => {
            owner.view.set_vote(vote.clone());
            owner.footprint.vote(generation);
        }
        Record::Truncate(first_removed) => {
            owner.view.truncate(*first_removed);
            owner.footprint.truncate(*first_removed);
        }
        Record::Purge(upto, state) => {
            owner.view.purge(*upto, state.clone());
            owner.footprint.purge(*upto, generation);
        }
        Record::Remove => {
            owner.view.clear();
            owner.footprint.remove();
        }
        // Replay handles entries by location.
        Record::Entry(_) => {}
    }
}

/// Sorts the chain's segments by state and finds where to continue writing. The last batch and the
/// headers of ready segments are written again. If their sync failed or never ran before the
/// restart, they may only be in a cache, and a power cut would lose them.
fn sort_segments(
    chain: Vec<Run>,
    segments: &mut Segments,
    config: &WalConfig,
    sector: usize,
) -> Result<(u64, Option<Cursor>), WalError> {
    let last = chain.iter().rposition(|run| run.first.is_some());
    let mut sequence = 1;
    let mut cursor = None;
    for (at, run) in chain.into_iter().enumerate() {
        if run.first.is_some() {
            if Some(at) == last {
                cursor = Some(rewrite_last_batch(&run, sector as u64)?);
                sequence = run.next;
            }
            segments.live.push_back(run.segment);
        } else if last.is_none_or(|last| at > last)
            && run.segment.file.bytes() == config.segment_bytes
        {
            run.segment.write_header().map_err(io_failed("rewrite segment", &run.segment.name))?;
            segments.ready.push_back(run.segment);
        } else {
            segments.free.push(run.segment);
        }
    }
    Ok((sequence, cursor))
}

/// Writes the sectors of the last batch again, and returns the place after it.
fn rewrite_last_batch(run: &Run, sector: u64) -> Result<Cursor, WalError> {
    let Segment { file, name, .. } = &*run.segment;
    let start = run.last - run.last % sector;
    let mut bytes = AlignedBuffer::zeroed((run.end.next_multiple_of(sector) - start) as usize);
    file.read_at(bytes.as_mut(), start).map_err(io_failed("read segment", name))?;
    file.write_durable(bytes.as_ref(), start).map_err(io_failed("rewrite segment", name))?;

    let end = (run.end - start) as usize;
    let sector_head = bytes.as_ref()[end - end % sector as usize..end].to_vec();
    Ok(Cursor { sector_head, ..Cursor::new(run.segment.clone(), run.end) })
}
