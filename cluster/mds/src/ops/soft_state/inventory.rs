//! An inventory: what chunkservers have told about their replicas, who is missing, and which steps
//! bring the state up to date.
//!
//! Called by [`crate::ops::recovery_progress`]. Pure, and soft state: a new leader counts again.
//! Must never know: the log, clocks, generated types.

use super::found_pools;
use crate::config::REPLICAS_MAX;
use crate::ops::address_book::PeerAddress;
use spline_metadata::MetaState;
use spline_metadata::command::Command;
use spline_metadata::command::recovery::{Covers, FoundPool, Group, Past, Step, VolumeData};
use spline_metadata::record::{Chunkserver, Volume};
use spline_types::ordered::set_of;
use spline_types::{
    ChunkserverId, CopysetId, Epoch, ReplicaId, SegmentIndex, VolumeId, VolumeName,
};
use std::collections::{BTreeMap, BTreeSet};

/// Most segments or volumes in one step, which then has some hundred kilobytes.
const STEP_ITEMS: usize = 2048;
/// The same for volumes with their lists of snapshots.
const STEP_PASTS: usize = 64;

/// One answer of a chunkserver.
#[derive(Clone, Debug)]
pub(crate) struct Holdings {
    /// The chunkserver.
    pub from: PeerAddress,
    /// Its zone; empty if none is configured.
    pub zone: String,
    /// The chunkservers that it was told of before the restore.
    pub book: Vec<PeerAddress>,
    /// All its replicas, each with whether it has ever heard from a leader.
    pub replicas: Vec<(CopysetId, ReplicaId, bool)>,
    /// The content of some of them.
    pub inventories: Vec<ReplicaInventory>,
}

/// What a replica has applied.
#[derive(Clone, Debug)]
pub(crate) struct ReplicaInventory {
    /// Its copyset and members.
    pub group: Group,
    /// It comes from the leader, so no acknowledged write is missing. Others help if the leader
    /// never answers.
    pub is_complete: bool,
    /// Its voters are the old and the new ones of a change.
    pub is_joint: bool,
    /// Volumes, each with its newest epoch, and by segment a bit for each chunk with data.
    pub volumes: Vec<(VolumeId, Epoch, BTreeMap<u32, u64>)>,
    /// Volumes that were deleted.
    pub deleted: Vec<VolumeId>,
    /// Those of the volumes that have had eras.
    pub pasts: Vec<Past>,
    /// Those that have covers.
    pub covers: Vec<BitmapSummary>,
}

/// The clone bitmaps of a volume.
#[derive(Clone, Debug, Default)]
pub(crate) struct BitmapSummary {
    /// The volume.
    pub volume: VolumeId,
    /// The index after the last chunk with a clone bitmap.
    pub end: u32,
    /// By segment, a bit for each living chunk that is covered to its end.
    pub whole: BTreeMap<u32, u64>,
}

/// For whom an inventory waits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Missing {
    /// Copysets whose leaders have not answered. Sorted.
    pub copysets: Vec<CopysetId>,
    /// Silent chunkservers, if they are enough to hold a copyset that nobody else knows.
    pub servers: Vec<ChunkserverId>,
}

impl Missing {
    /// Whether the inventory is complete.
    pub(crate) fn is_empty(&self) -> bool {
        self.copysets.is_empty() && self.servers.is_empty()
    }
}

/// What it costs to end an inventory that is not complete.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Loss {
    /// Who has not answered.
    pub missing: Missing,
    /// Volumes with chunks in the missing copysets.
    pub hurt: Vec<VolumeName>,
    /// Volumes that may have chunks there of which nothing is known.
    pub at_risk: Vec<VolumeName>,
}

#[derive(Debug, Default)]
struct Stored {
    epoch: Epoch,
    /// By segment: the holders, each with the volume's epoch there, and its chunks. Sorted.
    segments: BTreeMap<u32, Vec<(Epoch, CopysetId, u64)>>,
}

/// The answers so far.
#[derive(Debug, Default)]
pub(crate) struct Inventory {
    heard: BTreeMap<ChunkserverId, PeerAddress>,
    /// Chunkservers in any address book.
    named: BTreeSet<ChunkserverId>,
    /// Copysets with a replica on a chunkserver that was heard, and whether any of these has had a
    /// leader.
    held: BTreeMap<CopysetId, bool>,
    /// Copysets whose leaders have answered, and their numbers of voters.
    answered: BTreeMap<CopysetId, usize>,
    last_number: u32,
    /// The same for those whose voters are not the old and the new ones of a change.
    settled: BTreeMap<CopysetId, u32>,
    volumes: BTreeMap<VolumeId, Stored>,
    deleted: BTreeSet<VolumeId>,
    pasts: BTreeMap<VolumeId, Past>,
    covers: BTreeMap<VolumeId, BTreeMap<CopysetId, BitmapSummary>>,
}

impl Holdings {
    /// The steps that record chunkservers and members. They are logged at once, because gateways
    /// need routes meanwhile.
    pub(crate) fn steps(&self, state: &MetaState, now_ms: u64) -> Vec<Step> {
        if !state.is_recovering() {
            return Vec::new();
        }

        let row = |place: &PeerAddress, zone: &str, has_address: bool| Chunkserver {
            id: place.id,
            store_uuid: place.store_uuid.clone(),
            address: has_address.then(|| place.address.clone()),
            // Its heartbeat corrects this.
            zone: if zone.is_empty() { "default" } else { zone }.to_owned(),
            registered_ms: now_ms,
            ..Chunkserver::default()
        };
        let owner = |place: &PeerAddress| {
            state.chunkservers().find(|server| server.address.as_ref() == Some(&place.address))
        };
        let is_new = |place: &&PeerAddress| {
            let is_known = state.chunkserver(place.id).is_some() || state.has_forgotten(place.id);
            !is_known && place.id != self.from.id && !place.store_uuid.is_empty()
        };
        let mut servers: Vec<_> = self
            .book
            .iter()
            .filter(is_new)
            .map(|place| row(place, "", owner(place).is_none()))
            .collect();
        if owner(&self.from).is_none_or(|owner| owner.id != self.from.id)
            && !state.has_forgotten(self.from.id)
        {
            servers.push(row(&self.from, &self.zone, true));
        }

        let groups: Vec<_> =
            self.inventories.iter().map(|inventory| inventory.group.clone()).collect();
        let servers = (!servers.is_empty()).then_some(Step::Servers(servers));
        servers.into_iter().chain((!groups.is_empty()).then_some(Step::Groups(groups))).collect()
    }
}

impl Inventory {
    /// Adds an answer whose [`Holdings::steps`] are logged. Returns the copysets of that
    /// chunkserver that have not answered.
    pub(crate) fn add(&mut self, holdings: Holdings) -> Vec<CopysetId> {
        self.named.extend(holdings.book.iter().map(|place| place.id));
        self.heard.insert(holdings.from.id, holdings.from);

        for (copyset, replica, was_led) in &holdings.replicas {
            *self.held.entry(*copyset).or_default() |= was_led;
            self.last_number = self.last_number.max(replica.number());
        }

        for ReplicaInventory { group, is_complete, is_joint, volumes, deleted, pasts, covers } in
            holdings.inventories
        {
            self.last_number =
                group.members.iter().map(|member| member.number()).fold(self.last_number, u32::max);
            self.deleted.extend(deleted);
            for past in pasts {
                self.pasts
                    .entry(past.volume)
                    .and_modify(|known| known.merge(&past))
                    .or_insert(past);
            }
            if !self.has_answered(group.copyset) {
                for covers in covers {
                    self.covers.entry(covers.volume).or_default().insert(group.copyset, covers);
                }
            }
            for (volume, epoch, segments) in volumes {
                let stored = self.volumes.entry(volume).or_default();
                stored.epoch = stored.epoch.max(epoch);
                for (index, chunks) in segments {
                    // After an accepted loss two copysets may hold one chunk. The one with the
                    // newer epoch is in use.
                    let (holders, holder) =
                        (stored.segments.entry(index).or_default(), (epoch, group.copyset, chunks));
                    if let Err(at) = holders.binary_search(&holder) {
                        holders.insert(at, holder);
                    }
                }
            }
            if is_complete {
                if !is_joint {
                    self.settled.insert(group.copyset, group.members.len() as u32);
                }
                self.answered.insert(group.copyset, group.members.len());
            }
        }

        holdings
            .replicas
            .iter()
            .map(|(copyset, ..)| *copyset)
            .filter(|copyset| !self.has_answered(*copyset))
            .collect()
    }

    /// Whether the leader of a copyset has answered.
    pub(crate) fn has_answered(&self, copyset: CopysetId) -> bool {
        self.answered.contains_key(&copyset)
    }

    /// The chunkservers that have answered.
    pub(crate) fn heard(&self) -> &BTreeMap<ChunkserverId, PeerAddress> {
        &self.heard
    }

    /// Whether a session is the newest. A newer one would have told its epoch to every copyset of
    /// the volume (`one_writer`).
    pub(crate) fn vouches(&self, state: &MetaState, volume: VolumeId, epoch: Epoch) -> bool {
        let mut copysets = state.segments(volume).flat_map(|(_, segment)| segment.turns());
        copysets.any(|copyset| self.has_answered(*copyset))
            && self.volumes.get(&volume).is_none_or(|stored| stored.epoch <= epoch)
    }

    /// The most replicas that a copyset of the pool `default` has, if the schedulers must use that
    /// in place of `wanted`. A stored setting is only raised, because copysets may still be on
    /// their way to it.
    fn replicas(&self, state: &MetaState, others: &[FoundPool], wanted: u32) -> Option<u32> {
        let others = set_of(others.iter().flat_map(|pool| &pool.copysets));
        let own = self.settled.iter().filter(|(id, _)| !others.contains(id));
        let voters = set_of(own.map(|(_, voters)| *voters));
        let most = (*voters.last()?).clamp(1, REPLICAS_MAX);
        // An only replica moves by way of two voters.
        let most = if most == 2 && voters.contains(&1) && wanted != 2 { 1 } else { most };
        (most > wanted || (most < wanted && !state.settings().contains_key("replicas")))
            .then_some(most)
    }

    /// Who has not answered yet.
    pub(crate) fn missing(&self, state: &MetaState) -> Missing {
        let mut copysets = set_of(state.copysets().filter(|(_, row)| row.led).map(|(id, _)| id));
        let mut servers = Vec::new();
        if state.is_recovering() {
            servers.extend(self.named.iter().filter(|id| !self.heard.contains_key(id)));
            if self.heard.is_empty() {
                servers.extend(
                    state.chunkservers().filter(|server| !server.gone).map(|server| server.id),
                );
            }
            let replicas = self.answered.values().copied().min().unwrap_or(1);
            // A copyset that never had a leader has no data, and gets no leader before the recovery
            // ends.
            let may_hide_a_leader = servers.len() > replicas / 2;
            copysets.extend(
                self.held
                    .iter()
                    .filter(|(_, was_led)| **was_led || may_hide_a_leader)
                    .map(|(id, _)| id),
            );
            if servers.len() < replicas {
                servers.clear();
            }
        }

        let is_given_up =
            |id| state.restored().is_some_and(|restored| restored.given_up.contains(&id));
        copysets.retain(|id| !self.has_answered(*id) && !is_given_up(*id));
        Missing { copysets: copysets.into_iter().collect(), servers }
    }

    /// The steps that end the inventory. `replicas` is the setting in effect.
    pub(crate) fn conclude(&self, state: &MetaState, replicas: u32) -> Vec<Step> {
        let (mut steps, mut batch, mut items) = (Vec::new(), Vec::new(), 0);
        for found in self.volumes.iter().flat_map(|(id, stored)| stored.found(state, *id)) {
            items += found.segments.len().max(1);
            batch.push(found);
            if items >= STEP_ITEMS {
                steps.push(Step::Found(std::mem::take(&mut batch)));
                items = 0;
            }
        }
        steps.push(Step::Found(batch));
        // After `Found`, so that the deletion also reaches segments that the backup lacks.
        let exists = |id: &VolumeId| state.owner(*id).is_some() || self.volumes.contains_key(id);
        let deleted: Vec<_> = self.deleted.iter().copied().filter(exists).collect();
        steps.extend(deleted.chunks(STEP_ITEMS).map(|some| Step::Deleted(some.to_vec())));
        if state.is_recovering() {
            let pasts: Vec<_> = self.pasts.values().cloned().collect();
            steps.extend(pasts.chunks(STEP_PASTS).map(|some| Step::Pasts(some.to_vec())));
            let covers: Vec<_> =
                self.covers.iter().map(|(id, told)| covers(state, *id, told)).collect();
            steps.extend(covers.chunks(STEP_ITEMS).map(|some| Step::Covers(some.to_vec())));
            let pools = found_pools::of(state, &self.settled);
            let end = self.end(state, self.replicas(state, &pools, replicas));
            steps.extend((!pools.is_empty()).then_some(Step::Pools(pools)));
            steps.push(end);
        }
        steps
    }

    fn end(&self, state: &MetaState, replicas: Option<u32>) -> Step {
        let members = set_of(state.copysets().flat_map(|(_, row)| row.servers()));
        let is_known = |id: &ChunkserverId| {
            self.named.contains(id) || self.heard.contains_key(id) || members.contains(id)
        };
        let ids = self.volumes.keys().chain(&self.deleted);
        Step::End {
            last_volume: ids
                .filter(|id| state.is_plausible(**id, 0))
                .map(|id| id.number())
                .max()
                .unwrap_or(0),
            last_copyset: self.held.keys().max().map_or(0, |id| id.get()),
            last_number: self.last_number,
            replicas,
            retired: state
                .chunkservers()
                .map(|server| server.id)
                .filter(|id| !is_known(id))
                .collect(),
        }
    }

    /// What it would cost to end the inventory now. Tries that on a copy of the state.
    pub(crate) fn loss(&self, before: &MetaState, only: &[VolumeId]) -> Loss {
        let missing = self.missing(before);
        let mut state = before.clone();
        for step in self.conclude(before, REPLICAS_MAX) {
            // The real attempt reports a refusal.
            let _ = state.apply(&Command::Recover { step, now_ms: 0 });
        }
        let is_hurt = |volume: &&Volume| {
            let mut copysets = state.segments(volume.id).flat_map(|(_, segment)| segment.turns());
            copysets.any(|copyset| missing.copysets.binary_search(copyset).is_ok())
        };
        let is_at_risk = |volume: &&Volume| match volume.writer {
            Some(_) => state.is_unheard(volume),
            // Its row may come from the catalogue. If its copysets are missing, nobody tells
            // whether it was opened since the backup.
            None => only.is_empty() && (before.segment_count(volume.id) == 0 || is_hurt(volume)),
        };
        let name = |volume: &Volume| volume.name.clone();
        let hurt = state.volumes().filter(is_hurt).map(name).collect();
        let at_risk = state.volumes().filter(is_at_risk).map(name).collect();
        Loss { missing, hurt, at_risk }
    }
}

/// Joins what the copysets have told of a volume's covers. Chunks outside its layer do not count:
/// they were written while that was lost.
fn covers(
    state: &MetaState,
    volume: VolumeId,
    told: &BTreeMap<CopysetId, BitmapSummary>,
) -> Covers {
    let mut whole = BTreeMap::<u32, u64>::new();
    for (index, chunks) in told.values().flat_map(|covered| &covered.whole) {
        *whole.entry(*index).or_default() |= chunks;
    }

    let count_if_whole = |(index, count): (SegmentIndex, u32)| {
        (whole.get(&index.get()).map_or(0, |chunks| chunks.trailing_ones()) >= count)
            .then_some(count)
    };
    let layer = state.owner(volume).and_then(|row| row.lineage.layer.as_ref());
    Covers {
        volume,
        end: told.values().map(|covered| covered.end).max().unwrap_or(0),
        whole: layer
            .and_then(|layer| layer.chunk_counts().map(count_if_whole).sum::<Option<u32>>())
            .unwrap_or(0),
    }
}

impl Stored {
    /// What was found of a volume, in pieces that fit a step.
    fn found(&self, state: &MetaState, volume: VolumeId) -> Vec<VolumeData> {
        let piece =
            |segments: &[_]| VolumeData { volume, epoch: self.epoch, segments: segments.to_vec() };
        if self.segments.is_empty() {
            let is_newer =
                state.restored().is_some_and(|restored| volume.number() > restored.last_volume);
            return (is_newer || state.owner(volume).is_some())
                .then(|| piece(&[]))
                .into_iter()
                .collect();
        }
        let holder = |(_, copyset, chunks): &(Epoch, CopysetId, u64)| (copyset.get(), *chunks);
        let segments: Vec<_> = self
            .segments
            .iter()
            .map(|(index, of)| (*index, of.iter().map(holder).collect()))
            .collect();
        segments.chunks(STEP_ITEMS).map(piece).collect()
    }
}
