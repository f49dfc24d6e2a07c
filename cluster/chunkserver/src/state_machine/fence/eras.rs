//! What a copyset knows of a volume's eras: the highest one seen, and which snapshots live. Pure;
//! part of the replicated state.
//!
//! Called by the fence. Must not know chunks. What one list calls dead stays dead, so lists may
//! come twice, late, or in any order.

use crate::store::map_history::Moment;
use spline_types::{Epoch, Era};

/// Which snapshots of a volume live.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LivingSnapshots {
    /// Snapshots from this era on are too new for the list, and count as living.
    pub before: Era,
    /// The older ones that live, in order.
    pub eras: Vec<Era>,
}

impl LivingSnapshots {
    /// Whether a snapshot lives.
    pub fn has(&self, snapshot: Era) -> bool {
        snapshot >= self.before || self.eras.binary_search(&snapshot).is_ok()
    }

    /// The newest living snapshot before an era; 0 if there is none.
    pub fn newest_before(&self, era: Era) -> Era {
        if era > self.before {
            return Era::new(era.get() - 1);
        }
        self.eras[..self.eras.partition_point(|living| *living < era)]
            .last()
            .copied()
            .unwrap_or_default()
    }

    /// Ends the snapshots before `before` that are not among `eras`.
    pub fn narrow(&mut self, before: Era, eras: &[Era]) {
        let named = eras.iter().filter(|era| **era < before && self.has(**era));
        let mut left: Vec<_> =
            named.chain(self.eras.iter().filter(|era| **era >= before)).copied().collect();
        left.sort_unstable();
        left.dedup();
        *self = Self { before: before.max(self.before), eras: left };
    }
}

/// The eras of one volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Eras {
    /// The highest era seen. Every change counts as one of this era, so older snapshots are sealed.
    pub era: Era,
    /// Its snapshots.
    pub living: LivingSnapshots,
    /// Snapshot, epoch and era of the last rollback, for metadata that was restored.
    pub rolled_back: Option<(Era, Epoch, Era)>,
}

impl Eras {
    /// Those of a volume that was never cut.
    pub const UNCUT: Self = Self {
        era: Era::FIRST,
        living: LivingSnapshots { before: Era::FIRST, eras: Vec::new() },
        rolled_back: None,
    };

    /// When a change happens that began in `era`.
    pub fn moment(&self, era: Era) -> Moment {
        let era = era.max(self.era);
        let rollback = self.rolled_back.map(|(_, _, began)| began).unwrap_or_default();
        Moment { era, snapshot: self.living.newest_before(era), rollback }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_snapshot_lives_unless_any_list_calls_it_dead(
            lists in vec((0u64..9, vec(0u64..9, 0..12)), 0..4),
        ) {
            let mut living = Eras::UNCUT.living;
            for (before, eras) in &lists {
                living.narrow(
                    Era::new(*before),
                    &eras.iter().copied().map(Era::new).collect::<Vec<_>>(),
                );
            }
            let lives =
                |era: &u64| lists.iter().all(|(before, eras)| era >= before || eras.contains(era));
            for era in 1..11 {
                prop_assert_eq!(living.has(Era::new(era)), lives(&era));
                prop_assert_eq!(
                    living.newest_before(Era::new(era)).get(),
                    (1..era).rfind(lives).unwrap_or(0)
                );
            }
        }
    }
}
