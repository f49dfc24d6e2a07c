//! The index file of a shard: in which slots its fragments lie. Blocks.
//!
//! Called by [`super::shard`]. Must not know: the content of slots.
//!
//! The file is a list of records of 4096 bytes, so that no sector is written twice. Each is synced
//! before the next is written, so only the last one can be torn, and that was never acknowledged.
//!
//! A record, little-endian: magic "SPLSHARD" | version u32 | count u16, (stripe id u64, fragment
//! index u8, slot count u8, slot u32*)* | zeros | crc32c u32. An entry without slots is a deletion.

use super::messages::{put_fragment, take_fragment};
use crate::store::checksum::crc32c;
use crate::store::chunk_map::{SLOTS_MAX, Slot};
use crate::store::stripe::FragmentId;
use bytes::{Buf, BufMut, TryGetError};
use spline_atomic_file::{Options, replace_durably};
use spline_types::{Level, Versions};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Versions of a record.
const VERSIONS: Versions = Versions::new(&[
    (1, Level::CODING), // fragments and deletions
]);
const MAGIC: &[u8; 8] = b"SPLSHARD";
const RECORD_BYTES: usize = 4096;
/// The bytes of a record without its checksum.
const SEALED_BYTES: usize = RECORD_BYTES - size_of::<u32>();
const HEAD_BYTES: usize = MAGIC.len() + size_of::<u32>() + size_of::<u16>();
/// A record has room for so many fragments of any size.
pub(super) const RECORD_ENTRIES: usize = 15;

/// A fragment and its slots. Without slots, it is deleted.
pub(super) struct Entry {
    pub(super) id: FragmentId,
    pub(super) slots: Vec<Slot>,
}

/// What a file says.
#[derive(Default, PartialEq, Eq, Debug)]
pub(super) struct Index {
    pub(super) fragments: BTreeMap<FragmentId, Vec<Slot>>,
    /// Its records, without a torn one.
    pub(super) records: usize,
}

/// Reads a file. `None` if it is damaged.
///
/// # Errors
/// If it can not be read, or a newer build has written it.
pub(super) fn load(path: &Path) -> io::Result<Option<Index>> {
    decode(&fs::read(path)?).map_err(|version| {
        io::Error::other(format!(
            "the index of a shard has an unknown version, upgrade this chunkserver: \
             version={version} path={}",
            path.display()
        ))
    })
}

/// Writes one record durably, after so many `records`.
pub(super) fn append(path: &Path, records: usize, entries: &[Entry]) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    file.write_all_at(&encode(entries), (records * RECORD_BYTES) as u64)?;
    file.sync_data()
}

/// Makes or replaces a file durably. Returns the number of its records.
pub(super) fn rewrite(path: &Path, entries: &[Entry]) -> io::Result<usize> {
    // The last record is empty, so that damage of one with entries is never taken for a torn one.
    let records = Vec::from_iter(entries.chunks(RECORD_ENTRIES).chain([&[][..]]).map(encode));
    replace_durably(path, &records.concat(), Options::default()).map(|()| records.len())
}

fn encode(entries: &[Entry]) -> Vec<u8> {
    let mut out = MAGIC.to_vec();
    out.put_u32_le(VERSIONS.at(Level::CODING));
    out.put_u16_le(entries.len() as u16);
    for Entry { id, slots } in entries {
        put_fragment(&mut out, *id);
        out.put_u8(slots.len() as u8);
        slots.iter().for_each(|slot| out.put_u32_le(slot.0));
    }

    assert!(out.len() <= SEALED_BYTES, "too many entries for a record: count={}", entries.len());
    out.resize(SEALED_BYTES, 0);
    out.put_u32_le(crc32c(&out));
    out
}

/// The error is an unknown version.
fn decode(bytes: &[u8]) -> Result<Option<Index>, u32> {
    let mut index = Index::default();
    let mut records = bytes.chunks(RECORD_BYTES).peekable();
    while let Some(record) = records.next() {
        let sealed = record.split_at_checked(SEALED_BYTES);
        let sound = sealed.filter(|(body, crc)| **crc == crc32c(body).to_le_bytes());
        let Some(mut body) = sound.and_then(|(body, _)| body.strip_prefix(MAGIC)) else {
            let is_torn = records.peek().is_none() && index.records > 0;
            return Ok(is_torn.then_some(index));
        };

        let version = body.get_u32_le();
        VERSIONS.read(version).ok_or(version)?;
        if take_entries(body, &mut index).is_err() {
            return Ok(None);
        }
        index.records += 1;
    }

    let is_valid = index.fragments.values().flatten().all(|slot| slot.0 < SLOTS_MAX);
    Ok((is_valid && index.records > 0).then_some(index))
}

fn take_entries(mut body: &[u8], index: &mut Index) -> Result<(), TryGetError> {
    for _ in 0..body.try_get_u16_le()? {
        let id = take_fragment(&mut body)?;
        let slots = (0..body.try_get_u8()?).map(|_| body.try_get_u32_le().map(Slot));
        match slots.collect::<Result<Vec<_>, _>>()? {
            slots if slots.is_empty() => index.fragments.remove(&id),
            slots => index.fragments.insert(id, slots),
        };
    }
    Ok(())
}

/// A record has room for so many deletions.
pub(super) const RECORD_DELETIONS: usize =
    (SEALED_BYTES - HEAD_BYTES) / (size_of::<u64>() + 2 * size_of::<u8>());

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::stripe::{ROWS, StripeId};

    fn entry(stripe: u64, slots: std::ops::Range<u32>) -> Entry {
        let id = FragmentId { stripe: StripeId(stripe), index: 2 };
        Entry { id, slots: slots.map(Slot).collect() }
    }

    #[test]
    fn golden_bytes_and_the_largest_records() {
        let record = encode(&[entry(9, 7..9), entry(3, 0..0)]);
        let head = [&b"SPLSHARD"[..], &[1, 0, 0, 0, 2, 0]].concat();
        let put = [9, 0, 0, 0, 0, 0, 0, 0, 2, 2, 7, 0, 0, 0, 8, 0, 0, 0];
        let mut golden = [&head[..], &put, &[3, 0, 0, 0, 0, 0, 0, 0, 2, 0]].concat();
        golden.resize(4092, 0);
        golden.extend(crc32c(&golden).to_le_bytes());
        assert_eq!(record, golden);

        let whole = Vec::from_iter((0..RECORD_ENTRIES).map(|_| entry(1, 0..ROWS as u32)));
        let deleted = Vec::from_iter((0..RECORD_DELETIONS).map(|_| entry(1, 0..0)));
        let index = decode(&[encode(&whole), encode(&deleted)].concat());
        assert_eq!(index, Ok(Some(Index { records: 2, ..Index::default() })));
    }

    #[test]
    fn only_the_last_record_may_be_torn() {
        let file = [encode(&[entry(1, 7..9)]), encode(&[entry(1, 0..0)])].concat();
        let first = decode(&file[..RECORD_BYTES]).expect("known").expect("sound");
        let flipped = |at: usize| {
            let mut file = file.clone();
            file[at] ^= 1;
            decode(&file)
        };

        assert_eq!(first.fragments.len(), 1);
        assert_eq!(decode(&file[..RECORD_BYTES + 512]).expect("known").as_ref(), Some(&first));
        assert_eq!(flipped(RECORD_BYTES + 9), Ok(Some(first)));
        assert_eq!((flipped(9), decode(&[])), (Ok(None), Ok(None)));

        let mut newer = file[..SEALED_BYTES].to_vec();
        newer[MAGIC.len()] = 9;
        newer.extend(crc32c(&newer).to_le_bytes());
        assert_eq!(decode(&newer), Err(9));
    }
}
