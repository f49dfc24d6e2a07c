//! Executes orders about snapshots: lists of the living ones, and rollbacks.
//!
//! Called by [`super::OrderExecutor`]. The metadata server repeats an order until a leader reports
//! it as done, and an order that is logged twice does no harm. `bounded`: only orders of the last
//! answer are remembered. Must not know: what an order does to chunks.

use crate::control::heartbeat_messages::{EraChange, EraOrder};
use crate::replica::copyset::Copyset;
use futures_util::{StreamExt, stream};
use spline_types::{CopysetId, Fault};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Mutex, MutexGuard};

/// Volumes of a copyset whose orders are proposed at once. They share rounds of the log, and leave
/// room for guests.
const VOLUMES_AT_ONCE: usize = 16;

/// The orders that copysets have applied.
#[derive(Default)]
pub(super) struct AppliedOrders(Mutex<HashMap<CopysetId, HashSet<EraOrder>>>);

impl AppliedOrders {
    /// What a copyset has to report.
    pub(super) fn of(&self, copyset: CopysetId) -> Vec<EraOrder> {
        self.lock().get(&copyset).into_iter().flatten().cloned().collect()
    }

    /// Forgets what is not ordered any more, and returns what is left to do.
    pub(super) fn pending(
        &self,
        orders: Vec<(CopysetId, EraOrder)>,
    ) -> BTreeMap<CopysetId, Vec<EraOrder>> {
        let mut done = self.lock();
        let (before, mut pending) = (std::mem::take(&mut *done), BTreeMap::<_, Vec<_>>::new());
        for (copyset, order) in orders {
            if before.get(&copyset).is_some_and(|done| done.contains(&order)) {
                done.entry(copyset).or_default().insert(order);
            } else {
                pending.entry(copyset).or_default().push(order);
            }
        }
        pending
    }

    /// Logs orders, those of one volume one after the other. Returns whether all are done.
    pub(super) async fn execute(&self, copyset: &Copyset, mut orders: Vec<EraOrder>) -> bool {
        orders.sort_by_key(|order| order.volume);
        let volumes = orders.chunk_by(|one, next| one.volume == next.volume);
        let work: Vec<_> = volumes.map(|orders| self.execute_in_order(copyset, orders)).collect();
        let outcomes: Vec<_> = stream::iter(work).buffer_unordered(VOLUMES_AT_ONCE).collect().await;
        let Some(fault) = outcomes.into_iter().find_map(Result::err) else { return true };
        tracing::info!(
            copyset = %copyset.shared().copyset,
            %fault,
            "could not delete or roll back to a snapshot yet"
        );
        false
    }

    async fn execute_in_order(&self, copyset: &Copyset, orders: &[EraOrder]) -> Result<(), Fault> {
        for order in orders {
            match &order.change {
                EraChange::Living { before, eras } => {
                    copyset.log_living(order.volume, *before, eras).await?
                }
                EraChange::RollBack { snapshot, epoch, era } => {
                    copyset.roll_back(order.volume, *snapshot, *epoch, *era).await?
                }
            }
            self.note(copyset.shared().copyset, order.clone());
        }
        Ok(())
    }

    fn note(&self, copyset: CopysetId, order: EraOrder) {
        self.lock().entry(copyset).or_default().insert(order);
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<CopysetId, HashSet<EraOrder>>> {
        self.0.lock().expect("no panic under the lock")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use spline_types::{Era, VolumeId};

    #[test]
    fn an_order_is_reported_and_not_repeated_for_as_long_as_it_comes() {
        let (done, [here, other]) = (AppliedOrders::default(), [1, 2].map(CopysetId::new));
        let list = |before| EraOrder {
            volume: VolumeId::new(1),
            change: EraChange::Living { before: Era::new(before), eras: Vec::new() },
        };
        done.note(here, list(2));
        assert_eq!(
            done.pending(vec![(here, list(2)), (other, list(2))]),
            [(other, vec![list(2)])].into()
        );
        assert_eq!(done.of(here), [list(2)]);
        assert_eq!(done.pending(vec![(here, list(3))]), [(here, vec![list(3)])].into());
        assert_eq!(done.of(here), []);
    }
}
