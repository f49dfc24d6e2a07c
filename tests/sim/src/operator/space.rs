//! What all scenarios with small disks share: the account that fills, waits that fail under the
//! name of an invariant, and the check that deleted space comes back.

mod coded_pool;
mod copies;
mod disks;
mod files;
mod filler;
mod moves;
mod neighbours;
mod restored_metadata;
mod spare_disks;
mod trash;

pub(super) use filler::Filler;

use super::calls::Calls;
use super::pools;
use super::servers::Servers;
use crate::cluster::Node;
use crate::ownership::{Account, LIMIT_SLOTS, Ownership, PASSING_SLOTS, share};
use crate::plan::{Scenario, SmallDisks};
use crate::{coverage, kernel};
use anyhow::ensure;
use spline_admin::disks::DiskAction;
use spline_admin::states::ServerState;
use spline_admin::tenants::TenantChanges;
use spline_admin::volumes::Filter;
use spline_chunkserver::store::slab::SLOT_BYTES;
use spline_types::{ByteSize, TenantName, VolumeName};
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

/// The tenant that has a limit.
pub(super) const TENANT: &str = "limited";
/// No tenant's volumes come near this size.
const TENANT_SIZE: ByteSize = ByteSize(1 << 40);
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The slots of garbage that one step of [`Space::make_garbage`] makes.
pub(super) const GARBAGE_STEP_SLOTS: u64 = 4;
/// Garbage is made slowly from the first of these percentages of the limit, and up to the second.
const GARBAGE_PERCENTS: [u64; 2] = [85, 115];
/// At this pace the last tenth lasts 7 s, which is enough for reports and orders.
const GARBAGE_PAUSE: Duration = Duration::from_millis(600);

pub(super) struct Space {
    pub(super) calls: Rc<Calls>,
    pub(super) plan: SmallDisks,
    /// The one that the scenario fills.
    pub(super) account: Account,
}

/// Runs the scenario of a cluster with guests or a file system. That calls `begin_faults`.
pub(super) async fn run(calls: &Rc<Calls>, servers: &Servers, begin_faults: impl FnOnce()) {
    let space = &Space::set_up(calls).await;
    let scenario = async {
        match space.plan.scenario {
            Scenario::ReturningDisk => disks::let_return(space, servers, begin_faults).await,
            Scenario::DeadDisk => disks::let_die(space, servers, begin_faults).await,
            Scenario::ReplacedDisk => disks::replace(space, servers, begin_faults).await,
            Scenario::Flatten | Scenario::Restore => copies::run(space, begin_faults).await,
            Scenario::FullNeighbour => neighbours::run(space, begin_faults).await,
            Scenario::FileGarbage => files::make_garbage(space, begin_faults).await,
            Scenario::FullFileSystem => files::run_out_of_space(space, begin_faults).await,
            Scenario::Move => moves::run(space, begin_faults).await,
            Scenario::SmallFollower => disks::fill_follower(space, servers, begin_faults).await,
            Scenario::SpareDisks => spare_disks::run(space, servers, begin_faults).await,
            Scenario::FullCodedPool => coded_pool::fill(space, servers, begin_faults).await,
            Scenario::CodedVolume => coded_pool::use_volume(space, servers, begin_faults).await,
            Scenario::Trash => trash::run(space, begin_faults).await,
            Scenario::RestoredMetadata => {
                restored_metadata::run(space, servers, begin_faults).await;
            }
            Scenario::MirrorOutage | Scenario::NearlyFullPrimary | Scenario::FullStandby => {
                unreachable!("needs two sites")
            }
        }
    };
    space.observe(Box::pin(scenario)).await;
}

pub(super) async fn add_tenant(calls: &Calls, name: &str, slots: Option<u64>) {
    let name: TenantName = name.parse().expect("a valid name");
    let stored = slots.map(|slots| Some(ByteSize(slots * SLOT_BYTES)));
    let changes = TenantChanges { size: Some(TENANT_SIZE), stored, ..Default::default() };
    let add = async || calls.mds.add_tenant(name, &changes).await;
    calls.persist(&format!("add the tenant {name}"), add).await;
}

impl Space {
    pub(super) async fn set_up(calls: &Rc<Calls>) -> Self {
        let plan = calls.cluster.plan.small_disks.expect("a plan with small disks");
        let account = if plan.limits_tenant {
            add_tenant(calls, TENANT, Some(LIMIT_SLOTS)).await;
            Account::Tenant
        } else if calls.cluster.plan.has_two_classes {
            pools::create_second(calls).await;
            pools::wait_until_placed(calls).await;
            Account::SecondPool
        } else {
            Account::DefaultPool
        };
        Self { calls: Rc::clone(calls), plan, account }
    }

    pub(super) fn ownership(&self) -> &Ownership {
        &self.calls.cluster.ownership
    }

    /// The beginning of the name of a volume of the account.
    fn prefix(&self, kind: &str) -> String {
        if self.plan.limits_tenant { format!("{TENANT}/{kind}") } else { kind.to_owned() }
    }

    /// A new volume of the account, with so much data that this is so full.
    pub(super) async fn fill_to(&self, percent: u64) -> Filler {
        let filler = Filler::create(&self.calls, self.account, &self.prefix("filler")).await;
        filler.grow(share(percent).saturating_sub(self.ownership().owned(self.account))).await;
        filler
    }

    /// Runs the scenario, and meanwhile notes what the cluster says about its space.
    pub(super) async fn observe(&self, scenario: impl Future<Output = ()>) {
        tokio::select! {
            biased;
            () = scenario => coverage::add(&self.plan.scenario.counter(), 1),
            never = self.keep_looking() => match never {},
        }
    }

    async fn keep_looking(&self) -> Infallible {
        loop {
            if let Ok(report) = self.look().await {
                self.ownership().reported.replace(report);
            }
            sleep(LOOK_EVERY).await;
        }
    }

    async fn look(&self) -> anyhow::Result<String> {
        let mds = &self.calls.mds;
        let (status, volumes) = (mds.status().await?, mds.list(&Filter::default()).await?);

        let mut lines = vec![format!("the cluster has reported at {:.1?}:", kernel::now())];
        lines.extend(status.chunkservers.iter().map(|disk| {
            let (id, used) = (disk.id, disk.used_bytes / SLOT_BYTES);
            format!("disk {id} {} pool={} used={used} full={}", disk.state, disk.pool, disk.full)
        }));
        lines.extend(volumes.iter().map(|volume| {
            let (name, stored) = (&volume.name, volume.bytes_stored / SLOT_BYTES);
            format!(
                "{name} stored={stored} snapshots={} layers={}",
                volume.snapshots, volume.layers
            )
        }));
        lines.extend(status.warnings.iter().map(|warning| warning.text.clone()));
        Ok(lines.join("\n      "))
    }

    /// Calls `step` with 0, 1 and so on, until the garbage of those calls would not fit.
    pub(super) async fn make_garbage(&self, step: impl AsyncFnMut(u64)) {
        self.overfill(self.ownership().owned(self.account), step).await;
    }

    /// Likewise, for an account that has `used` slots with its garbage.
    async fn overfill(&self, used: u64, mut step: impl AsyncFnMut(u64)) {
        let [slow_from, end] = GARBAGE_PERCENTS.map(share);
        let fills = (used..end).step_by(GARBAGE_STEP_SLOTS as usize);
        for (number, fill) in (0..).zip(fills) {
            if fill >= slow_from {
                self.calls.until_calm().await;
                sleep(GARBAGE_PAUSE).await;
            }
            step(number).await;
        }
    }

    /// Repeats an action on a disk until it is accepted.
    async fn mark(&self, node: &Node, action: DiskAction) {
        let address = node.address().to_string();
        let mark = async || self.calls.mds.mark_disks(action, &address).await;
        self.calls.persist(&format!("mark the disk of {}", node.name), mark).await;
    }

    /// Waits until a volume with its snapshots stores at most so many slots.
    async fn see_shrink(&self, name: &VolumeName, most: u64) {
        let has_shrunk = async || {
            let stored = self.calls.mds.get(name).await?.bytes_stored / SLOT_BYTES;
            ensure!(stored <= most, "stored={stored} most={most}");
            Ok(())
        };
        let shrunk = self.calls.persist("see it shrink", has_shrunk);
        self.calls
            .within_limit("deleting_works", &format!("get space back from {name}"), shrunk)
            .await;
    }

    /// Deletes a volume, and waits until its disks have only what users still own.
    pub(super) async fn delete(&self, filler: Filler) {
        let name = filler.name.clone();
        self.get_space_back(&name, filler.delete()).await;
    }

    /// Likewise, with another way to delete it.
    async fn get_space_back(&self, name: &VolumeName, deletion: impl Future<Output = ()>) {
        let is_second = self.account == Account::SecondPool;
        let owned = |account: Account| self.ownership().owned(account);
        let has_come_back = async || {
            let most = PASSING_SLOTS
                + match is_second {
                    true => owned(Account::SecondPool),
                    false => owned(Account::DefaultPool) + owned(Account::Tenant),
                };
            for disk in self.calls.mds.status().await?.chunkservers {
                let is_own = (disk.pool == pools::SECOND_POOL) == is_second;
                let (id, used) = (disk.id, disk.used_bytes / SLOT_BYTES);
                let is_right = !is_own || disk.state != ServerState::Up || used <= most;
                ensure!(is_right, "disk={id} used={used} most={most}");
            }
            Ok(())
        };

        let what = format!("delete {name} and get its space back");
        let deleted = async {
            deletion.await;
            self.calls.persist("see the disks get emptier", has_come_back).await;
        };
        self.calls.within_limit("deleting_works", &what, deleted).await;
        coverage::add("check.deleted_volume", 1);
    }
}
