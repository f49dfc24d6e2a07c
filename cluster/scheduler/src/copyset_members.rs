//! Chooses the chunkservers that form new copysets.
//!
//! Called by `mds::ops::chunkservers` and the schedulers. Pure: callers pass the source of
//! random numbers. Must never know: the state, the log, the network.

use rand::{Rng, RngExt};
use spline_types::ChunkserverId;
use spline_types::ordered::{map_of, set_of};
use std::collections::{BTreeMap, BTreeSet};

/// A chunkserver that may hold replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Site {
    /// Its id.
    pub id: ChunkserverId,
    /// Its failure zone. The replicas of a copyset are in different zones.
    pub zone: String,
    /// Its host. The replicas of a copyset are on different hosts, if there are enough. That comes
    /// before the zones.
    pub host: String,
}

/// Whether there are as many different hosts as replicas. An empty name stands for an unknown host.
pub fn has_enough<'a>(hosts: impl Iterator<Item = &'a str>, replicas: usize) -> bool {
    hosts.filter(|host| !host.is_empty()).collect::<BTreeSet<_>>().len() >= replicas
}

/// The sum of the weights, without what a zone or host can not use because it holds only one
/// replica of each copyset.
pub(crate) fn usable_weight<'a>(
    domains: impl Iterator<Item = &'a str>,
    weights: &[usize],
    replicas: usize,
) -> usize {
    let mut sums = BTreeMap::<&str, usize>::new();
    for (domain, weight) in domains.zip(weights) {
        *sums.entry(domain).or_default() += weight;
    }
    let mut sums: Vec<usize> = sums.into_values().collect();
    sums.sort_unstable();
    let without_largest = |count: usize| {
        sums.iter().rev().skip(count).sum::<usize>().saturating_mul(replicas) / (replicas - count)
    };
    (0..replicas).map(without_largest).min().unwrap_or(0)
}

/// The requested copysets.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// Number of copysets.
    pub copysets: usize,
    /// Members of each copyset.
    pub replicas: usize,
    /// Most other chunkservers with which one chunkserver shares copysets. Exceeded only for a
    /// chunkserver that would otherwise get no replicas.
    pub scatter_width: usize,
}

/// Chooses the members of all copysets: in different zones and on different hosts, evenly
/// distributed, and with limited scatter width. The first members are evenly distributed too,
/// because they bootstrap their groups and lead them at first.
///
/// Returns `None` if there are fewer zones than replicas.
pub fn plan_copysets(
    sites: &[Site],
    shape: Shape,
    random: &mut impl Rng,
) -> Option<Vec<Vec<ChunkserverId>>> {
    plan_more_copysets(sites, &vec![1; sites.len()], [], shape, random)
}

/// Like [`plan_copysets`], beside `existing` copysets, and in proportion to the weight of each
/// site. What a chunkserver holds already only counts for its scatter width: new data goes to the
/// new copysets, and must not crowd on the new disks.
pub(crate) fn plan_more_copysets<'a>(
    sites: &[Site],
    weights: &[usize],
    existing: impl IntoIterator<Item = &'a [ChunkserverId]>,
    shape: Shape,
    random: &mut impl Rng,
) -> Option<Vec<Vec<ChunkserverId>>> {
    let zones: BTreeSet<&str> = set_of(sites.iter().map(|site| site.zone.as_str()));
    if shape.replicas == 0 || zones.len() < shape.replicas {
        return None;
    }
    let mut plan = Plan::new(sites, weights, shape, random);
    let numbers: BTreeMap<ChunkserverId, usize> = map_of(sites.iter().map(|site| site.id).zip(0..));
    for members in existing {
        plan.pair(members.iter().filter_map(|id| numbers.get(id).copied()).collect());
    }
    for _ in 0..shape.copysets {
        plan.add_copyset(random)?;
    }
    let mut copysets = plan.copysets;
    spread_first_members(&mut copysets, sites.len());
    Some(
        copysets
            .into_iter()
            .map(|members| members.into_iter().map(|at| sites[at].id).collect())
            .collect(),
    )
}

/// The load of a replica on a site of weight 1. Large, so that little is lost when it is divided by
/// a weight.
const REPLICA_LOAD: usize = 1 << 16;

/// The plan under construction. Chunkservers are numbered by their index in `sites`.
struct Plan<'a> {
    sites: &'a [Site],
    shape: Shape,
    /// There is a host for each replica.
    by_host: bool,
    /// Decides between equally loaded chunkservers. Drawn again for each copyset.
    tie: Vec<u32>,
    weights: &'a [usize],
    /// Planned replicas by weight, in units of [`REPLICA_LOAD`].
    load: Vec<usize>,
    /// The groups that a further copyset can have without adding partners.
    groups: BTreeSet<Vec<usize>>,
    partners: Vec<BTreeSet<usize>>,
    copysets: Vec<Vec<usize>>,
}

impl<'a> Plan<'a> {
    fn new(sites: &'a [Site], weights: &'a [usize], shape: Shape, random: &mut impl Rng) -> Self {
        let count = sites.len();
        Self {
            sites,
            shape,
            by_host: has_enough(sites.iter().map(|site| site.host.as_str()), shape.replicas),
            tie: (0..count).map(|_| random.random()).collect(),
            weights,
            groups: BTreeSet::new(),
            load: vec![0; count],
            partners: vec![BTreeSet::new(); count],
            copysets: Vec::with_capacity(shape.copysets),
        }
    }

    /// Adds a copyset that contains the least loaded chunkserver.
    fn add_copyset(&mut self, random: &mut impl Rng) -> Option<()> {
        self.tie.fill_with(|| random.random());
        let first = (0..self.sites.len()).min_by_key(|at| (self.load[*at], self.tie[*at]))?;
        let members = self
            .complete(first, true)
            .or_else(|| self.known_group_of(first))
            .or_else(|| self.complete(first, false))?;
        for at in &members {
            self.load[*at] += REPLICA_LOAD / self.weights[*at].max(1);
        }
        self.pair(members.clone());
        self.copysets.push(members);
        Some(())
    }

    /// Notes that these chunkservers share a copyset.
    fn pair(&mut self, mut members: Vec<usize>) {
        for at in &members {
            self.partners[*at].extend(members.iter().filter(|other| *other != at));
        }
        let is_apart = |at: usize| {
            !self.shares_zone(members[at], &members[..at])
                && !self.shares_host(members[at], &members[..at])
        };
        if members.len() == self.shape.replicas && (1..members.len()).all(is_apart) {
            members.sort_unstable();
            self.groups.insert(members);
        }
    }

    fn shares_zone(&self, at: usize, others: &[usize]) -> bool {
        others.iter().any(|other| self.sites[*other].zone == self.sites[at].zone)
    }

    fn shares_host(&self, at: usize, others: &[usize]) -> bool {
        self.by_host && others.iter().any(|other| self.sites[*other].host == self.sites[at].host)
    }

    /// Completes a group around `first`: repeatedly adds the least loaded chunkserver of an unused
    /// host and zone. With `bounded`, respects the scatter width. Without it, takes a used zone if
    /// the unused hosts have no other.
    fn complete(&self, first: usize, bounded: bool) -> Option<Vec<usize>> {
        let mut members = vec![first];
        while members.len() < self.shape.replicas {
            let fits = |at: &usize| {
                !self.shares_host(*at, &members)
                    && (!self.shares_zone(*at, &members) || (self.by_host && !bounded))
                    && (!bounded || members.iter().all(|member| self.may_pair(*member, *at)))
            };
            let rank = |at: &usize| {
                (!bounded && self.shares_zone(*at, &members), self.load[*at], self.tie[*at])
            };
            let next = (0..self.sites.len()).filter(fits).min_by_key(rank)?;
            members.push(next);
        }
        // A new chunkserver adds up to `replicas - 1` partners at once, so count them together.
        let within = |at: &usize| {
            let new = members
                .iter()
                .filter(|other| *other != at && !self.partners[*at].contains(other))
                .count();
            new == 0 || self.partners[*at].len() + new <= self.shape.scatter_width
        };
        (!bounded || members.iter().all(within)).then_some(members)
    }

    fn may_pair(&self, a: usize, b: usize) -> bool {
        let width = self.shape.scatter_width;
        self.partners[a].contains(&b)
            || (self.partners[a].len() < width && self.partners[b].len() < width)
    }

    /// The existing group with `first` whose members have the least load.
    fn known_group_of(&self, first: usize) -> Option<Vec<usize>> {
        let load = |members: &&Vec<usize>| members.iter().map(|at| self.load[*at]).sum::<usize>();
        self.groups.iter().filter(|members| members.contains(&first)).min_by_key(load).cloned()
    }
}

/// Rotates the members of each copyset, so that the one comes first that has been first least
/// often.
fn spread_first_members(copysets: &mut [Vec<usize>], sites: usize) {
    let mut firsts = vec![0usize; sites];
    for members in copysets {
        let place = (0..members.len()).min_by_key(|place| firsts[members[*place]]).unwrap_or(0);
        members.rotate_left(place);
        firsts[members[0]] += 1;
    }
}

#[cfg(test)]
mod tests;
