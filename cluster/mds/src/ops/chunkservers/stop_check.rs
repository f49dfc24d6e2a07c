//! What the stop of whole hosts means for their roles other than chunkservers.
//!
//! Called by [`super::disks`]. Hosts in maintenance count as stopped, although they may still run.

use crate::condition::named;
use crate::ops::context::Context;
use crate::ops::host_names::{Aliases, MetadataServer};
use spline_metadata::MetaState;
use spline_metadata::record::is_majority;
use spline_metadata::replicas::hosts::host_of;
use spline_types::ChunkserverId;
use spline_types::ordered::set_of;
use std::collections::BTreeSet;
use std::time::Instant;

/// Fewer metadata servers bear no loss, so nothing can be done before a stop.
const REDUNDANT_VOTES: usize = 3;

/// The findings, for people.
#[derive(Debug, Default)]
pub(crate) struct StopCheck {
    /// What must be repaired first.
    pub obstacles: Vec<String>,
    /// What stands still meanwhile, because it has no redundancy.
    pub outages: Vec<String>,
    /// What runs there.
    pub notes: Vec<String>,
}

/// The names and IP addresses that have only chunkservers among `ids`.
pub(super) fn whole_hosts<'a>(state: &'a MetaState, ids: &[ChunkserverId]) -> BTreeSet<&'a str> {
    let (mut stopping, mut staying) = (BTreeSet::new(), BTreeSet::new());
    let servers = state.chunkservers().zip(state.hosts_by_chunkserver().into_values());
    for (server, host) in servers.filter(|(server, _)| !server.gone) {
        let names = if ids.contains(&server.id) { &mut stopping } else { &mut staying };
        names.extend(server.address_host().into_iter().chain([host]));
    }
    set_of(stopping.difference(&staying).copied())
}

impl StopCheck {
    pub(super) fn of(context: &Context, state: &MetaState, hosts: &BTreeSet<&str>) -> Self {
        let mut check = Self::default();
        let maintained = state.maintained_hosts(context.clock.read().steady_ms);
        let reports = context.reports();
        let here = Aliases::of(hosts.iter().copied(), state, &reports);
        let away =
            Aliases::of(here.iter().chain(maintained.iter().map(|it| &**it)), state, &reports);

        check.add_metadata(&MetadataServer::all(context, state, &reports), &here, &away);

        let workers = || reports.live(Instant::now()).filter(|it| it.process.is_worker());
        if workers().any(|it| here.has_sent(it)) && workers().all(|it| away.has_sent(it)) {
            match state.task_table().pins.is_empty() {
                true => check.notes.push("no other worker runs, so tasks wait meanwhile".into()),
                false => check.outages.push(
                    "no other worker runs, so volumes that still read from a backup wait".into(),
                ),
            }
        }
        drop(reports);

        let placements = context.file_placements();
        let is_here = |address: &String| here.has(host_of(address));
        let served =
            state.file_systems().filter(|it| placements.status(it).server.iter().any(is_here));
        let served = Vec::from_iter(served.map(|volume| &volume.name));
        if !served.is_empty() && placements.servers.up().all(|it| away.has(host_of(it))) {
            let names = named(&served);
            check.outages.push(format!("no other file server runs, so the mounts of {names} wait"));
        }

        // A maintenance moves the exports of a host with disks, and waits for that.
        let names = set_of(here.iter().map(str::to_owned));
        let has_disks = state.hosts_by_chunkserver().into_values().any(|host| here.has(host));
        if !has_disks && context.portals().dependent(state, &names, Instant::now()) > 0 {
            check.outages.push(
                "NVMe exports have no other portal that serves; see spline nvme ls, and stop \
                 spline-nvme there first, which hands them over if it can"
                    .into(),
            );
        }

        let open =
            Vec::from_iter(state.volumes().filter(|it| here.has_open(it)).map(|it| &it.name));
        if !open.is_empty() {
            let names = named(&open);
            check
                .notes
                .push(format!("volumes are open there; migrate or stop their guests: {names}"));
        }
        check
    }

    fn add_metadata(&mut self, servers: &[MetadataServer], here: &Aliases, away: &Aliases) {
        let voters = Vec::from_iter(servers.iter().filter(|it| it.voter.votes));
        let stays = |it: &MetadataServer| it.voter.is_ready() && !away.runs(it);
        let staying = voters.iter().filter(|it| stays(it)).count();
        if is_majority(staying, voters.len()) || !voters.iter().any(|it| here.runs(it)) {
            return;
        }

        let missing = voters.iter().filter(|it| !stays(it) && !here.runs(it));
        let missing = Vec::from_iter(missing.map(|it| &it.host));
        if voters.len() >= REDUNDANT_VOTES && missing.is_empty() {
            let why = "the metadata would have no quorum: stop these hosts one after the other";
            self.obstacles.push(why.into());
        } else if voters.len() >= REDUNDANT_VOTES {
            self.obstacles.push(format!(
                "the metadata would have no quorum: first start the metadata server on {}, or end \
                 the maintenance there",
                named(&missing)
            ));
        } else {
            self.outages.push(
                "the metadata has no quorum, so no volume can be opened or take new segments"
                    .into(),
            );
        }
    }
}
