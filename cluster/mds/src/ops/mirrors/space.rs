//! Keeps mirrors from taking the space of guests (`background_never_fills`): a primary gives up its
//! hidden snapshots, and a standby pauses its round, or returns to its point.

use super::change;
use crate::clock::unix_ms;
use crate::ops::context::Context;
use crate::ops::leadership::Leadership;
use crate::ops::room;
use crate::ops::soft_state::mirror_registry::has_snapshots;
use spline_metadata::MetaState;
use spline_metadata::command::mirrors::{MirrorChange, Round};
use spline_metadata::record::Volume;
use spline_metadata::record::mirrors::{Mirror, PointId, Role};
use spline_metadata::refusal::Refusal;
use spline_scheduler::room::Room;
use spline_types::TenantId;
use spline_types::ordered::set_of;
use spline_types::space::SpacePriority;
use std::time::Instant;

/// The attempt of a round that has only undone another. Those of workers are random.
const NO_ATTEMPT: u64 = 0;

/// Forgets what is outdated, and has mirrors give up what is in the way of guests.
pub(crate) async fn tidy(leadership: &Leadership) {
    let (context, now) = (&leadership.context, Instant::now());
    let changes = context.meta_log.peek(|state| {
        context.mirrors().prune(state, now);
        let mirrors = state.mirrors().iter().filter(|_| !state.is_recovering());
        Vec::from_iter(mirrors.filter_map(|mirror| {
            let asked = match mirror.role {
                Role::Primary => {
                    gives_up(leadership, state, mirror, now).then_some(MirrorChange::GiveUp)
                }
                Role::Standby => undoing(context, state, mirror, now).map(MirrorChange::Receive),
                Role::Demoting => None,
            };
            Some((mirror.id, mirror.role, asked?))
        }))
    });

    for (id, role, asked) in changes {
        context.mirrors().of(id).gave_up = Some(Instant::now());
        match change(context, id, asked).await {
            Ok(()) => context.metrics.tasks.gave_up_snapshot(role.name()),
            Err(refusal) => tracing::warn!(%refusal, "could not give up the space of a mirror"),
        }
    }
}

/// Whether a primary must give up its snapshots. A round that gets on keeps them until the fill is
/// critical, and beyond that while they hold no space and no guest is refused.
fn gives_up(leadership: &Leadership, state: &MetaState, mirror: &Mirror, now: Instant) -> bool {
    let context = &leadership.context;
    if !has_snapshots(mirror) {
        return false;
    }
    let room = room_of(context, state, mirror, |volume| volume.id.tenant());
    if !room.is_nearly_full {
        return false;
    }

    let gets_on = context.mirrors().gets_on(mirror.id, now);
    if state.sendable(mirror).is_none() || !gets_on {
        return true;
    }

    let kept = mirror.point.iter().chain(&mirror.pending).filter(|it| !it.is_given_up);
    let mut snapshots = kept.flat_map(|point| mirror.snapshots(point));
    let gives_way = room.guests == 0
        || room.is_critical && snapshots.any(|id| leadership.snapshots.may_hold_space(id));
    if gives_way {
        let why = why_none(context, state, mirror);
        context.mirrors().of(mirror.id).shortage =
            Some(format!("its rounds give way to guests, because {why}"));
    }
    gives_way
}

/// The round that takes a standby back to its point (`standby_has_a_point`), if half a round is in
/// the way. Any new round begins with that rollback, and fences the receiver.
fn undoing(context: &Context, state: &MetaState, mirror: &Mirror, now: Instant) -> Option<Round> {
    mirror.receiving.filter(|it| it.round.is_some() && it.attempt != NO_ATTEMPT)?;
    let is_switching = context.mirrors().is_switching(mirror.id, now);
    let is_running = mirror.pause.is_none() && mirror.split.is_none();

    let is_due = is_running && !is_switching && room_of_standby(context, state, mirror).is_critical;
    is_due.then(|| Round {
        id: PointId(rand::random()),
        attempt: NO_ATTEMPT,
        generation: mirror.generation,
        seen: state.side_of(mirror).point,
        has_base: true,
        cut_ms: unix_ms(),
    })
}

/// Checks that no tenant of a primary is full: after a cut even overwriting takes space.
///
/// # Errors
/// `NoSpace`.
pub(super) fn ensure_may_cut(
    context: &Context,
    state: &MetaState,
    mirror: &Mirror,
) -> Result<(), Refusal> {
    if mirror.role != Role::Primary || room_of_tenants(context, state, mirror).guests > 0 {
        return Ok(());
    }
    let why = why_none(context, state, mirror);
    Err(Refusal::no_space(format!("the next round waits for space, because {why}")))
}

/// Checks that a standby may receive a round. The rounds of a switchover may take what guests may,
/// because guests wait for them.
///
/// # Errors
/// `NoSpace`.
pub(super) fn ensure_may_receive(
    context: &Context,
    mirror: &Mirror,
    is_switching: bool,
) -> Result<(), Refusal> {
    context.meta_log.peek(|state| {
        let what = if is_switching {
            let room = room_of(context, state, mirror, |volume| volume.id.tenant());
            (room.guests == 0).then_some("is full")
        } else {
            room_of_standby(context, state, mirror).is_nearly_full.then_some("waits for space")
        };
        what.map_or(Ok(()), |what| {
            let why = why_none(context, state, mirror);
            Err(Refusal::no_space(format!("the standby {what}, because at its site {why}")))
        })
    })
}

/// How the receiver of a round writes, after [`ensure_may_receive`] has let it pass.
pub(crate) fn priority_of(context: &Context, state: &MetaState, mirror: &Mirror) -> SpacePriority {
    let is_switching = context.mirrors().is_switching(mirror.id, Instant::now());
    let has_room = !room_of_standby(context, state, mirror).is_nearly_full;
    if is_switching || has_room && room_of_tenants(context, state, mirror).is_nearly_full {
        SpacePriority::Guest
    } else {
        SpacePriority::Background
    }
}

/// A tenant that has only standbys here has no guest to leave room for, and may need all of its
/// limit for a point and a round.
fn room_of_standby(context: &Context, state: &MetaState, mirror: &Mirror) -> Room {
    let is_standby = |volume: &Volume| {
        state.mirrors().of_volume(volume.id).is_some_and(|it| it.role == Role::Standby)
    };
    room_of(context, state, mirror, |volume| {
        let tenant = volume.id.tenant();
        let has_guests = tenant.is_operator() || !state.volumes_of(tenant).all(is_standby);
        if has_guests { tenant } else { TenantId::OPERATOR }
    })
}

/// The least room of the volumes of a mirror, each within the limit of this tenant.
fn room_of(
    context: &Context,
    state: &MetaState,
    mirror: &Mirror,
    tenant_of: impl Fn(&Volume) -> TenantId,
) -> Room {
    let places = set_of(state.volumes_in(mirror).map(|it| (it.attributes.pool, tenant_of(it))));
    let rooms = places.into_iter().map(|(pool, tenant)| room::of(context, state, pool, tenant));
    rooms.fold(Room::UNLIMITED, Room::within)
}

fn room_of_tenants(context: &Context, state: &MetaState, mirror: &Mirror) -> Room {
    let topology = context.topology();
    let rooms = mirror.volumes.iter().map(|id| Room::of_tenant(state, &topology, id.tenant()));
    rooms.fold(Room::UNLIMITED, Room::within)
}

fn why_none(context: &Context, state: &MetaState, mirror: &Mirror) -> String {
    let why = state.volumes_in(mirror).find_map(|volume| room::why_none(context, state, volume));
    why.unwrap_or_else(|| "a pool or a tenant was nearly full".to_owned())
}
