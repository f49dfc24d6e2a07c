//! The service `Mirrors`. For the command line and the HTTP API.

use super::routes::Routes;
use super::{millis, name, parsed};
use crate::clock::unix_ms;
use crate::ops::context::Context;
use crate::ops::health::mirror_info::MirrorInfo;
use crate::ops::leadership::Leadership;
use crate::ops::mirrors::{self, Changed};
use spline_metadata::MetaState;
use spline_metadata::record::mirrors::{Mirror, MirrorId, Role, ShortName};
use spline_metadata::refusal::Refusal;
use spline_rpc::mds as pb;
use std::time::Instant;

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .route(pb::mirrors::List, list)
        .route(pb::mirrors::Add, add)
        .route(pb::mirrors::Remove, remove)
        .route(pb::mirrors::Pause, pause)
        .route(pb::mirrors::Resume, resume)
        .route(pb::mirrors::Verify, verify)
        .route(pb::mirrors::Promote, promote)
        .route(pb::mirrors::Demote, demote)
        .route(pb::mirrors::Test, test)
}

async fn list(
    leadership: &Leadership,
    _: pb::ListMirrorsRequest,
) -> Result<pb::ListMirrorsReply, Refusal> {
    let context = &leadership.context;
    let list = |state: &MetaState| {
        Vec::from_iter(state.mirrors().iter().map(|it| message(context, state, it)))
    };
    let mut mirrors = context.meta_log.read(list).await?;
    mirrors.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(pb::ListMirrorsReply { mirrors })
}

async fn add(
    leadership: &Leadership,
    asked: pb::AddMirrorRequest,
) -> Result<pb::MirrorReply, Refusal> {
    let (id, site) = (MirrorId(rand::random_range(1..=u64::MAX)), parsed(&asked.site)?);
    let mirror = Mirror::new(id, parsed(&asked.name)?, site, Role::Primary, asked.every_ms);
    let volumes = asked.volumes.iter().map(|it| name(it)).collect::<Result<Vec<_>, _>>()?;

    let changed = mirrors::add(&leadership.context, mirror.clone(), &volumes).await?;
    Ok(reply(&leadership.context, &mirror.name, changed))
}

async fn remove(
    leadership: &Leadership,
    asked: pb::MirrorRequest,
) -> Result<pb::MirrorReply, Refusal> {
    let name = parsed(&asked.name)?;
    let changed = mirrors::remove(&leadership.context, &name).await?;
    Ok(reply(&leadership.context, &name, changed))
}

async fn pause(
    leadership: &Leadership,
    asked: pb::MirrorRequest,
) -> Result<pb::MirrorReply, Refusal> {
    let name = parsed(&asked.name)?;
    let changed = mirrors::set_paused(leadership, &name, true).await?;
    Ok(reply(&leadership.context, &name, changed))
}

async fn resume(
    leadership: &Leadership,
    asked: pb::MirrorRequest,
) -> Result<pb::MirrorReply, Refusal> {
    let name = parsed(&asked.name)?;
    let changed = mirrors::set_paused(leadership, &name, false).await?;
    Ok(reply(&leadership.context, &name, changed))
}

async fn verify(
    leadership: &Leadership,
    asked: pb::MirrorRequest,
) -> Result<pb::MirrorReply, Refusal> {
    let name = parsed(&asked.name)?;
    let changed = mirrors::verify(&leadership.context, &name).await?;
    Ok(reply(&leadership.context, &name, changed))
}

async fn promote(
    leadership: &Leadership,
    asked: pb::MirrorRequest,
) -> Result<pb::MirrorReply, Refusal> {
    let name = parsed(&asked.name)?;
    let changed = mirrors::promote(&leadership.context, &name, asked.force).await?;
    Ok(reply(&leadership.context, &name, changed))
}

async fn demote(
    leadership: &Leadership,
    asked: pb::MirrorRequest,
) -> Result<pb::MirrorReply, Refusal> {
    let name = parsed(&asked.name)?;
    let changed = mirrors::demote(leadership, &name, asked.force).await?;
    Ok(reply(&leadership.context, &name, changed))
}

async fn test(
    leadership: &Leadership,
    asked: pb::TestMirrorRequest,
) -> Result<pb::TestMirrorReply, Refusal> {
    let clones = mirrors::test(leadership, &parsed(&asked.name)?, &asked.prefix).await?;
    Ok(pb::TestMirrorReply { volumes: clones.iter().map(ToString::to_string).collect() })
}

fn reply(context: &Context, name: &ShortName, changed: Changed) -> pb::MirrorReply {
    let shown =
        |state: &MetaState| Some(message(context, state, state.mirrors().named(name).ok()?));
    let Changed { is_change, warnings } = changed;
    pb::MirrorReply { mirror: context.meta_log.peek(shown), changed: is_change, warnings }
}

fn message(context: &Context, state: &MetaState, mirror: &Mirror) -> pb::Mirror {
    let info = MirrorInfo::of(state, &mut context.mirrors(), mirror, Instant::now(), unix_ms());
    let difference = context.mirrors().difference(state, mirror).unwrap_or_default();
    let peer = info.peer.unwrap_or_default();
    pb::Mirror {
        name: mirror.name.to_string(),
        site: mirror.site.to_string(),
        role: mirror.role.name().to_owned(),
        generation: mirror.generation,
        volumes: info.volumes.iter().map(ToString::to_string).collect(),
        every_ms: millis(info.every),
        state: info.state.to_owned(),
        point_age_ms: info.point_age.map(millis),
        point_unix_ms: info.point_ms,
        unsent_bytes: info.unsent_bytes,
        problem: info.problem.unwrap_or_else(|| difference.clone()),
        peer_role: peer.side.map_or("", |side| side.role.name()).to_owned(),
        peer_in_use: peer.in_use,
        verifying: mirror.verification.is_due,
        verified_unix_ms: mirror.verification.ended_ms,
        differing_bytes: mirror.verification.differing_bytes,
        difference,
    }
}
