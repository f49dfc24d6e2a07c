//! How many disks and hosts coded data may lose. Pure.
//!
//! A disk is a device, which several chunkservers may share. If a chunkserver has not named its
//! device, all chunkservers of its host count as one disk.

use crate::failure_domains::ShardDomains;
use crate::{ServerView, View};

pub use crate::failure_domains::SHARDS_TOGETHER_MAX;
use spline_types::ChunkserverId;
use spline_types::coding::{DATA_FRAGMENTS, SHARDS};
use std::collections::BTreeMap;

/// Where a shard lies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Location<'a> {
    /// Its host.
    pub host: &'a str,
    /// Its device on that host; empty if that is unknown.
    pub device: &'a str,
}

/// Coded data can still be decoded after the loss of any so many disks, or of any so many hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Survival {
    /// The disks.
    pub disks: u32,
    /// The hosts.
    pub hosts: u32,
}

impl Survival {
    /// That of stripes with shards at these places.
    pub fn of(shards: &[Location]) -> Self {
        let is_vague = |host| shards.iter().any(|it| it.host == host && it.device.is_empty());
        let disks = shards
            .iter()
            .map(|it| if is_vague(it.host) { Location { device: "", ..*it } } else { *it });
        Self { disks: losses(disks), hosts: losses(shards.iter().map(|it| it.host)) }
    }

    /// The least of the copysets of a pool. If it `codes`, those without shards count with the
    /// places that they will get. `None` if there is no coded data, and will be none.
    pub fn of_pool(view: &View, codes: bool) -> Option<Self> {
        let of_disks = |disks: Vec<ChunkserverId>| {
            let servers = disks.iter().filter_map(|id| view.servers.get(id));
            Self::of(&Vec::from_iter(servers.map(ServerView::place)))
        };
        let planned = codes.then(|| of_disks(ShardDomains::new(view).best_disks()));

        let each = view.copysets.iter().map(|copyset| &copyset.shards).filter_map(|shards| {
            if shards.row.table.shards.is_none() {
                return planned;
            }
            let left = shards.row.table.iter().filter(|shard| !shards.is_lost(*shard));
            Some(of_disks(left.map(|shard| shard.chunkserver).collect()))
        });
        let least =
            |a: Self, b: Self| Self { disks: a.disks.min(b.disks), hosts: a.hosts.min(b.hosts) };
        each.reduce(least).or(planned)
    }
}

/// How many of the failure domains with most shards may be lost. `domains` has one for each shard.
fn losses<T: Ord>(domains: impl Iterator<Item = T>) -> u32 {
    let mut shards_in = BTreeMap::<T, usize>::new();
    domains.for_each(|domain| *shards_in.entry(domain).or_default() += 1);
    let mut counts = Vec::from_iter(shards_in.into_values());
    counts.sort_unstable();

    let mut losses = 0;
    while counts.pop().is_some() && counts.iter().sum::<usize>() >= DATA_FRAGMENTS {
        losses += 1;
    }
    losses
}

/// How much data the disks of a pool can hold as stripes, if that leaves more than a quarter of
/// their space unused. A disk holds at most one fragment of a stripe, and a host at most two.
pub fn coding_limit(view: &View) -> Option<u64> {
    let mut hosts = BTreeMap::<&str, Vec<u128>>::new();
    for server in ShardDomains::new(view).servers() {
        hosts.entry(&server.host).or_default().push(server.capacity.into());
    }
    let raw: u128 = hosts.values().flatten().sum();
    if hosts.values().flatten().any(|capacity| *capacity == 0) {
        return None;
    }

    let per_host = if hosts.len() > 1 { SHARDS_TOGETHER_MAX } else { SHARDS } as u128;
    let fits = |fragments: u128| {
        let held_by = |disks: &Vec<u128>| {
            disks.iter().map(|it| fragments.min(*it)).sum::<u128>().min(per_host * fragments)
        };
        hosts.values().map(held_by).sum::<u128>() >= SHARDS as u128 * fragments
    };
    let mut fitting = 0..raw + 1;
    while fitting.end - fitting.start > 1 {
        let middle = fitting.start.midpoint(fitting.end);
        fitting = if fits(middle) { middle..fitting.end } else { fitting.start..middle };
    }

    let is_limited = fitting.start > 0 && fitting.start * SHARDS as u128 * 4 < raw * 3;
    is_limited.then(|| u64::try_from(fitting.start * DATA_FRAGMENTS as u128).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is a host's letter, followed by the name of a device.
    fn survival(shards: &str) -> [u32; 2] {
        let places = shards.split(' ').map(|it| Location { host: &it[..1], device: &it[1..] });
        let Survival { disks, hosts } = Survival::of(&Vec::from_iter(places));
        [disks, hosts]
    }

    #[test]
    fn the_disks_and_hosts_with_most_shards_decide() {
        assert_eq!(survival("A1 B1 C1 D1 E1 F1"), [2, 2]);
        assert_eq!(survival("A1 A2 B1 B2 C1 C2"), [2, 1]);
        assert_eq!(survival("A1 A1 B1 C1 D1 E1"), [1, 1]);
        assert_eq!(survival("A1 A2 A3 B1 C1 D1"), [2, 0]);
        assert_eq!(survival("A1 A1 B1 C1 D1"), [0, 0], "one shard is lost");
        assert_eq!(survival("A1 B1 C1"), [0, 0]);
    }

    #[test]
    fn an_unknown_device_may_be_any_other_of_its_host() {
        assert_eq!(survival("A A2 B1 C1 D1 E1"), [1, 1]);
        assert_eq!(survival("A B C D E F"), [2, 2]);
    }
}
