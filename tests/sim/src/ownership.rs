//! What users own in a run with small disks, as the simulation counts it, and the check of
//! `background_never_fills` and `full_is_local` for each refused write.
//!
//! Whoever writes notes beforehand the most that this can take. So the count is never too low, and
//! it knows nothing of transfers, hidden snapshots or other garbage. The limit is that of the
//! smallest disk, which has at most one replica of all data.

use crate::cluster::{Cluster, Node, Role};
use crate::plan::Scenario;
use crate::{coverage, kernel, trace};
use spline_types::coding::DATA_FRAGMENTS;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

/// The capacity of a small disk. A third of it is its spare.
pub(crate) const SMALL_CAPACITY: &str = "48M";
/// That of the larger disks, where they are unequal.
const LARGE_CAPACITY: &str = "96M";
/// What guests may take of a small disk, or of a tenant's limit.
pub(crate) const LIMIT_SLOTS: u64 = 512;
/// So many slots may wait for a checkpoint or a merge that frees them.
pub(crate) const PASSING_SLOTS: u64 = 32;
/// Deleted data counts for so long after its deletion and after the last fault. Orders and reports
/// take some heartbeats, and a dead disk counts as up for 5 s.
const REPORT_LAG: Duration = Duration::from_secs(15);

/// What has a limit of its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Account {
    DefaultPool,
    SecondPool,
    /// It has a limit only in runs whose disks are large.
    Tenant,
}

impl Account {
    const ALL: [Self; 3] = [Self::DefaultPool, Self::SecondPool, Self::Tenant];
}

struct Claim {
    account: Account,
    slots: u64,
    deleted_at: Option<Duration>,
}

#[derive(Default)]
pub(crate) struct Ownership {
    /// By the name of a volume or a snapshot.
    claims: RefCell<BTreeMap<String, Claim>>,
    /// What the cluster has last said about its space. Only messages use it.
    pub(crate) reported: RefCell<String>,
}

/// So many percent of the limit, in slots.
pub(crate) fn share(percent: u64) -> u64 {
    LIMIT_SLOTS * percent / 100
}

impl Cluster {
    /// The capacity of a chunkserver's disk.
    pub(crate) fn capacity_of(&self, node: &Node) -> &'static str {
        let others = self.with_role(Role::Chunkserver).filter(|it| !self.is_victim(it));
        let is_peer = others.take(self.plan.replicas as usize - 1).any(|it| it.host == node.host);
        match self.plan.small_disks.map(|small| small.scenario) {
            Some(Scenario::SmallFollower) if is_peer => LARGE_CAPACITY,
            Some(Scenario::SpareDisks) if is_peer || self.is_victim(node) => LARGE_CAPACITY,
            _ => self.plan.capacity,
        }
    }
}

impl Ownership {
    /// Notes that `holder` may take so many more slots.
    pub(crate) fn add(&self, account: Account, holder: impl Display, slots: u64) {
        let new = Claim { account, slots: 0, deleted_at: None };
        self.claims.borrow_mut().entry(holder.to_string()).or_insert(new).slots += slots;
    }

    pub(crate) fn note_deleted(&self, holder: impl Display) {
        if let Some(claim) = self.claims.borrow_mut().get_mut(&holder.to_string()) {
            claim.deleted_at = Some(kernel::now());
        }
    }

    /// Notes that what `holder` has is garbage, and so explains no refusal from now on.
    pub(crate) fn note_garbage(&self, holder: impl Display) {
        self.claims.borrow_mut().remove(&holder.to_string());
    }

    /// The slots of what is not deleted.
    pub(crate) fn owned(&self, account: Account) -> u64 {
        self.sum(account, |_| false)
    }

    /// Likewise, with what was deleted at a time for which `counts` holds.
    fn sum(&self, account: Account, counts: impl Fn(Duration) -> bool) -> u64 {
        let claims = self.claims.borrow();
        let own = claims.values().filter(|claim| claim.account == account);
        own.filter(|claim| claim.deleted_at.is_none_or(&counts)).map(|claim| claim.slots).sum()
    }

    fn may_be_full(&self, account: Account, cluster: &Cluster) -> bool {
        let (now, calm_since) = (kernel::now(), cluster.calm_since.get());
        let counts = |at: Duration| calm_since.is_none_or(|calm| now < at.max(calm) + REPORT_LAG);
        let owned = self.sum(account, counts);
        // A disk may also have a shard, with the old stripe of a chunk beside the new one.
        let fragments = if cluster.plan.codes { 2 * owned / DATA_FRAGMENTS as u64 } else { 0 };
        owned + fragments + PASSING_SLOTS >= LIMIT_SLOTS
    }

    /// Fills, limits and holders, for the message of a violation.
    pub(crate) fn describe(&self) -> String {
        let mut lines =
            vec![format!("in slots of 64 KiB: limit={LIMIT_SLOTS} tolerance={PASSING_SLOTS}")];
        for account in Account::ALL {
            let claims = self.claims.borrow();
            let own = claims.iter().filter(|(_, claim)| claim.account == account);
            let holders = Vec::from_iter(own.map(|(name, claim)| match claim.deleted_at {
                Some(at) => format!("{name}={} (deleted at {at:.1?})", claim.slots),
                None => format!("{name}={}", claim.slots),
            }));
            let (owned, holders) = (self.owned(account), holders.join(" "));
            lines.push(format!("users own at most {owned} of {account:?}: {holders}"));
        }
        lines.push(self.reported.borrow().clone());
        format!("\n    {}\n   ", lines.join("\n    "))
    }
}

/// Ends the run unless data that users own explains why `what` has got no space.
pub(crate) fn judge_refusal(cluster: &Cluster, account: Account, what: impl Display) {
    let may_be_full = |it: Account| cluster.ownership.may_be_full(it, cluster);
    if may_be_full(account) {
        return coverage::add(&format!("refusal.{account:?}"), 1);
    }

    let is_another_full = Account::ALL.into_iter().any(may_be_full);
    trace::violation(
        if is_another_full { "full_is_local" } else { "background_never_fills" },
        format!("no space in {account:?} for {what}{}", cluster.ownership.describe()),
    )
}
