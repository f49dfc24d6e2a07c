//! The volume and the size of each stripe that this replica has had, also after its maps are gone.
//! A shard knows only ids, so only this tells the leader which garbage was a deleted volume's.
//! Pure.
//!
//! Followers keep it too, because one of them may lead when a deletion has just been applied.

use crate::store::stripe::{ROWS, Stripe, StripeId};
use spline_types::VolumeId;
use std::collections::{BTreeMap, BTreeSet};

/// The table is made anew when it has so many entries more than twice what it began with.
const GROWTH_MAX: usize = 4096;

#[derive(Clone, Copy)]
struct Owner {
    volume: VolumeId,
    rows: u32,
}

#[derive(Default)]
pub(super) struct Owners {
    stripes: BTreeMap<StripeId, Owner>,
    /// Their volumes that are not known to be deleted.
    living: BTreeSet<VolumeId>,
    /// The number of stripes at the last renewal.
    began_with: usize,
}

impl Owners {
    pub(super) fn add(&mut self, volume: VolumeId, stripe: &Stripe) {
        self.stripes.insert(stripe.id, Owner { volume, rows: stripe.rows.count() });
        self.living.insert(volume);
    }

    /// Whether many of its stripes must be gone.
    pub(super) fn is_overgrown(&self) -> bool {
        self.stripes.len() > 2 * self.began_with + GROWTH_MAX
    }

    /// Takes the table of all stripes that maps name, and forgets the others if it is overgrown.
    pub(super) fn renew(&mut self, mut named: Self) {
        let began_with = named.stripes.len();
        if !self.is_overgrown() {
            named.stripes.append(&mut self.stripes);
            named.living.append(&mut self.living);
        }
        *self = Self { began_with, ..named };
    }

    /// Notes the volumes that are deleted. Returns whether any of them had stripes, and is new.
    pub(super) fn take_deletions(&mut self, is_deleted: impl Fn(VolumeId) -> bool) -> bool {
        self.living.extract_if(.., |volume| is_deleted(*volume)).count() > 0
    }

    /// Whether a stripe is known to have been that of a deleted volume.
    pub(super) fn is_deleted(&self, stripe: StripeId) -> bool {
        self.stripes.get(&stripe).is_some_and(|owner| !self.living.contains(&owner.volume))
    }

    /// The rows of a stripe. One that is not known counts as whole.
    pub(super) fn rows_of(&self, stripe: StripeId) -> u32 {
        self.stripes.get(&stripe).map_or(ROWS as u32, |owner| owner.rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stripe(id: u64) -> Stripe {
        Stripe { id: StripeId(id), ..Stripe::default() }
    }

    #[test]
    fn only_the_known_stripes_of_a_deleted_volume_count_as_deleted() {
        let mut owners = Owners::default();
        owners.add(VolumeId::new(1), &stripe(10));
        owners.add(VolumeId::new(2), &stripe(20));
        owners.renew(Owners::default());

        let is_deleted = |volume: VolumeId| volume.get() != 2;
        assert!(owners.take_deletions(is_deleted));
        assert!(!owners.take_deletions(is_deleted));
        assert_eq!([10, 20, 30].map(|id| owners.is_deleted(StripeId(id))), [true, false, false]);

        (0..=GROWTH_MAX as u64).for_each(|id| owners.add(VolumeId::new(2), &stripe(100 + id)));
        owners.renew(Owners::default());
        assert!(owners.stripes.is_empty());
    }
}
