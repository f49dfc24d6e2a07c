//! Sets the wall clocks of hosts forward and back while the faults last.
//!
//! It has random numbers of its own, and only some seeds have it, so the others keep their course.

use crate::cluster::{Cluster, Node, Role, direct};
use crate::operator::Step;
use crate::plan::Plan;
use crate::{coverage, kernel, trace};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::rc::Rc;
use std::time::Duration;

pub(crate) const FORWARD: &str = "fault.clock_forward";
pub(crate) const BACK: &str = "fault.clock_back";
/// By so many seconds a clock is wrong. A metadata server takes a step of under a minute for none.
pub(crate) const ERRORS: [i64; 7] = [-36_000, -3600, -45, 0, 45, 3600, 36_000];
/// The seeds with one of these remainders have steps. Those with the first have a trash.
const REMAINDERS: [u64; 3] = [5, 6, 16];
const SEED_PERIOD: u64 = 20;
/// A run has at least about so many steps.
const STEPS_MIN: u32 = 4;

/// Begins the steps of one cluster, if its seed has any. They end with its faults.
pub(crate) fn start(seed: u64, cluster: &Rc<Cluster>) {
    let plan = &cluster.plan;
    // A date in the future keeps data in a tier, or out of it. Scenarios of small disks wait for
    // maintenances and tiers.
    let waits_for_dates = plan.has_tier() || plan.small_disks.is_some();
    if waits_for_dates || !(plan.has_sites || REMAINDERS.contains(&(seed % SEED_PERIOD))) {
        return;
    }

    let cluster = Rc::clone(cluster);
    let mut random = SmallRng::seed_from_u64(!seed ^ cluster.nodes()[0].host.0 as u64);
    let spares_metadata = needs_right_clock(plan);
    direct(move || {
        loop {
            kernel::sleep(random.random_range(Duration::ZERO..=cluster.plan.duration / STEPS_MIN));
            if cluster.calm_since.get().is_some() {
                return;
            }

            // Most of what goes by the wall clock is in the metadata servers.
            let hits_metadata = !spares_metadata && random.random_bool(0.5);
            let nodes = cluster.nodes().iter().filter(|it| (it.role == Role::Mds) == hits_metadata);
            let nodes = Vec::from_iter(nodes);
            let node = nodes[random.random_range(0..nodes.len())];
            set(node, ERRORS[random.random_range(0..ERRORS.len())]);
        }
    });
}

/// A restore of the metadata tells older snapshots by their dates, and a new leader ends a
/// maintenance by its own clock. The restores of a site lose no clone.
fn needs_right_clock(plan: &Plan) -> bool {
    let steps = [Step::RestoreMetadata, Step::TransferLeadership, Step::TransferAndMigrate];
    let mut planned = plan.volume_steps.iter().chain(&plan.server_steps);
    !plan.has_sites && planned.any(|step| steps.contains(step))
}

/// Makes the wall clock of a node's machine wrong by so many seconds.
pub(crate) fn set(node: &Node, error_seconds: i64) {
    let before = kernel::with(|kernel| {
        let before = kernel.hosts[node.host.0].clock.step_seconds;
        let there = kernel.hosts.iter_mut().filter(|host| host.machine == node.machine);
        there.for_each(|host| host.clock.step_seconds = error_seconds);
        before
    });

    trace::event(format_args!("FAULT the clock of {} is wrong by {error_seconds} s", node.name));
    coverage::add(FORWARD, u64::from(error_seconds > before));
    coverage::add(BACK, u64::from(error_seconds < before));
}
