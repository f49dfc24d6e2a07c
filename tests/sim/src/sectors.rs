//! The sectors that guests use, and what they write there: data that names its write and its place.

use spline_chunkserver::store::checksum::crc32c;
use spline_types::ByteRange;
use std::ops::Range;

pub(crate) const SECTOR_BYTES: usize = 512;
/// The size of every volume: two segments.
pub(crate) const VOLUME_BYTES: u64 = 2 << 30;
/// Guests use only a few regions of a volume, so that their requests meet. Each has four parts of
/// a chunk.
pub(crate) const REGION_SECTORS: usize = 512;
/// Where the regions begin: in one chunk, across two chunks, and in the second segment.
const REGIONS: [u64; 3] = [0, (32 << 20) - (128 << 10), 1 << 30];
/// Sectors are numbered through all regions.
pub(crate) const SECTORS: usize = REGIONS.len() * REGION_SECTORS;

/// The number of the write whose data a sector has.
pub(crate) type Value = u32;
pub(crate) const ZEROS: Value = 0;

/// Which write has written which sector. The sector repeats it, followed by [`MARK`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Tag {
    write: Value,
    sector: u16,
}

const MARK: u16 = 0xFFFE;

/// The tags of the sectors that lie in some data, at any alignment.
pub(crate) fn tags_in(data: &[u8]) -> impl Iterator<Item = Tag> {
    let mut last = None;
    let tags = data.chunks(SECTOR_BYTES / 2).filter_map(|part| {
        let [first, second, ..] = part.as_chunks::<8>().0 else { return None };
        let word = (first == second).then(|| u64::from_le_bytes(*first))?;
        let word =
            (0..8).map(|it| word.rotate_right(8 * it)).find(|it| it >> 48 == u64::from(MARK))?;
        Some(Tag { write: word as Value, sector: (word >> 32) as u16 })
    });
    tags.filter(move |tag| last.replace(*tag) != Some(*tag))
}

/// The sectors of each region.
pub(crate) fn regions() -> impl Iterator<Item = Range<usize>> {
    (0..SECTORS).step_by(REGION_SECTORS).map(|first| first..first + REGION_SECTORS)
}

/// Where sectors of one region lie in the volume.
pub(crate) fn range_of(sectors: &Range<usize>) -> ByteRange {
    let inside = sectors.start % REGION_SECTORS * SECTOR_BYTES;
    let offset = REGIONS[sectors.start / REGION_SECTORS] + inside as u64;
    ByteRange::new(offset, (sectors.len() * SECTOR_BYTES) as u64).expect("far from the limit")
}

fn fill(data: &mut [u8], sector: usize, value: Value, ends_in_crc: bool) {
    let tagged = u64::from(value) | (sector as u64) << 32 | u64::from(MARK) << 48;
    let word = if value == ZEROS { 0 } else { tagged };
    data.as_chunks_mut().0.fill(word.to_le_bytes());
    if ends_in_crc && value != ZEROS {
        let (body, crc) = data.split_at_mut(SECTOR_BYTES - size_of::<u32>());
        crc.copy_from_slice(&crc32c(body).to_le_bytes());
    }
}

/// The data of a write.
pub(crate) fn encode(sectors: Range<usize>, value: Value, ends_in_crc: bool) -> Vec<u8> {
    let mut data = vec![0; sectors.len() * SECTOR_BYTES];
    for (sector, data) in sectors.zip(data.chunks_mut(SECTOR_BYTES)) {
        fill(data, sector, value, ends_in_crc);
    }
    data
}

/// The values of sectors that were read.
///
/// # Errors
/// The first sector with data that nobody has written there.
pub(crate) fn decode(
    sectors: Range<usize>,
    data: &[u8],
    ends_in_crc: bool,
) -> Result<Vec<Value>, usize> {
    let mut expected = [0; SECTOR_BYTES];
    let mut parts = data.as_chunks::<SECTOR_BYTES>().0.iter();
    let decode_next = |sector| {
        let data = parts.next().ok_or(sector)?;
        let value = Value::from_le_bytes([data[0], data[1], data[2], data[3]]);
        fill(&mut expected, sector, value, ends_in_crc);
        if *data == expected { Ok(value) } else { Err(sector) }
    };
    sectors.map(decode_next).collect()
}
