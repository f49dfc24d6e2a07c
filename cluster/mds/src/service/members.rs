//! The service `Members`: metadata servers join and greet each other; operators list and remove
//! them, and change settings.

use super::routes::{Call, Routes};
use super::{Service, millis};
use crate::grpc_status::status_of;
use crate::node::members::status::Server;
use crate::node::peer_client::{message_of, peer_info_of};
use crate::ops::leadership::Leadership;
use spline_metadata::record::members::MemberId;
use spline_metadata::refusal::Refusal;
use spline_rpc::Method;
use spline_rpc::mds as pb;
use std::time::Duration;
use tonic::Extensions;
use tonic::{Request, Response, Status};

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .with_call(pb::members::Join, join)
        .on_every_server(pb::members::Greet, greet)
        .on_every_server(pb::members::List, list)
        .with_call(pb::members::Remove, remove)
        .with_call(pb::members::Set, set)
        .route(pb::members::Settings, settings)
}

async fn join(call: &Call, asked: pb::MemberCard) -> Result<pb::JoinReply, Refusal> {
    let leadership = &*call.leadership;
    let peer_info = peer_info_of(asked)?;
    if peer_info.store.is_empty() {
        return Err(Refusal::invalid("store_uuid must not be empty"));
    }
    let MemberId(id) = call.service.members.join(&leadership.context, peer_info).await?;
    Ok(leadership.context.meta_log.peek(|state| pb::JoinReply {
        id,
        cluster_id: state.cluster().to_owned(),
        history: state.history(),
    }))
}

async fn greet(
    service: &Service,
    request: Request<pb::MemberCard>,
) -> Result<Response<pb::MemberCard>, Status> {
    Ok(Response::new(message_of(
        service.members.meet(peer_info_of(request.into_inner()).map_err(status_of)?),
    )))
}

async fn list(
    service: &Service,
    request: Request<pb::ListMembersRequest>,
) -> Result<Response<pb::ListMembersReply>, Status> {
    let leads = match service.leadership().await {
        Err(status) if request.get_ref().from_leader => return Err(status),
        leadership => leadership.is_ok(),
    };
    let overview = service.members.overview(leads);
    let members = overview.servers.into_iter().map(member).collect();
    let reply = pb::ListMembersReply {
        term: overview.term,
        members,
        warnings: overview.warning.into_iter().collect(),
        up_to_date: overview.is_up_to_date,
    };
    let headers = service.answered(pb::members::List::LABEL, Duration::ZERO);
    Ok(Response::from_parts(headers, reply, Extensions::new()))
}

async fn remove(
    call: &Call,
    asked: pb::RemoveMemberRequest,
) -> Result<pb::RemoveMemberReply, Refusal> {
    let leadership = &*call.leadership;
    call.service.members.remove(&leadership.context, MemberId(asked.id)).await?;
    Ok(pb::RemoveMemberReply {})
}

async fn set(call: &Call, asked: pb::ClusterSettings) -> Result<pb::ClusterSettings, Refusal> {
    let leadership = &*call.leadership;
    let all =
        call.service.members.set(&leadership.context, asked.values.into_iter().collect()).await?;
    Ok(pb::ClusterSettings { values: all.into_iter().collect() })
}

async fn settings(
    leadership: &Leadership,
    _: pb::SettingsRequest,
) -> Result<pb::ClusterSettings, Refusal> {
    let values = leadership.context.config.settings().into_iter().collect();
    Ok(pb::ClusterSettings { values })
}

fn member(server: Server) -> pb::MemberStatus {
    pb::MemberStatus {
        id: server.id.0,
        role: server.role.to_owned(),
        address: server.address.to_string(),
        host: server.host,
        behind: server.behind,
        heard_ms: server.heard.map(millis),
        version: server.version,
    }
}
