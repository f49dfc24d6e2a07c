//! Limits the calls that a confined host, or the tokens of a tenant, have under way (`bounded`).

use spline_trust::{HostName, VolumePrefix};
use spline_types::TenantId;
use spline_types::lock::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

/// Longest usual request, bytes. It has room for all sessions of a gateway.
pub(super) const CALL_BYTES_MAX: usize = 512 << 10;
/// Longest request that lists the segments of a volume, bytes.
pub(super) const LARGE_CALL_BYTES_MAX: usize = 16 << 20;
/// Each call counts with its longest request.
const BUDGET_BYTES: usize = 256 * CALL_BYTES_MAX;

/// All hosts of a tenant together have so many budgets. Their calls count with their real length,
/// because most of them are short, and wait for news.
const HOSTS_BUDGETS: usize = 4;
/// What the shortest of those calls counts.
pub(super) const CALL_BYTES_MIN: usize = 64 << 10;

/// Whose budget a call takes.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) enum Payer {
    Host(HostName),
    HostsOf(VolumePrefix),
    TokensOf(TenantId),
}

/// The budgets that are in use.
#[derive(Default)]
pub(super) struct CallBudgets(Mutex<HashMap<Payer, Arc<Semaphore>>>);

impl CallBudgets {
    /// A call that waited here would hold memory too, so it is refused. Its caller tries again.
    pub(super) fn take(&self, payer: Payer, bytes: usize) -> Result<OwnedSemaphorePermit, Status> {
        let mut all = self.0.lock();
        if all.len() == all.capacity() {
            all.retain(|_, budget| Arc::strong_count(budget) > 1);
        }

        let size =
            BUDGET_BYTES * if matches!(payer, Payer::HostsOf(_)) { HOSTS_BUDGETS } else { 1 };
        let budget = all.entry(payer).or_insert_with(|| Arc::new(Semaphore::new(size)));
        Arc::clone(budget).try_acquire_many_owned(bytes as u32).map_err(|_| {
            Status::unavailable("this host or tenant has too many calls under way, try again")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_payer_uses_only_its_own_budget_up() {
        let budgets = CallBudgets::default();
        let take = |number| budgets.take(Payer::TokensOf(TenantId::new(number)), CALL_BYTES_MAX);
        let running = Vec::from_iter(std::iter::from_fn(|| take(2).ok()));
        assert_eq!(running.len(), 256);
        assert!((3..100).all(|other| take(other).is_ok()) && take(2).is_err());

        drop(running);
        assert!(take(2).is_ok());
    }

    #[test]
    fn the_hosts_of_a_tenant_share_a_larger_budget() {
        let budgets = CallBudgets::default();
        let hosts = Payer::HostsOf("acme/".parse().expect("a prefix"));
        let take = || budgets.take(hosts.clone(), CALL_BYTES_MAX).ok();
        assert_eq!(Vec::from_iter(std::iter::from_fn(take)).len(), 256 * HOSTS_BUDGETS);
    }
}
