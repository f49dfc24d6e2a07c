//! Checks two invariants of Raft across the replicas of each copyset, by the events of the raft
//! crate's `audit`. A guest sees the harm only if it reads the very block in time.
//!
//! `filled_once`: all replicas log the same content for one log id. `leader_has_all`: a leader's
//! log has every entry that was applied under an earlier leader.

use crate::cluster::{Cluster, Role};
use crate::kernel::{self, HostId};
use crate::operator::Step;
use crate::{coverage, takeovers, trace};
use spline_types::lock::Mutex;
use std::collections::BTreeMap;
use std::fmt::Debug;
use tracing::Event;
use tracing::field::{Field, Visit};

/// The module of the events.
pub(crate) const TARGET: &str = "spline_raft::audit";

struct Logs {
    /// The audited hosts, each with the first of its cluster.
    sites: BTreeMap<HostId, HostId>,
    groups: BTreeMap<(HostId, u64), GroupLog>,
}

static LOGS: Mutex<Logs> = Mutex::new(Logs { sites: BTreeMap::new(), groups: BTreeMap::new() });

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Leader {
    term: u64,
    node: u64,
}

#[derive(Default)]
struct GroupLog {
    digests: BTreeMap<(Leader, u64), u64>,
    /// The index of each leader's first entry.
    firsts: BTreeMap<Leader, u64>,
    /// The last index that was applied while each led.
    applied: BTreeMap<Leader, u64>,
}

#[derive(Default)]
struct Fields {
    group: u64,
    leader: Leader,
    index: u64,
    /// `None` if the entry was applied.
    digest: Option<u64>,
    /// Only a takeover has one, and nothing else.
    cause: Option<String>,
}

impl Visit for Fields {
    fn record_u64(&mut self, field: &Field, value: u64) {
        match field.name() {
            "group" => self.group = value,
            "term" => self.leader.term = value,
            "node" => self.leader.node = value,
            "index" => self.index = value,
            _ => self.digest = Some(value),
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        if field.name() == "cause" {
            self.cause = Some(format!("{value:?}"));
        }
    }
}

/// Audits the chunkservers of `cluster`, unless its operator makes them lose entries.
pub(crate) fn watch(cluster: &Cluster) {
    let mut steps = cluster.plan.volume_steps.iter().chain(&cluster.plan.server_steps);
    if steps.any(|step| matches!(step, Step::LoseQuorum | Step::LoseShards | Step::PutBackCopy)) {
        return;
    }

    let hosts = Vec::from_iter(cluster.with_role(Role::Chunkserver).map(|node| node.host));
    LOGS.lock().sites.extend(hosts.iter().map(|host| (*host, hosts[0])));
}

pub(crate) fn note(event: &Event<'_>) {
    let mut fields = Fields::default();
    event.record(&mut fields);
    if let Some(cause) = fields.cause {
        return takeovers::note(cause);
    }

    let host = kernel::with(|kernel| kernel.host_id());
    let mut logs = LOGS.lock();
    let Some(site) = logs.sites.get(&host).copied() else { return };
    logs.groups.entry((site, fields.group)).or_default().note(&fields);
}

impl GroupLog {
    fn note(&mut self, &Fields { group, leader, index, digest, .. }: &Fields) {
        if let Some(digest) = digest {
            self.firsts.entry(leader).or_insert(index);
            if *self.digests.entry((leader, index)).or_insert(digest) != digest {
                trace::violation("filled_once", format!("entry {index} of {leader:?} in {group}"));
            }
        } else {
            coverage::add("check.applied_entry", 1);
            let last = self.applied.entry(leader).or_default();
            *last = index.max(*last);
        }

        for (later, first) in &self.firsts {
            if let Some((earlier, last)) = self.applied.range(..later).find(|(_, it)| *it >= first)
            {
                let lack = format!("{later:?} lacks entry {last} of {earlier:?} in {group}");
                trace::violation("leader_has_all", lack);
            }
        }
    }
}
