//! Admits work in the background by the room of its pool and its tenant (`background_never_fills`,
//! `full_is_local`).
//!
//! Each function takes the locks of the topology and of the worker registry, so its caller must
//! hold neither. Must never know: generated types.

use crate::ops::context::Context;
use spline_metadata::MetaState;
use spline_metadata::record::Volume;
use spline_metadata::record::snapshots::Layer;
use spline_metadata::record::tasks::{Attempt, Work};
use spline_metadata::refusal::Refusal;
use spline_scheduler::room::Room;
use spline_types::limits::SEGMENT_BYTES;
use spline_types::space::BACKGROUND_PERCENT;
use spline_types::{ByteSize, PoolId, TenantId};
use std::collections::BTreeMap;
use std::time::Instant;

/// Messages name sizes in these steps.
const SHOWN_BYTES: u64 = 1 << 20;

/// What a volume of this pool and tenant may still take.
pub(crate) fn of(context: &Context, state: &MetaState, pool: PoolId, tenant: TenantId) -> Room {
    let settings = context.config.scheduling();
    Room::of(state, &context.topology(), &settings, pool, tenant, Instant::now())
}

/// What this volume may still take.
pub(crate) fn of_volume(context: &Context, state: &MetaState, volume: &Volume) -> Room {
    of(context, state, volume.attributes.pool, volume.id.tenant())
}

/// Checks that work in the background, which people call `what`, may take so many bytes of one
/// replica, beside what running flattens and moves still need.
///
/// # Errors
/// `NoSpace`, with the need, the room and a remedy.
pub(crate) fn require(
    context: &Context,
    state: &MetaState,
    pool: PoolId,
    tenant: TenantId,
    bytes: u64,
    what: &str,
) -> Result<(), Refusal> {
    let Some(shortage) = Budget::new(context, state).shortage(pool, tenant, bytes) else {
        return Ok(());
    };
    Err(Refusal::no_space(format!("{what} {}", shortage.of_need(bytes))))
}

/// Says which of a volume's pool and tenant leaves no room for work in the background, and the
/// remedy.
pub(crate) fn why_none(context: &Context, state: &MetaState, volume: &Volume) -> Option<String> {
    let mut budget = Budget { context, state, claims: Vec::new(), pools: BTreeMap::new() };
    let shortage = budget.shortage(volume.attributes.pool, volume.id.tenant(), 1)?;
    Some(format!("{} is nearly full: {}", shortage.place, shortage.remedy))
}

/// The room that running flattens and moves leave. It serves many questions about one state.
pub(crate) struct Budget<'a> {
    context: &'a Context,
    state: &'a MetaState,
    claims: Vec<Claim>,
    /// The room for the background of the pools that were asked for.
    pools: BTreeMap<PoolId, u64>,
}

/// What a running flatten, move or restore in place still needs.
struct Claim {
    pool: PoolId,
    tenant: TenantId,
    bytes: u64,
}

/// A pool or a tenant that has too little room for work in the background.
pub(crate) struct Shortage {
    /// `pool NAME` or `tenant NAME`.
    place: String,
    /// What makes room there.
    remedy: String,
    room: u64,
    claimed: u64,
}

impl<'a> Budget<'a> {
    pub(crate) fn new(context: &'a Context, state: &'a MetaState) -> Self {
        let table = state.task_table();
        let claims = table.attempts().filter_map(|attempt| {
            let Work::Flatten(id) = table.attempted(attempt)?.work else { return None };
            let clone = state.volume(id)?;
            let need = flatten_need(context, state, clone);

            // The need of a forced one may be far too high, and would keep all others waiting.
            let workers = context.worker_registry();
            if workers.task_space.is_forced(attempt.task) {
                return None;
            }
            let bytes = need.saturating_sub(workers.progress(attempt).sent);
            Some(Claim { pool: clone.attributes.pool, tenant: id.tenant(), bytes })
        });

        // Of a source with snapshots, nobody knows how much is copied.
        let moves = state.named_moves().filter(|it| it.replacement.error.is_empty()).map(|it| {
            let (topology, id) = (context.topology(), it.source.id);
            let has_snapshots = state.snapshots().of_volume(id).next().is_some();
            let need = if has_snapshots { 0 } else { topology.bytes_of_volume(id) };
            let bytes = need.saturating_sub(topology.bytes_of_volume(it.copy.id));
            Claim { pool: it.copy.attributes.pool, tenant: id.tenant(), bytes }
        });
        let restores = state.overwritten().filter_map(|volume| {
            let task = state.restore_task(volume)?;
            let need = volume.marked_restore()?.needed_bytes?;
            let attempt = Attempt { task, number: table.open.get(&task)?.attempt };
            table.attempted(attempt)?;
            let bytes = need.saturating_sub(context.worker_registry().progress(attempt).sent);
            Some(Claim { pool: volume.attributes.pool, tenant: volume.id.tenant(), bytes })
        });
        Self {
            context,
            state,
            claims: claims.chain(moves).chain(restores).collect(),
            pools: BTreeMap::new(),
        }
    }

    /// Where so many more bytes do not fit.
    pub(crate) fn shortage(
        &mut self,
        pool: PoolId,
        tenant: TenantId,
        bytes: u64,
    ) -> Option<Shortage> {
        let (context, state) = (self.context, self.state);
        let topology = context.topology();

        let room = Room::of_tenant(state, &topology, tenant).background;
        let claimed = self.claimed(|claim| claim.tenant == tenant);
        if let Some(row) = state.tenants().get(tenant)
            && bytes > room.saturating_sub(claimed)
        {
            let name = row.tenant.name;
            let remedy = format!(
                "delete volumes or snapshots of the tenant that are not needed, and purge them from \
                 the trash, or have its limit raised with spline tenant set {name} --stored SIZE"
            );
            return Some(Shortage { place: format!("tenant {name}"), remedy, room, claimed });
        }

        let room = *self.pools.entry(pool).or_insert_with(|| {
            let settings = context.config.scheduling();
            Room::of_pool(state, &topology, &settings, pool, Instant::now()).background
        });
        let claimed = self.claimed(|claim| claim.pool == pool);
        (bytes > room.saturating_sub(claimed)).then(|| Shortage {
            place: format!("pool {}", state.pools().get(pool).name),
            remedy:
                "add disks, or delete volumes or snapshots that are not needed, and purge them \
                     from the trash"
                    .to_owned(),
            room,
            claimed,
        })
    }

    fn claimed(&self, counts: impl Fn(&Claim) -> bool) -> u64 {
        let claims = self.claims.iter().filter(|claim| counts(claim));
        claims.map(|claim| claim.bytes).fold(0, u64::saturating_add)
    }
}

impl Shortage {
    /// Continues a sentence whose subject needs so many bytes.
    pub(crate) fn of_need(&self, bytes: u64) -> String {
        let Self { place, remedy, room, claimed } = self;
        let need = ByteSize(bytes.div_ceil(SHOWN_BYTES).saturating_mul(SHOWN_BYTES));
        let [room, taken] = [room, claimed].map(|it| ByteSize(it / SHOWN_BYTES * SHOWN_BYTES));
        let (others, wait) = match claimed {
            0 => (String::new(), ""),
            _ => (format!(", and running flattens and moves need {taken}"), "wait for them, or "),
        };
        format!(
            "needs up to {need}, but {place} has room for {room} of work in the background, which \
             stops at {BACKGROUND_PERCENT} % full{others}: {wait}{remedy}"
        )
    }
}

/// The most that a flatten copies into a clone. It may be much less: copysets tell only what a
/// volume stores with all its snapshots, and not where.
pub(crate) fn flatten_need(context: &Context, state: &MetaState, clone: &Volume) -> u64 {
    let topology = context.topology();
    let workers = context.worker_registry();

    let extent =
        |layer: &Layer| layer.size.min(layer.segments.iter().count() as u64 * SEGMENT_BYTES);
    let stored = |layer: &Layer| {
        let bytes = if layer.is_backup {
            workers.task_space.bytes_of_backup(layer.id.volume).unwrap_or(u64::MAX)
        } else {
            topology.bytes_of_volume(layer.id.volume)
        };
        bytes.min(extent(layer))
    };
    let below = state.layers(clone).map(stored).fold(0, u64::saturating_add);

    let has_snapshots = state.snapshots().of_volume(clone.id).next().is_some();
    let own = if has_snapshots { 0 } else { topology.bytes_of_volume(clone.id) };
    below.min(state.layers(clone).next().map_or(0, extent)).min(clone.size.saturating_sub(own))
}
