//! Where a backup has the objects of a tier: beyond the largest volume lies a table, and behind it
//! a chunk for each object. So they are stored, shared and swept like the volume's data. Pure.

use crate::tier_format::{TierObject, TierOwner, stored_range};
use bytes::{Buf, BufMut, Bytes};
use spline_types::SegmentIndex;
use spline_types::limits::{CHUNK_BYTES, SEGMENT_BYTES, VOLUME_BYTES_MAX};
use std::collections::BTreeSet;

/// Most objects of one backup: 60 TiB. Their segments take as much of a manifest as the largest
/// volume does.
pub(crate) const OBJECTS_MAX: usize = 1 << 22;
pub(crate) const TABLE_START: u64 = VOLUME_BYTES_MAX;
pub(crate) const TABLE_SEGMENT: SegmentIndex =
    SegmentIndex::new((TABLE_START / SEGMENT_BYTES) as u32);
/// The table begins with the number of its lines.
pub(crate) const HEADER_BYTES: u64 = 8;
const LINE_BYTES: u64 = 32;
const OBJECTS_START: u64 = TABLE_START + SEGMENT_BYTES;

/// An object of a tier, with its length.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ColdObject {
    pub(crate) name: TierObject,
    pub(crate) data_bytes: u32,
}

impl ColdObject {
    /// `None` if no file server writes an object with so much data.
    pub fn new(name: TierObject, data_bytes: u64) -> Option<Self> {
        let object = Self { name, data_bytes: data_bytes.try_into().ok()? };
        (data_bytes > 0 && object.stored_bytes() <= CHUNK_BYTES.into()).then_some(object)
    }

    /// Its name.
    pub fn name(self) -> TierObject {
        self.name
    }

    /// Its length in a store.
    pub fn stored_bytes(self) -> u64 {
        stored_range(&(0..self.data_bytes.into())).end
    }
}

/// Where the object of a line begins.
pub(crate) const fn start_of(line: usize) -> u64 {
    OBJECTS_START + line as u64 * CHUNK_BYTES as u64
}

/// Whether a segment is that of the table, or may have objects.
pub(crate) fn is_cold(index: SegmentIndex) -> bool {
    (TABLE_START..start_of(OBJECTS_MAX)).contains(&(u64::from(index.get()) * SEGMENT_BYTES))
}

/// The object in each chunk.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Table(Vec<Option<ColdObject>>);

impl Table {
    /// The table of the next backup. Objects keep their lines, so their chunks are unchanged.
    pub(crate) fn next(&self, mut objects: BTreeSet<ColdObject>) -> Self {
        let kept = self.0.iter().map(|line| line.filter(|object| objects.remove(object)));
        let mut lines = Vec::from_iter(kept);

        let mut added = objects.into_iter();
        lines.iter_mut().filter(|line| line.is_none()).for_each(|line| *line = added.next());
        lines.extend(added.map(Some));
        while lines.last() == Some(&None) {
            lines.pop();
        }
        Self(lines)
    }

    pub(crate) fn get(&self, line: usize) -> Option<ColdObject> {
        self.0.get(line).copied().flatten()
    }

    /// Each object, after the number of its line.
    pub(crate) fn objects(&self) -> impl Iterator<Item = (usize, ColdObject)> {
        self.0.iter().enumerate().filter_map(|(line, object)| Some((line, (*object)?)))
    }

    /// The object in whose chunk an offset lies, after the offset at which it begins.
    pub(crate) fn object_at(&self, offset: u64) -> Option<(u64, ColdObject)> {
        let line = (offset.checked_sub(OBJECTS_START)? / u64::from(CHUNK_BYTES)) as usize;
        Some((start_of(line), self.get(line)?))
    }

    /// The length of the table that begins like this. `None` if it is too long.
    pub(crate) fn length(mut header: &[u8]) -> Option<u64> {
        let lines = header.try_get_u64_le().ok().filter(|lines| *lines <= OBJECTS_MAX as u64)?;
        Some(HEADER_BYTES + lines * LINE_BYTES)
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut bytes = Vec::new();
        bytes.put_u64_le(self.0.len() as u64);
        for line in &self.0 {
            let Some(ColdObject { name, data_bytes }) = line else {
                bytes.put_bytes(0, LINE_BYTES as usize);
                continue;
            };
            bytes.put_u64_le(name.id);
            bytes.put_u64_le(name.owner.0);
            bytes.put_u64_le(name.era);
            bytes.put_u32_le(name.version);
            bytes.put_u32_le(*data_bytes);
        }
        bytes.into()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        Self::length(bytes).filter(|length| *length == bytes.len() as u64)?;
        let mut lines = Vec::new();
        for mut line in bytes[HEADER_BYTES as usize..].chunks(LINE_BYTES as usize) {
            let (id, owner, era) = (line.get_u64_le(), line.get_u64_le(), line.get_u64_le());
            let name = TierObject { id, owner: TierOwner(owner), era, version: line.get_u32_le() };
            lines.push(match line.get_u32_le() {
                0 => None,
                data_bytes => Some(ColdObject::new(name, data_bytes.into())?),
            });
        }
        Some(Self(lines))
    }
}
