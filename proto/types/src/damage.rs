//! Where the blocks of a copyset lie that cannot be read. Chunkservers report this, and the
//! metadata server judges the health of volumes by it.
//!
//! Must never know: why a block cannot be read.

use crate::VolumeId;

/// Most volumes that one report names. It is sent with every heartbeat.
pub const DAMAGED_VOLUMES_MAX: usize = 32;

/// The unreadable blocks of one volume and of its snapshots.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Unreadable {
    /// The volume.
    pub volume: VolumeId,
    /// The offset of the first such block in the volume.
    pub offset: u64,
    /// The bytes of all such blocks.
    pub bytes: u64,
    /// Only snapshots have these blocks, so overwriting the volume does not end the damage.
    pub only_in_snapshots: bool,
}

/// The unreadable blocks of some volumes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Damage {
    /// One entry for each volume, sorted.
    volumes: Vec<Unreadable>,
    /// Further volumes have unreadable blocks.
    pub has_more: bool,
}

impl Damage {
    /// Adds blocks that are not counted yet.
    pub fn add(&mut self, found: Unreadable) {
        self.join(found, u64::saturating_add);
    }

    /// Adds another report, which may be about the same blocks.
    pub fn merge(&mut self, other: &Self) {
        other.volumes.iter().for_each(|found| self.join(*found, u64::max));
        self.has_more |= other.has_more;
    }

    fn join(&mut self, found: Unreadable, bytes: fn(u64, u64) -> u64) {
        match self.volumes.binary_search_by_key(&found.volume, |known| known.volume) {
            Ok(at) => {
                let known = &mut self.volumes[at];
                known.offset = known.offset.min(found.offset);
                known.bytes = bytes(known.bytes, found.bytes);
                known.only_in_snapshots &= found.only_in_snapshots;
            }
            Err(_) if self.volumes.len() >= DAMAGED_VOLUMES_MAX => self.has_more = true,
            Err(at) => self.volumes.insert(at, found),
        }
    }

    /// The volumes that it names, sorted.
    pub fn volumes(&self) -> &[Unreadable] {
        &self.volumes
    }

    /// Whether every block can be read.
    pub fn is_empty(&self) -> bool {
        self.volumes.is_empty() && !self.has_more
    }
}

impl FromIterator<Unreadable> for Damage {
    fn from_iter<I: IntoIterator<Item = Unreadable>>(all: I) -> Self {
        let mut damage = Self::default();
        all.into_iter().for_each(|found| damage.add(found));
        damage
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(volume: u64, offset: u64, only_in_snapshots: bool) -> Unreadable {
        Unreadable { volume: VolumeId::new(volume), offset, bytes: 4096, only_in_snapshots }
    }

    #[test]
    fn blocks_are_summed_by_volume_and_a_second_report_counts_them_once() {
        let mut damage =
            Damage::from_iter([block(2, 8192, true), block(1, 0, true), block(2, 4096, false)]);
        let expected = [block(1, 0, true), Unreadable { bytes: 8192, ..block(2, 4096, false) }];
        assert_eq!(damage.volumes(), expected);

        damage.merge(&damage.clone());
        assert_eq!(damage.volumes(), expected);
        assert!(!damage.has_more);
    }

    #[test]
    fn a_report_says_that_it_leaves_volumes_out() {
        let damage = Damage::from_iter((0..100).map(|volume| block(volume, 0, false)));
        assert_eq!(damage.volumes().len(), DAMAGED_VOLUMES_MAX);
        assert!(damage.has_more);
    }
}
