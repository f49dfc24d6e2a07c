//! Makes a volume equal to a backup. One pass only compares, and so reads all of the backup. The
//! next writes what differs. Data is copied as it is stored, so no key is needed.
//!
//! Called by `service`. Must not know attempts, nor when it may write. Each pass may be dropped at
//! any time.

use crate::Shared;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use spline_backup::{Progress, Reader};
use spline_client::VolumeWriter;
use spline_types::limits::{CHUNK_BYTES, CHUNK_PART_BYTES, EIGHTH_BYTES};
use spline_types::{ByteRange, ChunkChanges, ChunkIndex, Fault, Invalid};
use std::collections::BTreeMap;
use std::ops::Range;

/// Eighths that are under way at once: those of two chunks, which have different leaders.
const EIGHTHS_AT_ONCE: usize = 16;
/// Chunkservers take space in such parts, so that is the unit of a comparison.
const PART_BYTES: usize = CHUNK_PART_BYTES as usize;

/// The side that has failed.
#[derive(Debug)]
pub(crate) enum Error {
    Backup(spline_backup::Error),
    Volume(Fault),
}

/// Some eighths of a volume: a bit for each, by chunk.
#[derive(Default)]
pub(crate) struct Eighths(BTreeMap<ChunkIndex, u8>);

#[derive(Clone, Copy)]
struct Eighth {
    chunk: ChunkIndex,
    bit: u32,
}

impl Eighths {
    /// All eighths of a volume of this size.
    pub(crate) fn all(size: u64) -> Self {
        let chunks = 0..size.div_ceil(CHUNK_BYTES.into()) as u32;
        Self(chunks.map(|index| (ChunkIndex::new(index), u8::MAX)).collect())
    }

    /// Adds those that have data.
    pub(crate) fn add_filled(&mut self, chunks: &[ChunkChanges]) {
        for chunk in chunks {
            *self.0.entry(chunk.index).or_default() |= chunk.filled;
        }
    }

    fn iter(&self) -> impl Iterator<Item = Eighth> + Send {
        self.0.iter().flat_map(|(&chunk, &bits)| {
            (0..u8::BITS)
                .filter(move |bit| bits >> bit & 1 == 1)
                .map(move |bit| Eighth { chunk, bit })
        })
    }

    /// Their bytes, as progress counts them.
    fn bytes(&self) -> u64 {
        self.iter().count() as u64 * u64::from(EIGHTH_BYTES)
    }
}

impl Eighth {
    /// Its bytes within a volume of this size; `None` if it has none.
    fn within(self, size: u64) -> Option<ByteRange> {
        let chunk = u64::from(self.chunk.get()) * u64::from(CHUNK_BYTES);
        let offset = chunk + u64::from(self.bit * EIGHTH_BYTES);
        let length = size.saturating_sub(offset).min(EIGHTH_BYTES.into());
        ByteRange::new(offset, length).filter(|_| length > 0)
    }
}

/// What a comparison has found.
#[derive(Default)]
pub(crate) struct Differences {
    /// Where the volume differs from the backup.
    pub(crate) eighths: Eighths,
    /// The data that must be written there.
    pub(crate) bytes: u64,
}

/// Neighbouring parts of an eighth that differ, and all get data or all get zeros.
#[derive(Debug, PartialEq, Eq)]
struct Change {
    range: Range<usize>,
    has_data: bool,
}

/// An eighth of the backup, and where the volume lacks it.
struct Comparison {
    offset: u64,
    wanted: Bytes,
    changes: Vec<Change>,
}

/// A backup, and the volume that gets its content.
pub(crate) struct Restorer<'a> {
    pub(crate) shared: &'a Shared,
    pub(crate) backup: &'a Reader,
    pub(crate) volume: &'a VolumeWriter,
    pub(crate) progress: &'a Progress,
}

impl Restorer<'_> {
    /// Compares these eighths, and writes nothing.
    pub(crate) async fn compare(&self, eighths: &Eighths) -> Result<Differences, Error> {
        self.progress.add_total(eighths.bytes());
        let compare = |eighth| async move {
            let found = self.compare_eighth(eighth).await?;
            self.progress.add_done(EIGHTH_BYTES.into());
            Ok::<_, Error>((eighth, found))
        };
        let mut results =
            stream::iter(eighths.iter()).map(compare).buffer_unordered(EIGHTHS_AT_ONCE).boxed();

        let mut differences = Differences::default();
        while let Some((eighth, Comparison { changes, .. })) = results.try_next().await? {
            if !changes.is_empty() {
                *differences.eighths.0.entry(eighth.chunk).or_default() |= 1 << eighth.bit;
            }
            let data = changes.iter().filter(|change| change.has_data);
            differences.bytes += data.map(|change| change.range.len() as u64).sum::<u64>();
        }
        Ok(differences)
    }

    /// Writes what differs in these eighths. After an error, writes may still be on their way.
    pub(crate) async fn write(&self, eighths: &Eighths) -> Result<(), Error> {
        self.progress.add_total(eighths.bytes());
        let write = |eighth| async move {
            let Comparison { offset, wanted, changes } = self.compare_eighth(eighth).await?;
            for change in changes {
                self.apply(offset, &wanted, change).await.map_err(Error::Volume)?;
            }
            self.progress.add_done(EIGHTH_BYTES.into());
            Ok::<_, Error>(())
        };
        let results = stream::iter(eighths.iter()).map(write).buffer_unordered(EIGHTHS_AT_ONCE);
        results.boxed().try_collect().await
    }

    async fn apply(&self, offset: u64, wanted: &Bytes, change: Change) -> Result<(), Fault> {
        let offset = offset + change.range.start as u64;
        let length = change.range.len() as u64;
        if !change.has_data {
            let range = ByteRange::new(offset, length).ok_or(Fault::Internal)?;
            return self.volume.discard(range).await;
        }
        self.volume.write(offset, wanted.slice(change.range)).await?;
        self.progress.add_sent(length);
        Ok(())
    }

    async fn compare_eighth(&self, eighth: Eighth) -> Result<Comparison, Error> {
        let size = self.volume.geometry().size.max(self.backup.info().geometry.size);
        let Some(range) = eighth.within(size) else {
            return Ok(Comparison { offset: 0, wanted: Bytes::new(), changes: Vec::new() });
        };
        self.shared.rate_limiter.take(range.length()).await;

        let (wanted, present) = tokio::join!(self.backup.read(range), self.present(eighth));
        let wanted = wanted.map_err(Error::Backup)?;
        self.progress.add_read(range.length());
        let changes = changes(&wanted, present.map_err(Error::Volume)?.as_deref());
        Ok(Comparison { offset: range.offset(), wanted, changes })
    }

    /// What the volume has; `None` if that is lost or damaged.
    async fn present(&self, eighth: Eighth) -> Result<Option<Bytes>, Fault> {
        let Some(range) = eighth.within(self.volume.geometry().size) else {
            return Ok(Some(Bytes::new()));
        };
        match self.volume.read(range).await {
            Err(fault) if is_unreadable(fault) => Ok(None),
            read => read.map(Some),
        }
    }
}

/// Whether a request has failed for the data itself, so that another try would fail too.
pub(crate) const fn is_unreadable(fault: Fault) -> bool {
    matches!(fault, Fault::Corrupt | Fault::Invalid(Invalid::Gone | Invalid::Uncovered))
}

/// Where `present`, which is followed by zeros, differs from `wanted`. Without it, everything does.
fn changes(wanted: &[u8], present: Option<&[u8]>) -> Vec<Change> {
    static ZEROS: [u8; PART_BYTES] = [0; PART_BYTES];

    let mut changes: Vec<Change> = Vec::new();
    for (index, part) in wanted.chunks(PART_BYTES).enumerate() {
        let range = index * PART_BYTES..index * PART_BYTES + part.len();
        let is_equal = present.is_some_and(|all| {
            let own = &all[range.start.min(all.len())..range.end.min(all.len())];
            part.strip_prefix(own).is_some_and(|rest| ZEROS.starts_with(rest))
        });
        if is_equal {
            continue;
        }

        let has_data = !ZEROS.starts_with(part);
        match changes.last_mut() {
            Some(last) if last.range.end == range.start && last.has_data == has_data => {
                last.range.end = range.end;
            }
            _ => changes.push(Change { range, has_data }),
        }
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_parts_are_left_out_and_unreadable_ones_never() {
        let parts = |bytes: &[u8]| Vec::from_iter(bytes.iter().flat_map(|it| [*it; PART_BYTES]));
        let change = |parts: Range<usize>, has_data| Change {
            range: parts.start * PART_BYTES..parts.end * PART_BYTES,
            has_data,
        };
        let wanted = parts(&[1, 2, 3, 0, 0, 4]);

        assert_eq!(changes(&wanted, Some(&wanted)), []);
        assert_eq!(
            changes(&wanted, Some(&parts(&[1, 9, 9, 9]))),
            [change(1..3, true), change(3..4, false), change(5..6, true)],
            "the volume is smaller than the backup"
        );
        assert_eq!(
            changes(&wanted, None),
            [change(0..3, true), change(3..5, false), change(5..6, true)]
        );
    }
}
