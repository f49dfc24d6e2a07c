//! The answer to a heartbeat: addresses, replicas to hold, and operators and deletions to carry
//! out.
//!
//! Called by [`super::Cluster`]. Has no side effects. Must never know: generated types, the log.

use super::scrub::Check;
use crate::config::Config;
use crate::ops::address_book::{PeerAddress, book};
use spline_metadata::MetaState;
use spline_metadata::record::salvage::SalvageOrder;
use spline_metadata::record::{Change, Copyset, is_majority};
use spline_scheduler::topology::Topology;
use spline_types::coding::CodingOrders;
use spline_types::space::Fill;
use spline_types::{ChunkserverId, CopysetId, ReplicaId, TenantId, VolumeId};
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::{Duration, Instant};

/// Heartbeat interval while a chunkserver waits for its copysets, or these for their leaders; also
/// while it takes part in a change, which takes several heartbeats. Not during the copy: that may
/// take hours, and the leader reports its end at once.
pub(crate) const BUSY_INTERVAL: Duration = Duration::from_millis(100);
/// How long after its start a chunkserver may report so often. Copysets without a leader by then
/// will not get one soon.
const BUSY_LIMIT: Duration = Duration::from_secs(30);
/// Most reclaims in one answer. The next answer contains further ones.
const RECLAIMS_MAX: usize = 1000;
/// A new metadata leader asks for all usage in so many parts, because millions of pairs at once
/// would hold up its other calls.
const USAGE_PARTS: usize = 4;
/// The usage of so many copysets is asked for at once in any case.
const USAGE_WANTED_MIN: usize = 16;
/// Guests could fill a disk with less room before its leaders hear of that.
const LITTLE_ROOM_BYTES: u64 = 16 << 30;

/// Identify the lists that a chunkserver has. They depend only on the content, so they outlast the
/// metadata leader. 0: no list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Digests {
    /// Of the address book.
    pub book: u64,
    /// Of its assignments.
    pub assignments: u64,
    /// Of its orders about coding.
    pub coding: u64,
}

/// A change of members that a copyset's leader must make.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MemberChange {
    /// The copyset.
    pub copyset: CopysetId,
    /// The new replicas.
    pub add: Vec<ReplicaId>,
    /// The replicas that leave when the new ones have caught up.
    pub remove: Vec<ReplicaId>,
}

/// A replica that the chunkserver should hold.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Assignment {
    /// The copyset.
    pub copyset: CopysetId,
    /// The replica.
    pub replica: ReplicaId,
    /// The replica is being added: create it empty if it does not exist.
    pub joins: bool,
    /// All replicas of the copyset. One that is being added comes last.
    pub members: Vec<ReplicaId>,
    /// The group never had a leader: its first member must initialise it.
    pub bootstrap: bool,
    /// The replica has yet to become the only member.
    pub salvage: Option<SalvageOrder>,
}

/// The answer to a heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Orders {
    /// Time until the next report.
    pub interval: Duration,
    /// All chunkservers that have an address.
    pub book: Vec<PeerAddress>,
    /// All replicas that the chunkserver should hold.
    pub assignments: Vec<Assignment>,
    /// Replicas that it has reported and that are no longer members.
    pub removed: Vec<(CopysetId, ReplicaId)>,
    /// Changes of members in copysets that it leads.
    pub changes: Vec<MemberChange>,
    /// Transfers of leadership for copysets that it leads.
    pub transfers: Vec<(CopysetId, ChunkserverId)>,
    /// Deleted volumes whose chunks it must remove from copysets that it leads.
    pub reclaims: Vec<(CopysetId, VolumeId)>,
    /// Chunkservers without room for another chunk.
    pub full: Vec<ChunkserverId>,
    /// Chunkservers that are about to give up stale data, and then have room.
    pub freeing: Vec<ChunkserverId>,
    /// Tenants that store all that they may.
    pub full_tenants: Vec<TenantId>,
    /// Chunkservers on which work in the background must pause.
    pub nearly_full: Vec<ChunkserverId>,
    /// Tenants for which it must pause.
    pub nearly_full_tenants: Vec<TenantId>,
    /// The disks with little room.
    pub fills: BTreeMap<ChunkserverId, Fill>,
    /// It should lead nothing that another one can.
    pub is_demoted: bool,
    /// The check of its disk that it should make.
    pub scrub: Option<Check>,
    /// How its copysets code, and the shards that it should hold.
    pub coding: CodingOrders,
    /// The chunkserver has `coding` already.
    pub knows_coding: bool,
    /// Identify `book`, `assignments` and `coding`. A list is empty if the chunkserver has it
    /// already.
    pub digests: Digests,
    /// Copysets whose usage its next report must have whole.
    pub usage_wanted: Vec<CopysetId>,
    /// Rows of copysets and deletions that were looked at for this heartbeat, each counted once.
    pub rows: usize,
}

/// The orders for chunkserver `id`. `transfers` are the transfers of leadership in progress, each
/// with its copyset and next leader.
pub(crate) fn orders(
    state: &MetaState,
    topology: &Topology,
    transfers: &BTreeMap<CopysetId, ChunkserverId>,
    id: ChunkserverId,
    has: Digests,
    config: &Config,
    now: Instant,
) -> Orders {
    let disks = || state.chunkservers().filter(|server| !server.gone).map(|server| server.id);
    let mut orders = Orders {
        interval: config.heartbeat,
        book: book(state),
        coding: super::coding_orders::orders(state, topology, id, now),
        is_demoted: topology.demotion(id, now).is_some(),
        full_tenants: (state.tenants().iter())
            .filter(|row| topology.is_tenant_full(row))
            .map(|row| row.tenant.id)
            .collect(),
        nearly_full_tenants: (state.tenants().iter())
            .filter(|row| topology.fill_of_tenant(row).is_some_and(Fill::is_nearly_full))
            .map(|row| row.tenant.id)
            .collect(),
        full: disks().filter(|id| topology.refuses_guests(*id, now)).collect(),
        nearly_full: disks().filter(|id| topology.is_nearly_full(*id, now)).collect(),
        fills: disks()
            .filter_map(|id| Some((id, topology.fill(id, now)?)))
            .filter(|(_, fill)| fill.room() < LITTLE_ROOM_BYTES)
            .collect(),
        ..Orders::default()
    };

    let mut waiting = state.copyset_count() == 0;
    let mut led = 0_usize;
    let mut is_changing = false;
    for (copyset, row) in state.copysets_of(id) {
        orders.rows += 1;
        let leader = topology.leader(copyset, now).map(|leader| leader.chunkserver);
        // If there are two, the older one is being removed.
        let own = row.holders().filter(|holder| holder.chunkserver() == id).max();
        if let Some(replica) = own {
            let joins = !row.replicas.contains(&replica);
            let members = row.holders().collect();
            orders.assignments.push(Assignment {
                copyset,
                replica,
                joins,
                members,
                bootstrap: !row.led,
                salvage: row.salvage.clone(),
            });
            waiting |= leader.is_none();
            is_changing |= row.salvage.is_some();
            is_changing |= joins && leader.is_some() && !topology.is_copying(copyset);
        }
        if leader != Some(id) || row.salvage.is_some() {
            continue;
        }
        led += 1;
        if topology.wants_usage(copyset) {
            orders.usage_wanted.push(copyset);
        }
        if let Some(change) = row.change() {
            is_changing |= !topology.is_copying(copyset);
            orders.changes.extend(next_step(copyset, row, change, topology, now));
        } else if let Some(to) = transfers.get(&copyset) {
            orders.transfers.push((copyset, *to));
        }
        let room = RECLAIMS_MAX - orders.reclaims.len();
        orders
            .reclaims
            .extend(state.deletions_in(copyset).map(|volume| (copyset, volume)).take(room));
    }

    let removed = topology.held(id).filter(|(copyset, held)| {
        if orders
            .assignments
            .binary_search_by_key(&(*copyset, held.replica), |own| (own.copyset, own.replica))
            .is_ok()
        {
            return false;
        }
        orders.rows += 1;
        let learners = topology.leader(*copyset, now).and_then(|leader| leader.learners.as_deref());
        let row = state.copyset(*copyset).zip(learners);
        row.is_some_and(|(row, learners)| row.has_removed(held.replica, learners))
    });
    orders.removed = removed.map(|(copyset, held)| (copyset, held.replica)).collect();

    if is_changing || (waiting && topology.up_for(id, now) < BUSY_LIMIT) {
        orders.interval = BUSY_INTERVAL.min(config.heartbeat);
    }
    orders.rows += orders.reclaims.len();
    orders.usage_wanted.truncate(led.div_ceil(USAGE_PARTS).max(USAGE_WANTED_MIN));
    orders.digests = Digests {
        book: unless_known(&mut orders.book, has.book),
        assignments: unless_known(&mut orders.assignments, has.assignments),
        coding: digest_of(&orders.coding),
    };
    orders.knows_coding = orders.digests.coding == has.coding;
    orders
}

/// Whether a disk holds data that it is about to give up, and has room without that: of replicas
/// that its `orders` remove, of those that await a transfer, or of the transfers.
pub(crate) fn is_freeing(
    state: &MetaState,
    topology: &Topology,
    id: ChunkserverId,
    orders: &Orders,
    now: Instant,
) -> bool {
    let Some(fill) = topology.fill(id, now) else { return false };
    let has_stale_data = !orders.removed.is_empty()
        || !orders.coding.removed.is_empty()
        || (topology.held(id))
            .any(|(copyset, held)| held.transfer.held > 0 || topology.awaits_snapshot(copyset, id));
    let present = state.copysets_of(id).map(|(copyset, _)| topology.bytes_of(copyset));
    let present =
        present.chain(state.shards_of(id).map(|(copyset, _)| topology.shard_bytes_of(copyset)));
    has_stale_data && present.fold(0, u64::saturating_add) < fill.limit.min(fill.used)
}

/// Whether a disk that guests could fill soon holds snapshots that are about to be given up. A
/// copyset without a leader gives up nothing.
pub(crate) fn frees_snapshots(
    state: &MetaState,
    topology: &Topology,
    id: ChunkserverId,
    now: Instant,
) -> bool {
    if topology.fill(id, now).is_none_or(|fill| fill.room() >= LITTLE_ROOM_BYTES) {
        return false;
    }
    let replicas = state.copysets_of(id).map(|(copyset, _)| copyset);
    let copysets = replicas.chain(state.shards_of(id).map(|(copyset, _)| copyset));
    let led = copysets.filter(|copyset| topology.leader(*copyset, now).is_some());
    crate::ops::snapshot::has_temporary_data(state, &led.collect())
}

/// What a leader must do now for a change. A chunkserver holds only one replica of a copyset, so if
/// the new one goes where the old one still is, that is first removed and then deleted.
pub(crate) fn next_step(
    copyset: CopysetId,
    row: &Copyset,
    change: Change,
    topology: &Topology,
    now: Instant,
) -> Option<MemberChange> {
    let Change { add, remove, .. } = change;
    let is_in_place = |old: &ReplicaId| add.iter().any(|it| it.chunkserver() == old.chunkserver());
    let Some(old) = remove.iter().copied().find(is_in_place) else {
        return Some(MemberChange { copyset, add, remove });
    };

    // Until its chunkserver has reported, the old replica may be there or not.
    topology.last_report(old.chunkserver())?;
    let is_there = (topology.held(old.chunkserver()))
        .any(|(of, held)| of == copyset && held.replica == old && !held.lost);
    if !is_there {
        return Some(MemberChange { copyset, add, remove });
    }

    let stays = |replica: &&ReplicaId| {
        let id = replica.chunkserver();
        **replica != old
            && topology.can_store(id, now)
            && topology.running(copyset, **replica).is_some()
            && !topology.lags(copyset, id)
    };
    let can_leave = row.replicas.contains(&old)
        && is_majority(row.replicas.iter().filter(stays).count(), row.replicas.len());
    can_leave.then(|| MemberChange { copyset, add: Vec::new(), remove })
}

/// Returns the digest of a list, and empties the list if that is the known one. If another build
/// hashes otherwise, it is sent once more.
fn unless_known<T: Hash>(list: &mut Vec<T>, known: u64) -> u64 {
    let digest = digest_of(list);
    if digest == known {
        list.clear();
    }
    digest
}

fn digest_of(content: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    content.hash(&mut hasher);
    hasher.finish().max(1)
}
