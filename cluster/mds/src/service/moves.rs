//! The service `Moves`: moves within the cluster that keep the volume's name, and room for others.

use super::routes::Routes;
use super::scope::{move_destination, own_id};
use super::volumes::volume;
use super::{attributes, name, optional_name};
use crate::ops::leadership::Leadership;
use crate::ops::moves::{self, SessionId};
use spline_metadata::refusal::Refusal;
use spline_rpc::mds as pb;
use spline_types::Epoch;
use spline_types::limits::MOVE_RATE_MIN;

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .route(pb::moves::Start, start)
        .route(pb::moves::CheckRoom, check_room)
        .route(pb::moves::Cancel, cancel)
        .route(pb::moves::Complete, complete)
        .route(pb::moves::Switch, switch)
}

async fn start(
    leadership: &Leadership,
    asked: pb::StartMoveRequest,
) -> Result<pb::Volume, Refusal> {
    let (name, wanted) = (name(&asked.name)?, attributes(&asked.pool, &[], asked.encrypt)?);
    if let Some(rate @ 1..MOVE_RATE_MIN) = asked.bytes_per_second {
        return Err(Refusal::invalid(format!(
            "a move copies at least {MOVE_RATE_MIN} bytes in a second; 0 means no limit: \
                     bytes_per_second={rate}"
        )));
    }
    Ok(volume(&moves::start(leadership, &name, &wanted, asked.bytes_per_second).await?))
}

async fn check_room(
    leadership: &Leadership,
    asked: pb::CheckRoomRequest,
) -> Result<pb::CheckRoomReply, Refusal> {
    let (source, destination) =
        (optional_name(&asked.source)?, move_destination(&asked.destination)?);
    let wanted = attributes(&asked.pool, &[], false)?;
    moves::check(leadership, source.as_ref(), &destination, &wanted, asked.bytes).await?;
    Ok(pb::CheckRoomReply {})
}

async fn cancel(
    leadership: &Leadership,
    asked: pb::GetVolumeRequest,
) -> Result<pb::CancelMoveReply, Refusal> {
    let existed = moves::cancel(leadership, &name(&asked.name)?).await?;
    Ok(pb::CancelMoveReply { existed })
}

async fn complete(
    leadership: &Leadership,
    asked: pb::GetVolumeRequest,
) -> Result<pb::Volume, Refusal> {
    Ok(volume(&moves::complete(leadership, &name(&asked.name)?).await?))
}

async fn switch(
    leadership: &Leadership,
    asked: pb::SwitchMoveRequest,
) -> Result<pb::SwitchMoveReply, Refusal> {
    moves::switch(leadership, session(asked.source)?, session(asked.copy)?).await?;
    Ok(pb::SwitchMoveReply {})
}

fn session(told: Option<pb::SessionRef>) -> Result<SessionId, Refusal> {
    let told = told.unwrap_or_default();
    Ok(SessionId { volume: own_id(told.volume_id)?, epoch: Epoch::new(told.epoch) })
}
