//! Creates copysets when the cluster has grown, so that each chunkserver has as many replicas for
//! its size as the first ones had. Large disks get more than the default.

use super::Operator;
use super::round::Round;
use crate::copyset_members::{Shape, has_enough, plan_more_copysets, usable_weight};
use crate::settings::{CHUNKSERVERS_MIN, COPYSETS_MAX};
use rand::Rng;
use std::time::Duration;

/// Copysets are created when no chunkserver has joined for this long, so that disks that are added
/// together are planned together.
const GATHER_FOR: Duration = Duration::from_secs(30);
/// A chunkserver counts at most as so many of median size, and at least as that part of one:
/// replicas cost memory and processor time.
pub(super) const SIZE_RATIO_MAX: f64 = 4.0;
/// The weight of a chunkserver of median size. Coarse, so that disks of nearly the same size count
/// as equal.
const MEDIAN: usize = 16;

/// Growth gives a chunkserver of median size at most so many replicas. A higher `copysets` was
/// chosen for the whole cluster.
pub(super) const REPLICAS_MAX: usize = 100;

/// With the default number of copysets, a full disk's replicas are at most so large. Copying one
/// must end within its time limits, and before the log is outrun again and again.
const REPLICA_BYTES_MAX: u64 = 128 << 30;

/// Creates the missing copysets, if these are a fifth of all that are due.
pub(super) fn grow(round: &mut Round, random: &mut impl Rng) {
    let (view, limits) = (round.view, round.limits);
    if view.copysets.is_empty() || !view.is_complete {
        return;
    }
    for copyset in view.copysets.iter().filter(|copyset| copyset.is_new) {
        if copyset
            .members
            .iter()
            .position(|id| view.takes_part(copyset, *id))
            .is_some_and(|at| at > 0)
        {
            round.operators.push(Operator::NextFounder(copyset.id));
        }
    }

    let usable = || {
        view.servers
            .iter()
            .filter(|(_, server)| server.takes_replicas() && !server.full && server.missed_by == 0)
    };
    let mut capacities: Vec<u64> = usable().map(|(_, server)| server.capacity).collect();
    capacities.sort_unstable();
    let Some(median) = capacities.get(capacities.len() / 2).map(|median| (*median).max(1) as f64)
    else {
        return;
    };
    if usable().any(|(_, server)| server.age < GATHER_FOR) {
        return;
    }

    let weigh = |capacity: u64| {
        ((capacity as f64 / median).clamp(1.0 / SIZE_RATIO_MAX, SIZE_RATIO_MAX) * MEDIAN as f64)
            .round() as usize
    };
    let (sites, weights): (Vec<_>, Vec<_>) =
        usable().map(|(id, server)| (server.site(*id), weigh(server.capacity))).unzip();

    let first = limits.initial_chunkservers.max(CHUNKSERVERS_MIN) * MEDIAN;
    let mut weight =
        usable_weight(sites.iter().map(|site| site.zone.as_str()), &weights, limits.replicas);
    if round.domains.by_host {
        let hosts = sites.iter().map(|site| site.host.as_str());
        if !has_enough(hosts.clone(), limits.replicas) {
            return;
        }
        weight = weight.min(usable_weight(hosts, &weights, limits.replicas));
    }
    let room = (COPYSETS_MAX as usize).saturating_sub(view.other_copysets);
    let most = (REPLICAS_MAX * weight / MEDIAN / limits.replicas).min(room);
    let has_grown = capacities.len() > limits.initial_chunkservers;
    let by_count = if has_grown { limits.copysets * weight / first } else { 0 };
    let per_disk = if limits.follows_disk_size { median as u64 / REPLICA_BYTES_MAX } else { 0 };
    let by_size = per_disk as usize * weight / MEDIAN / limits.replicas;
    let due = by_count.max(by_size).min(most);
    let missing = due.saturating_sub(view.copysets.len());
    if missing == 0 || 5 * missing < due {
        return;
    }

    let shape =
        Shape { copysets: missing, replicas: limits.replicas, scatter_width: limits.scatter_width };
    let existing = view.copysets.iter().map(|copyset| copyset.members.as_slice());
    round.operators.extend(
        plan_more_copysets(&sites, &weights, existing, shape, random).map(Operator::Create),
    );
}
