//! Applies commands about chunkservers and copysets.

use super::MetaState;
use super::record::{Change, Chunkserver, Copyset, Reason, Replacing};
use super::replicas::banned;
use super::replicas::forgotten;
use super::row_key::Key;
use crate::command::{Answer, LeaderReport, Members, Outcome};
use crate::refusal::Refusal;
use spline_types::{ChunkserverId, CopysetId, PoolId, ReplicaId};

impl MetaState {
    pub(super) fn register_chunkserver(
        &mut self,
        store_uuid: &str,
        address: &str,
        zone: &str,
        replaces: Option<&str>,
        now_ms: u64,
    ) -> Outcome {
        let known =
            self.chunkservers.values().find(|server| server.store_uuid == store_uuid).map(|s| s.id);
        let id = match known {
            Some(id) if self.has_forgotten(id) => return Err(forgotten(id)),
            Some(id) if self.banned().any(|banned| banned == id) => return Err(banned(id)),
            Some(id) => id,
            None => {
                self.counters.last_chunkserver += 1;
                self.changed.insert(Key::Counters);
                ChunkserverId::new(self.counters.last_chunkserver)
            }
        };

        self.leave_address(address, id);
        let replaced =
            self.chunkservers.values().find(|server| Some(server.store_uuid.as_str()) == replaces);
        if let Some(replaced) = replaced.map(|server| server.id).filter(|replaced| *replaced != id)
        {
            self.lose_chunkserver(replaced)?;
        }

        let server = self.chunkservers.entry(id).or_insert_with(|| Chunkserver {
            id,
            store_uuid: store_uuid.to_owned(),
            registered_ms: now_ms,
            ..Chunkserver::default()
        });
        server.address = Some(address.to_owned());
        server.zone = zone.to_owned();
        // A store that was declared lost is back with its data, so the promises of its replicas are
        // valid again.
        server.gone = false;
        self.changed.insert(Key::Chunkserver(id));
        Ok(Answer::Chunkserver(id))
    }

    pub(super) fn adopt_chunkserver(
        &mut self,
        id: ChunkserverId,
        store_uuid: &str,
        address: &str,
        zone: &str,
        now_ms: u64,
    ) -> Outcome {
        let is_known = self
            .chunkservers
            .values()
            .any(|server| server.id == id || server.store_uuid == store_uuid);
        // Only after a restore can a chunkserver have an id that this state has not assigned.
        if is_known || self.counters.history == 0 || id.get() > self.counters.last_chunkserver {
            return Err(Refusal::conflict(format!(
                "chunkserver is not one that was forgotten: id={id} store={store_uuid}"
            )));
        }
        self.leave_address(address, id);
        let server = Chunkserver {
            id,
            store_uuid: store_uuid.to_owned(),
            address: Some(address.to_owned()),
            zone: zone.to_owned(),
            registered_ms: now_ms,
            ..Chunkserver::default()
        };
        self.chunkservers.insert(id, server);
        self.changed.insert(Key::Chunkserver(id));
        Ok(Answer::Done)
    }

    pub(super) fn lose_chunkserver(&mut self, id: ChunkserverId) -> Outcome {
        let Some(server) = self.chunkservers.get_mut(&id) else {
            return Err(Refusal::not_found(format!("no such chunkserver: id={id}")));
        };
        server.gone = true;
        self.placement.version += 1;
        self.changed.insert(Key::Chunkserver(id));
        Ok(Answer::Done)
    }

    /// Checks that all chunkservers have the same election time; the first one decides it. A lease
    /// read is only correct if no follower gives up the leader before the lease ends.
    pub(super) fn one_election_time(
        &mut self,
        address: &str,
        election_max_ms: u64,
    ) -> Result<(), Refusal> {
        let cluster = &mut self.counters.election_max_ms;
        if *cluster == 0 && election_max_ms != 0 {
            *cluster = election_max_ms;
            self.changed.insert(Key::Counters);
        } else if election_max_ms != 0 && election_max_ms != *cluster {
            return Err(Refusal::precondition(format!(
                "chunkserver has another election_max_ms than the cluster, set it to the \
                 cluster's: address={address} election_max_ms={election_max_ms} cluster={cluster}"
            )));
        }
        Ok(())
    }

    pub(super) fn move_chunkserver(&mut self, id: ChunkserverId, address: &str) -> Outcome {
        if !self.chunkservers.contains_key(&id) {
            return Err(Refusal::not_found(format!("no such chunkserver: id={id}")));
        }
        self.leave_address(address, id);
        if let Some(server) = self.chunkservers.get_mut(&id) {
            server.address = Some(address.to_owned());
            self.changed.insert(Key::Chunkserver(id));
        }
        Ok(Answer::Done)
    }

    /// Removes an address from all chunkservers except `id`. That does not declare any of them
    /// lost: an address does not identify a chunkserver, and the previous disk may return.
    fn leave_address(&mut self, address: &str, id: ChunkserverId) {
        self.placement.version += 1;
        for server in self.chunkservers.values_mut() {
            if server.id != id && server.address.as_deref() == Some(address) {
                server.address = None;
                self.changed.insert(Key::Chunkserver(server.id));
            }
        }
    }

    pub(super) fn add_copysets(
        &mut self,
        pool: PoolId,
        existing: usize,
        copysets: &[Members],
    ) -> Outcome {
        if self.copysets.len() != existing {
            return Err(Refusal::conflict(format!(
                "copysets exist already: count={}",
                self.copysets.len()
            )));
        }
        for member in copysets.iter().flat_map(|members| &members.0) {
            if self.chunkserver(*member).is_none() {
                return Err(Refusal::internal(format!("no such chunkserver: id={member}")));
            }
        }
        let last = self.copysets.last_key_value().map_or(0, |(id, _)| id.get());
        // Chunkservers may hold copysets that were created after the backup that was restored.
        let last = last.max(self.counters.copyset_floor);
        for (number, Members(members)) in (last + 1..).zip(copysets) {
            let replicas = members.iter().map(|member| ReplicaId::new(*member, 0)).collect();
            self.put_copyset(
                CopysetId::new(number),
                Copyset { replicas, pool, ..Copyset::default() },
            );
        }
        Ok(Answer::Done)
    }

    pub(super) fn copysets_reported(&mut self, reports: &[LeaderReport]) -> Outcome {
        for report in reports {
            if let Some(mut copyset) = self.copysets.get(&report.copyset).cloned()
                && copyset.take(report)
            {
                let before = &self.copysets[&report.copyset].replicas;
                if copyset.replicas.iter().any(|voter| !before.contains(voter)) {
                    copyset.promoted_at = self.next_stamp();
                }
                self.put_copyset(report.copyset, copyset);
            }
        }
        Ok(Answer::Done)
    }

    pub(super) fn start_replace(
        &mut self,
        id: CopysetId,
        add: ChunkserverId,
        remove: ChunkserverId,
    ) -> Outcome {
        let newcomer_usable = self.chunkservers.get(&add).is_some_and(|server| !server.gone);
        let Some(mut copyset) = self.copysets.get(&id).cloned() else {
            return Err(Refusal::not_found(format!("no such copyset: copyset={id}")));
        };
        let leaves =
            copyset.replicas.iter().copied().find(|replica| replica.chunkserver() == remove);
        let fits = copyset.led
            && copyset.change().is_none()
            && leaves.is_some()
            && (add == remove || !copyset.servers().contains(&add))
            && newcomer_usable;
        let Some(leaves) = leaves.filter(|_| fits) else {
            return Err(Refusal::conflict(format!(
                "the replacement does not fit the copyset any more: copyset={id} add={add} \
                 remove={remove}"
            )));
        };
        copyset.last_number += 1;
        copyset.replacing =
            Some(Replacing { add: ReplicaId::new(add, copyset.last_number), remove: leaves });
        self.put_copyset(id, copyset);
        Ok(Answer::Done)
    }

    pub(super) fn abort_replace(&mut self, id: CopysetId, add: ChunkserverId) -> Outcome {
        if let Some(mut copyset) = self.copysets.get(&id).cloned()
            && let Some(replacing) = copyset.replacing
            && replacing.add.chunkserver() == add
            && !copyset.replicas.contains(&replacing.add)
        {
            copyset.replacing = None;
            self.put_copyset(id, copyset);
        }
        Ok(Answer::Done)
    }
}

impl Copyset {
    /// The change of its members that is under way.
    pub fn change(&self) -> Option<Change> {
        let repair = |Replacing { add, remove }| Change {
            add: vec![add],
            remove: vec![remove],
            reason: Reason::Repair,
        };
        self.changing.clone().or_else(|| self.replacing.map(repair))
    }

    /// Whether a leader's report contains something new.
    pub fn news_in(&self, report: &LeaderReport) -> bool {
        self.clone().take(report)
    }

    /// The chunkservers of the members, each once. While a replica is replaced on the same
    /// chunkserver, there are two on it.
    pub fn servers(&self) -> Vec<ChunkserverId> {
        let mut servers: Vec<ChunkserverId> = Vec::with_capacity(self.replicas.len());
        for server in self.replicas.iter().map(|replica| replica.chunkserver()) {
            if !servers.contains(&server) {
                servers.push(server);
            }
        }
        servers
    }

    /// All replicas that should exist now: the members, and those that are being added. A replica
    /// that is being removed stays a member until a leader reports otherwise.
    pub fn holders(&self) -> impl Iterator<Item = ReplicaId> {
        let added = self.changing.iter().flat_map(|change| change.add.iter().copied());
        let newcomers = added.chain(self.replacing.map(|replacing| replacing.add));
        self.replicas.iter().copied().chain(newcomers.filter(|add| !self.replicas.contains(add)))
    }

    /// The sets of voters of which a quorum needs a majority each: the members, and during a change
    /// also those after it.
    pub fn voter_sets(&self) -> Vec<Vec<ReplicaId>> {
        let after =
            |change: Change| self.holders().filter(|it| !change.remove.contains(it)).collect();
        std::iter::once(self.replicas.clone()).chain(self.change().map(after)).collect()
    }

    /// Whether a replica was a member and has been removed for good; its id is never used again.
    /// `learners` are those that the copyset's leader has reported.
    pub fn has_removed(&self, replica: ReplicaId, learners: &[ReplicaId]) -> bool {
        // The survivor of a salvage is no member any more, but its data is about to be one.
        let was_made = self.led && self.salvage.is_none() && replica.number() <= self.last_number;
        was_made && !self.holders().any(|holder| holder == replica) && !learners.contains(&replica)
    }

    /// Updates the row from a report, unless the report is older. Returns whether anything changed.
    fn take(&mut self, report: &LeaderReport) -> bool {
        if (report.term, report.index) < (self.term, self.index) || report.members.is_empty() {
            return false;
        }

        let mut changed = self.salvage.take().is_some() || !self.led;
        self.led = true;
        let sorted = |members: &[ReplicaId]| {
            let mut members = members.to_vec();
            members.sort_unstable();
            members
        };
        if sorted(&self.replicas) != sorted(&report.members) {
            self.replicas.clone_from(&report.members);
            changed = true;
        }

        let votes = |replica| self.replicas.contains(replica);
        let change = self.change();
        if change
            .as_ref()
            .is_some_and(|change| change.add.iter().all(votes) && !change.remove.iter().any(votes))
        {
            (self.replacing, self.changing) = (None, None);
            changed = true;
        }

        if changed {
            (self.term, self.index) = (report.term, report.index);
        }
        changed
    }
}
