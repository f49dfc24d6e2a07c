//! POSIX ACLs in the format of Linux's xattrs, and their relation to the bits of a mode.
//!
//! The format is version u32, then for each entry tag u16 | rights u16 | id u32, little-endian.

use bytes::Bytes;

/// The bits of a mode that an ACL decides.
pub(crate) const MODE_BITS: u32 = 0o777;
const HEADER: [u8; 4] = 2u32.to_le_bytes();
const ENTRY_BYTES: usize = 8;
const RIGHTS: u8 = 0o7;
const RIGHTS_BITS: u32 = RIGHTS.count_ones();
const NO_ID: [u8; 4] = [u8::MAX; 4];

// The tags, in the order that entries must have.
const OWNER: u8 = 0x01;
const NAMED_USER: u8 = 0x02;
const GROUP: u8 = 0x04;
const NAMED_GROUP: u8 = 0x08;
const MASK: u8 = 0x10;
const OTHER: u8 = 0x20;

struct Entry {
    tag: u8,
    rights: u8,
    id: [u8; 4],
}

impl Entry {
    fn parse(bytes: &[u8; ENTRY_BYTES]) -> Option<Self> {
        let [tag, 0, rights @ 0..=RIGHTS, 0, id @ ..] = *bytes else { return None };
        match tag {
            OWNER | GROUP | MASK | OTHER => Some(Self { tag, rights, id: NO_ID }),
            NAMED_USER | NAMED_GROUP if id != NO_ID => Some(Self { tag, rights, id }),
            _ => None,
        }
    }
}

/// A valid ACL.
pub(crate) struct Acl(Vec<Entry>);

impl Acl {
    /// Whether setting this value removes an ACL.
    pub(crate) fn is_absent(bytes: &[u8]) -> bool {
        bytes.is_empty() || bytes == HEADER
    }

    /// Accepts what Linux's `posix_acl_valid` does.
    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        let (entries, []) = bytes.strip_prefix(&HEADER)?.as_chunks() else { return None };
        let acl = Self(entries.iter().map(Entry::parse).collect::<Option<_>>()?);

        let masks_min = usize::from(acl.count(NAMED_USER) + acl.count(NAMED_GROUP) > 0);
        let is_valid = acl.0.is_sorted_by_key(|entry| entry.tag)
            && [OWNER, GROUP, OTHER].into_iter().all(|tag| acl.count(tag) == 1)
            && (masks_min..=1).contains(&acl.count(MASK));
        is_valid.then_some(acl)
    }

    pub(crate) fn to_bytes(&self) -> Bytes {
        let entries = self.0.iter().flat_map(|entry| [[entry.tag, 0, entry.rights, 0], entry.id]);
        HEADER.into_iter().chain(entries.flatten()).collect()
    }

    /// Whether it says more than a mode can.
    pub(crate) fn is_extended(&self) -> bool {
        self.count(MASK) > 0
    }

    pub(crate) fn mode_bits(&self) -> u32 {
        let tags = self.mode_tags();
        let entries = self.0.iter().filter(|entry| tags.contains(&entry.tag));
        entries.fold(0, |bits, entry| bits << RIGHTS_BITS | u32::from(entry.rights))
    }

    pub(crate) fn set_mode_bits(&mut self, mut bits: u32) {
        let tags = self.mode_tags();
        for entry in self.0.iter_mut().rev().filter(|entry| tags.contains(&entry.tag)) {
            entry.rights = bits as u8 & RIGHTS;
            bits >>= RIGHTS_BITS;
        }
    }

    fn mode_tags(&self) -> [u8; 3] {
        [OWNER, if self.is_extended() { MASK } else { GROUP }, OTHER]
    }

    fn count(&self, tag: u8) -> usize {
        self.0.iter().filter(|entry| entry.tag == tag).count()
    }
}
