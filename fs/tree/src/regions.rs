//! The queue of hot data by age. It has the regions of files, each with the time of its last write
//! or fetch. A region may stay in the queue when its blocks are gone. Must never know objects.

use crate::error::Result;
use crate::keys::RowId;
use crate::transaction::{STEP_ITEMS_MAX, Transaction};
use crate::values::Empty;
use spline_files::Ino;
use spline_files::codec::Malformed;
use spline_files::limits::FILE_BYTES_MAX;
use std::ops::Range;

/// The bytes of a file that have one age.
pub(crate) const REGION_BYTES: u64 = 4 << 20;

/// A region with its age. They sort as the queue does, the oldest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Region {
    /// When it was last written or fetched, since 1970.
    pub seconds: u64,
    /// Its file.
    pub ino: Ino,
    /// Counts the regions of the file.
    pub index: u64,
}

impl Region {
    /// Its offsets.
    pub fn range(self) -> Range<u64> {
        self.index * REGION_BYTES..(self.index + 1) * REGION_BYTES
    }

    /// The first place behind it in the queue.
    pub fn successor(self) -> Self {
        Self { index: self.index + 1, ..self }
    }

    fn in_queue(self) -> RowId<'static> {
        let Self { seconds, ino, index } = self;
        RowId::RegionByAge { seconds, ino, index }
    }
}

pub(crate) fn has_tier(tx: &mut Transaction) -> Result<bool> {
    tx.exists(RowId::Tier)
}

pub(crate) fn find(tx: &mut Transaction, ino: Ino, index: u64) -> Result<Option<Region>> {
    Ok(tx.get(RowId::Region { ino, index })?.map(|seconds| Region { seconds, ino, index }))
}

/// The first region at `from` or behind it in the queue.
pub(crate) fn first(tx: &Transaction, from: Region) -> Result<Option<Region>> {
    let Some(row) = from.in_queue().scan(tx.rows()).next() else { return Ok(None) };
    match RowId::parse(&row?.key)? {
        RowId::RegionByAge { seconds, ino, index } if index <= FILE_BYTES_MAX / REGION_BYTES => {
            Ok(Some(Region { seconds, ino, index }))
        }
        _ => Err(Malformed("region").into()),
    }
}

/// Notes a write or a fetch, if the file system has a tier.
pub(crate) fn touch(tx: &mut Transaction, ino: Ino, range: Range<u64>, seconds: u64) -> Result<()> {
    if !has_tier(tx)? {
        return Ok(());
    }
    for index in range.start / REGION_BYTES..range.end.div_ceil(REGION_BYTES) {
        match find(tx, ino, index)? {
            Some(old) if old.seconds == seconds => continue,
            Some(old) => tx.remove_known(old.in_queue(), &Empty)?,
            None => {}
        }
        tx.put(RowId::Region { ino, index }, &seconds)?;
        tx.insert(Region { seconds, ino, index }.in_queue(), &Empty)?;
    }
    Ok(())
}

pub(crate) fn remove(tx: &mut Transaction, region: Region) -> Result<()> {
    tx.remove(RowId::Region { ino: region.ino, index: region.index })?;
    tx.remove(region.in_queue())
}

/// One step of removing the regions that begin at `offset` or later. Returns where the rest begins.
pub(crate) fn trim(tx: &mut Transaction, ino: Ino, offset: u64) -> Result<Option<u64>> {
    if !has_tier(tx)? {
        return Ok(None);
    }
    let rows = tx.scan(RowId::Region { ino, index: offset.div_ceil(REGION_BYTES) });
    let regions =
        rows.map(|row| row.map(|row| Region { seconds: row.value, ino, index: row.number }));
    let regions: Vec<_> = regions.take(STEP_ITEMS_MAX + 1).collect::<Result<_>>()?;

    regions.iter().take(STEP_ITEMS_MAX).try_for_each(|region| remove(tx, *region))?;
    Ok(regions.get(STEP_ITEMS_MAX).map(|rest| rest.index.saturating_mul(REGION_BYTES)))
}
