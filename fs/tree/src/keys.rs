//! The keys of all tables, which share one key space. Their versions are listed in `values`.
//!
//! A key begins with a letter. A number is its count of bytes and then those bytes, big-endian, so
//! keys are short and sort as their numbers do. Scans only go forward, so a range is keyed by its
//! end: the first row behind an offset is the only one that can contain it.

use crate::rows::{Key, Rows, Scan};
use crate::tier_values::ObjectId;
use spline_files::codec::{Decoded, Malformed};
use spline_files::{ChangeNumber, Ino, MountId};

const MALFORMED: Malformed = Malformed("key");

/// What a key means. Each variant names its value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RowId<'a> {
    /// Empty.
    Area { address: u64 },
    /// Empty. The index of `Free`.
    FreeBySize { length: u64, end: u64 },
    /// The length.
    Free { end: u64 },
    /// `Granted`.
    Grant { end: u64 },
    /// `Header`.
    Header,
    /// `Inode`. The next seven tables follow it directly.
    Inode(Ino),
    /// `Cold`.
    Cold { ino: Ino, end: u64 },
    /// `Span`.
    Extent { ino: Ino, end: u64 },
    /// The seconds of its last write or fetch.
    Region { ino: Ino, index: u64 },
    /// `Named`.
    Name { directory: Ino, name: &'a [u8] },
    /// `Listed`.
    Position { directory: Ino, position: u64 },
    /// The bytes of a symbolic link.
    Target(Ino),
    /// The bytes.
    Xattr { ino: Ino, name: &'a [u8] },
    /// The position behind which the names of a directory may lead to inodes of another quota.
    Uncounted { quota: Option<Ino>, directory: Ino },
    /// A list of `HeldLock`, never empty.
    Locks(Ino),
    /// `Mount`.
    Mount(MountId),
    /// `Counters`.
    Counters(MountId),
    /// `StoredAnswer`.
    Answer { mount: MountId, number: ChangeNumber },
    /// Empty.
    Orphan(Ino),
    /// `Quota`, by its directory. It outlasts that and its limits while inodes count in it.
    Quota(Ino),
    /// The length.
    Retired { end: u64 },
    /// `TierState`.
    Tier,
    /// The offset from which the file's extents are still to be retired.
    Trim(Ino),
    /// `Object`.
    Object(ObjectId),
    /// The `FilePosition` at the end of a cold extent, by its end in the object.
    ColdByObject { object: ObjectId, end: u64 },
    /// Empty. The index of `Region`.
    RegionByAge { seconds: u64, ino: Ino, index: u64 },
    /// Empty. The class is an `ObjectClass`.
    ObjectByClass { class: u64, id: ObjectId },
}

impl<'a> RowId<'a> {
    /// What all keys of its table begin with. Ends with a letter.
    fn prefix(self) -> Key {
        let table = |letter| Key::from(&[letter]);
        let nested = |outer, number, inner| {
            let mut key = table(outer);
            put_number(&mut key, number);
            key.push(inner);
            key
        };

        match self {
            Self::Area { .. } => table(b'A'),
            Self::FreeBySize { .. } => table(b'B'),
            Self::Free { .. } => table(b'F'),
            Self::Grant { .. } => table(b'G'),
            Self::Header => table(b'H'),
            Self::Inode(_) => table(b'I'),
            Self::Cold { ino, .. } => nested(b'I', ino.0, b'c'),
            Self::Extent { ino, .. } => nested(b'I', ino.0, b'e'),
            Self::Region { ino, .. } => nested(b'I', ino.0, b'h'),
            Self::Name { directory, .. } => nested(b'I', directory.0, b'n'),
            Self::Position { directory, .. } => nested(b'I', directory.0, b'p'),
            Self::Target(ino) => nested(b'I', ino.0, b't'),
            Self::Xattr { ino, .. } => nested(b'I', ino.0, b'x'),
            Self::Uncounted { quota, .. } => nested(b'K', quota.unwrap_or_default().0, b'd'),
            Self::Locks(_) => table(b'L'),
            Self::Mount(_) => table(b'M'),
            Self::Counters(_) => table(b'N'),
            Self::Answer { mount, .. } => nested(b'N', mount.0, b'a'),
            Self::Orphan(_) => table(b'O'),
            Self::Quota(_) => table(b'Q'),
            Self::Retired { .. } => table(b'R'),
            Self::Tier => table(b'S'),
            Self::Trim(_) => table(b'T'),
            Self::Object(_) => table(b'U'),
            Self::ColdByObject { object, .. } => nested(b'V', object.0, b'c'),
            Self::RegionByAge { .. } => table(b'W'),
            Self::ObjectByClass { class, .. } => nested(b'Y', class, b'o'),
        }
    }

    pub(crate) fn key(self) -> Key {
        let mut key = self.prefix();
        match self {
            Self::Header | Self::Tier | Self::Target(_) => {}
            Self::Name { name, .. } | Self::Xattr { name, .. } => key.extend(name),
            Self::FreeBySize { length, end } => {
                put_number(&mut key, length);
                put_number(&mut key, end);
            }
            Self::RegionByAge { seconds, ino, index } => {
                [seconds, ino.0, index].into_iter().for_each(|number| put_number(&mut key, number));
            }
            Self::Area { address: number }
            | Self::Cold { end: number, .. }
            | Self::Region { index: number, .. }
            | Self::Object(ObjectId(number))
            | Self::ColdByObject { end: number, .. }
            | Self::ObjectByClass { id: ObjectId(number), .. }
            | Self::Free { end: number }
            | Self::Grant { end: number }
            | Self::Inode(Ino(number))
            | Self::Extent { end: number, .. }
            | Self::Position { position: number, .. }
            | Self::Uncounted { directory: Ino(number), .. }
            | Self::Locks(Ino(number))
            | Self::Mount(MountId(number))
            | Self::Counters(MountId(number))
            | Self::Answer { number: ChangeNumber(number), .. }
            | Self::Orphan(Ino(number))
            | Self::Quota(Ino(number))
            | Self::Retired { end: number }
            | Self::Trim(Ino(number)) => put_number(&mut key, number),
        }
        key
    }

    pub(crate) fn parse(key: &'a [u8]) -> Decoded<Self> {
        match key {
            b"H" => return Ok(Self::Header),
            b"S" => return Ok(Self::Tier),
            _ => {}
        }
        let (table, rest) = key.split_first().ok_or(MALFORMED)?;
        let (first, rest) = split_number(rest)?;
        let (ino, mount) = (Ino(first), MountId(first));
        let object = ObjectId(first);

        Ok(match (table, rest) {
            (b'A', []) => Self::Area { address: first },
            (b'B', end) => Self::FreeBySize { length: first, end: number(end)? },
            (b'F', []) => Self::Free { end: first },
            (b'G', []) => Self::Grant { end: first },
            (b'I', []) => Self::Inode(ino),
            (b'I', [b'e', end @ ..]) => Self::Extent { ino, end: number(end)? },
            (b'I', [b'c', end @ ..]) => Self::Cold { ino, end: number(end)? },
            (b'I', [b'h', index @ ..]) => Self::Region { ino, index: number(index)? },
            (b'I', [b'n', name @ ..]) => Self::Name { directory: ino, name },
            (b'I', [b'p', at @ ..]) => Self::Position { directory: ino, position: number(at)? },
            (b'I', [b't']) => Self::Target(ino),
            (b'I', [b'x', name @ ..]) => Self::Xattr { ino, name },
            (b'K', [b'd', directory @ ..]) => {
                let quota = (first > 0).then_some(ino);
                Self::Uncounted { quota, directory: Ino(number(directory)?) }
            }
            (b'L', []) => Self::Locks(ino),
            (b'M', []) => Self::Mount(mount),
            (b'N', []) => Self::Counters(mount),
            (b'N', [b'a', at @ ..]) => Self::Answer { mount, number: ChangeNumber(number(at)?) },
            (b'O', []) => Self::Orphan(ino),
            (b'Q', []) => Self::Quota(ino),
            (b'R', []) => Self::Retired { end: first },
            (b'T', []) => Self::Trim(ino),
            (b'U', []) => Self::Object(object),
            (b'V', [b'c', end @ ..]) => Self::ColdByObject { object, end: number(end)? },
            (b'W', rest) => {
                let (ino, index) = split_number(rest)?;
                Self::RegionByAge { seconds: first, ino: Ino(ino), index: number(index)? }
            }
            (b'Y', [b'o', id @ ..]) => {
                Self::ObjectByClass { class: first, id: ObjectId(number(id)?) }
            }
            _ => return Err(MALFORMED),
        })
    }

    /// The rows from this one to the end of its table.
    pub(crate) fn scan(self, rows: &dyn Rows) -> Scan<'_> {
        let mut end = self.prefix();
        if let Some(letter) = end.last_mut() {
            *letter += 1;
        }
        rows.scan(&self.key(), &end)
    }

    /// The rows from this one on that begin with its letter.
    pub(crate) fn scan_outer(self, rows: &dyn Rows) -> Scan<'_> {
        let key = self.key();
        rows.scan(&key, &[key[0] + 1])
    }

    /// The number behind the letter of a key.
    pub(crate) fn first_number(key: &[u8]) -> Decoded<u64> {
        Ok(split_number(key.get(1..).ok_or(MALFORMED)?)?.0)
    }

    /// What tells `key` from the other keys of this row's table.
    pub(crate) fn suffix(self, key: &[u8]) -> Decoded<&[u8]> {
        key.strip_prefix(&self.prefix()[..]).ok_or(MALFORMED)
    }

    /// The suffix in a table that is keyed by one number.
    pub(crate) fn number(self, key: &[u8]) -> Decoded<u64> {
        number(self.suffix(key)?)
    }
}

fn put_number(key: &mut Key, number: u64) {
    let digits = &number.to_be_bytes()[(number.leading_zeros() / u8::BITS) as usize..];
    key.push(digits.len() as u8);
    key.extend(digits);
}

fn split_number(bytes: &[u8]) -> Decoded<(u64, &[u8])> {
    let (&count, rest) = bytes.split_first().ok_or(MALFORMED)?;
    let (digits, rest) = rest.split_at_checked(count.into()).ok_or(MALFORMED)?;
    if digits.len() > size_of::<u64>() || digits.first() == Some(&0) {
        return Err(MALFORMED);
    }
    Ok((digits.iter().fold(0, |number, &digit| number << u8::BITS | u64::from(digit)), rest))
}

fn number(bytes: &[u8]) -> Decoded<u64> {
    match split_number(bytes)? {
        (number, []) => Ok(number),
        _ => Err(MALFORMED),
    }
}
