//! The sectors that guests use, and what they write there: data that names its write and its place.

use spline_chunkserver::store::checksum::crc32c;
use spline_keys::UNIT_BYTES;
use spline_types::ByteRange;
use spline_types::limits::{CHUNK_BLOCK_BYTES, CHUNK_PART_BYTES};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};

const SECTOR_BYTES_MAX: usize = 512;
/// The size of a sector in this run.
static SECTOR_BYTES: AtomicUsize = AtomicUsize::new(SECTOR_BYTES_MAX);
/// A write within so many aligned bytes is atomic.
const ATOMIC_BYTES: usize = 16 << 10;
/// The size of every volume: two segments.
pub(crate) const VOLUME_BYTES: u64 = 2 << 30;
/// Guests use only a few regions of a volume, so that their requests meet. Each has four parts of
/// a chunk, or two after [`halve`].
pub(crate) const REGION_SECTORS: usize = 512;
const REGIONS: usize = 3;
/// The most slots that they take in a volume, or in a snapshot.
pub(crate) const SLOTS: u64 = 4 * REGIONS as u64;
/// Sectors are numbered through all regions.
pub(crate) const SECTORS: usize = REGIONS * REGION_SECTORS;

/// The number of the write whose data a sector has.
pub(crate) type Value = u32;
pub(crate) const ZEROS: Value = 0;

/// Which write has written which sector. The sector repeats it, followed by [`MARK`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Tag {
    write: Value,
    sector: u16,
}

impl Tag {
    /// The first sector of its block.
    pub(crate) fn block(self) -> usize {
        block_of(self.sector.into()).start
    }
}

const MARK: u16 = 0xFFFE;

/// Lets two sectors share a unit of encryption. Then a write has to read and rewrite its edges,
/// and the history of the neighbour shows if that undoes another write.
pub(crate) fn halve() {
    SECTOR_BYTES.store(UNIT_BYTES / 2, Ordering::Relaxed);
}

fn sector_bytes() -> usize {
    SECTOR_BYTES.load(Ordering::Relaxed)
}

/// Whether these sectors begin or end within a unit of encryption.
pub(crate) fn splits_unit(sectors: &Range<usize>) -> bool {
    [sectors.start, sectors.end].iter().any(|at| !(at * sector_bytes()).is_multiple_of(UNIT_BYTES))
}

/// Whether a write of these sectors must take effect as a whole.
pub(crate) fn is_atomic(sectors: &Range<usize>) -> bool {
    sectors.end <= atomic_unit_of(sectors.start).end && !splits_unit(sectors)
}

/// The largest atomic write with this sector.
pub(crate) fn atomic_unit_of(sector: usize) -> Range<usize> {
    aligned_around(sector, ATOMIC_BYTES)
}

/// The sectors of the block that has this one.
pub(crate) fn block_of(sector: usize) -> Range<usize> {
    aligned_around(sector, CHUNK_BLOCK_BYTES as usize)
}

fn aligned_around(sector: usize, bytes: usize) -> Range<usize> {
    let count = bytes / sector_bytes();
    let first = sector / count * count;
    first..first + count
}

/// The first sector of each block.
pub(crate) fn blocks() -> impl Iterator<Item = usize> {
    (0..SECTORS).step_by(block_of(0).len())
}

/// The same for the blocks at one position of their parts.
pub(crate) fn blocks_at(position: u64) -> impl Iterator<Item = usize> {
    blocks().skip(position as usize).step_by((CHUNK_PART_BYTES / CHUNK_BLOCK_BYTES) as usize)
}

/// Where the regions begin: in one chunk, across two chunks, and in the second segment.
fn region_offsets() -> [u64; REGIONS] {
    let half_region = (REGION_SECTORS * sector_bytes() / 2) as u64;
    [0, (32 << 20) - half_region, 1 << 30]
}

/// The tags of the sectors that lie in some data, at any alignment.
pub(crate) fn tags_in(data: &[u8]) -> impl Iterator<Item = Tag> {
    let mut last = None;
    let tags = data.chunks(sector_bytes() / 2).filter_map(|part| {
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
    let inside = sectors.start % REGION_SECTORS * sector_bytes();
    let offset = region_offsets()[sectors.start / REGION_SECTORS] + inside as u64;
    ByteRange::new(offset, (sectors.len() * sector_bytes()) as u64).expect("far from the limit")
}

fn fill(data: &mut [u8], sector: usize, value: Value, ends_in_crc: bool) {
    let tagged = u64::from(value) | (sector as u64) << 32 | u64::from(MARK) << 48;
    let word = if value == ZEROS { 0 } else { tagged };
    data.as_chunks_mut().0.fill(word.to_le_bytes());
    if ends_in_crc && value != ZEROS {
        let (body, crc) = data.split_at_mut(sector_bytes() - size_of::<u32>());
        crc.copy_from_slice(&crc32c(body).to_le_bytes());
    }
}

/// The data of a write.
pub(crate) fn encode(sectors: Range<usize>, value: Value, ends_in_crc: bool) -> Vec<u8> {
    let mut data = vec![0; sectors.len() * sector_bytes()];
    for (sector, data) in sectors.zip(data.chunks_mut(sector_bytes())) {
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
    let mut expected = vec![0; sector_bytes()];
    let mut parts = data.chunks_exact(sector_bytes());
    let decode_next = |sector| {
        let data = parts.next().ok_or(sector)?;
        let value = Value::from_le_bytes([data[0], data[1], data[2], data[3]]);
        fill(&mut expected, sector, value, ends_in_crc);
        if *data == expected[..] { Ok(value) } else { Err(sector) }
    };
    sectors.map(decode_next).collect()
}
