//! The server that runs during a restore. It takes catalogues, and tells all other callers to try
//! again: if their calls were unknown here, guests would get errors.

use super::recovery::MESSAGE_BYTES_MAX;
use crate::node::restore::catalogue_fetch::Gathering;
use crate::storage::meta_log::Revision;
use futures_util::future::LocalBoxFuture;
use prometheus_client::registry::Registry;
use spline_rpc::cluster_id::ClusterId;
use spline_rpc::guard::Guard;
use spline_rpc::router::Router;
use spline_rpc::server::{self, Service};
use spline_rpc::{Method, mds as pb};
use spline_trust::Acceptor;
use spline_types::ChunkserverId;
use std::future::pending;
use tokio::net::TcpListener;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

/// Chunkservers send their address books only to an inventory.
const INVENTORY: u64 = 1;

/// Serves until it is dropped.
pub(crate) fn serve(
    listener: TcpListener,
    gathering: Gathering,
) -> LocalBoxFuture<'static, anyhow::Result<()>> {
    let router = Router::<Gathering>::new(gathering).route(pb::recovery::Attend, attend);
    let guarded = Guard::new(&mut Registry::default())
        .around(router.with_request_limit(MESSAGE_BYTES_MAX).into_service());
    let service = Service::new(move |request| match request.uri().path() {
        pb::recovery::Attend::PATH => guarded.answer(request),
        _ => Service::refuse(not_yet()),
    });

    let incoming = server::incoming(Acceptor::new(listener, spline_trust::current()));
    let served = server::serve(Server::builder(), service, incoming, Box::pin(pending()));
    Box::pin(async move { Ok(served.await?) })
}

fn not_yet() -> Status {
    Status::unavailable("the metadata is being restored, try again")
}

async fn attend(
    gathering: &Gathering,
    request: Request<pb::AttendRequest>,
) -> Result<Response<pb::AttendReply>, Status> {
    let cluster = ClusterId::named_in(request.metadata()).ok_or_else(not_yet)?;
    let asked = request.into_inner();
    let from = ChunkserverId::new(asked.from.unwrap_or_default().id);
    let book: Vec<_> = asked.book.iter().map(|place| ChunkserverId::new(place.id)).collect();
    let pb::Catalogue { history, revision: index, data } = asked.catalogue.unwrap_or_default();
    let send_catalogue = asked.census == INVENTORY
        && gathering.offer(cluster.as_str(), from, &book, Revision { history, index }, &data);
    Ok(Response::new(pb::AttendReply { send_catalogue, census: INVENTORY, ..Default::default() }))
}
