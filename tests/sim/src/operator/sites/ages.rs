//! Checks the age of the point at both sites while the line is down, clocks are set, and metadata
//! servers restart.
//!
//! It runs after the faults, because an age lacks the time that its report was on the way.

use super::{Operator, Site, cut_line};
use crate::cluster::{Cluster, Role};
use crate::plan::{chance, one_of};
use crate::{clock_steps, coverage, kernel, trace};
use std::rc::Rc;
use std::time::Duration;

const LOOKS: usize = 3;
const PAUSE: Duration = Duration::from_secs(1);
const RESTART_SHARE: f64 = 0.25;
/// The point of an idle mirror is younger than this.
const IDLE_AGE_MAX: Duration = Duration::from_secs(20);
/// A clock is slow or fast by less than one part in so many.
const DRIFT_PARTS: u32 = 10;

/// The point lacks a write that was made between these two times.
#[derive(Clone, Copy)]
struct Loss {
    after: Duration,
    before: Duration,
}

/// Begins with an idle mirror, and ends when the standby has caught up again.
pub(super) async fn check(operator: &Operator, clusters: [&Rc<Cluster>; 2]) {
    let heal = cut_line(clusters, true, true);
    let after = kernel::now();
    operator.write().await;
    let loss = Loss { after, before: kernel::now() };

    for _ in 0..LOOKS {
        for node in clusters.iter().flat_map(|cluster| cluster.with_role(Role::Mds)) {
            clock_steps::set(node, one_of(&clock_steps::ERRORS));
            if chance(RESTART_SHARE) {
                trace::event(format_args!("FAULT {} is killed", node.name));
                node.kill();
            }
        }
        tokio::time::sleep(PAUSE).await;
        for site in &operator.sites {
            check_site(site, loss).await;
        }
    }

    heal();
    operator.catch_up().await;
}

async fn check_site(site: &Site, loss: Loss) {
    let least = kernel::now() - loss.before;
    let mirror = site.until("look at the age of the point", |_| true).await;
    let most = kernel::now() - loss.after + IDLE_AGE_MAX;
    if mirror.point_unix_ms.is_none() {
        trace::violation("standby_has_a_point", format!("the {} has no point", mirror.role));
    }

    let Some(age) = mirror.point_age_ms.map(Duration::from_millis) else {
        return coverage::add("check.unknown_age", 1);
    };
    coverage::add("check.age", 1);
    if age < least - least / DRIFT_PARTS || age > most + most / DRIFT_PARTS {
        let role = mirror.role;
        trace::violation("age_is_true", format!("the {role} says {age:?}, not {least:?} or so"));
    }
}
