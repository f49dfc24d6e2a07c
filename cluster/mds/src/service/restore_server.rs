//! The server of `restore --from-chunkservers`. It takes catalogues, and tells all other callers to
//! try again: if their calls were unknown here, guests would get errors.

use super::recovery::{MESSAGE_BYTES_MAX, Pieces};
use crate::node::restore::catalogue_fetch::Gathering;
use crate::storage::meta_log::Revision;
use futures_util::future::{Either, LocalBoxFuture, Ready, ready};
use prometheus_client::registry::Registry;
use spline_rpc::cluster_id::ClusterId;
use spline_rpc::guard::{Guard, Guarded};
use spline_rpc::{mds as pb, server};
use spline_trust::Acceptor;
use spline_types::ChunkserverId;
use std::task::{Context, Poll};
use tokio::net::TcpListener;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::{Request, Response, Status};

/// Chunkservers send their address books only to an inventory.
const INVENTORY: u64 = 1;

/// Serves until it is dropped.
pub fn serve(
    listener: TcpListener,
    gathering: Gathering,
) -> LocalBoxFuture<'static, anyhow::Result<()>> {
    let service = pb::recovery_server::RecoveryServer::new(gathering)
        .max_decoding_message_size(MESSAGE_BYTES_MAX);
    let service = OnlyRecovery(Guarded::new(service, &Guard::new(&mut Registry::default())));
    let incoming = server::incoming(Acceptor::new(listener, spline_trust::current()));
    Box::pin(async move {
        Ok(server::serve(
            tonic::transport::Server::builder(),
            service,
            incoming,
            std::future::pending(),
        )
        .await?)
    })
}

fn not_yet() -> Status {
    Status::unavailable("the metadata is being restored, try again")
}

#[derive(Clone)]
struct OnlyRecovery<S>(S);

impl<S: Service<http::Request<Body>, Response = http::Response<Body>>> Service<http::Request<Body>>
    for OnlyRecovery<S>
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, Ready<Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        if request.uri().path().contains(pb::recovery_server::SERVICE_NAME) {
            Either::Left(self.0.call(request))
        } else {
            Either::Right(ready(Ok(not_yet().into_http())))
        }
    }
}

#[tonic::async_trait]
impl pb::recovery_server::Recovery for Gathering {
    type BackupStream = Pieces;

    async fn attend(
        &self,
        request: Request<pb::AttendRequest>,
    ) -> Result<Response<pb::AttendReply>, Status> {
        let cluster = ClusterId::named_in(request.metadata()).ok_or_else(not_yet)?;
        let asked = request.into_inner();
        let from = ChunkserverId::new(asked.from.unwrap_or_default().id);
        let book: Vec<_> = asked.book.iter().map(|place| ChunkserverId::new(place.id)).collect();
        let pb::Catalogue { history, revision: index, data } = asked.catalogue.unwrap_or_default();
        let send_catalogue = asked.census == INVENTORY
            && self.offer(cluster.as_str(), from, &book, Revision { history, index }, &data);
        Ok(Response::new(pb::AttendReply {
            send_catalogue,
            census: INVENTORY,
            ..Default::default()
        }))
    }

    async fn backup(&self, _: Request<pb::BackupRequest>) -> Result<Response<Pieces>, Status> {
        Err(not_yet())
    }

    async fn accept_loss(
        &self,
        _: Request<pb::AcceptLossRequest>,
    ) -> Result<Response<pb::AcceptLossReply>, Status> {
        Err(not_yet())
    }

    async fn testify(
        &self,
        _: Request<pb::TestifyRequest>,
    ) -> Result<Response<pb::TestifyReply>, Status> {
        Err(not_yet())
    }
}
