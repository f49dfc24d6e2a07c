//! What `build.rs` makes of each gRPC service: the [`Method`] of each call, and a typed client for
//! one connection.
//!
//! tonic's own stubs compile its whole machinery again for each pair of messages, in each crate
//! that makes the call. These only encode and decode.

use crate::method::{Messages, Method, decode, encode};
use crate::raw_message::Raw;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use prost::bytes::Bytes;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

/// A client's connection, for any service.
#[derive(Clone, Debug)]
pub(crate) struct Client(pub(crate) Grpc<Channel>);

impl Client {
    pub(crate) async fn unary<M: Method>(
        &mut self,
        request: Request<M::Request>,
    ) -> Result<Response<M::Reply>, Status> {
        let (metadata, bytes, extensions) =
            self.unary_bytes(M::PATH, request.map(encode)).await?.into_parts();
        match decode(bytes) {
            Ok(message) => Ok(Response::from_parts(metadata, message, extensions)),
            // The metadata names the cluster that has answered.
            Err(status) => Err(Status::with_metadata(status.code(), status.message(), metadata)),
        }
    }

    pub(crate) async fn streaming<M: Method>(
        &mut self,
        request: Request<M::Request>,
    ) -> Result<Response<Messages<M::Reply>>, Status> {
        self.ready().await?;
        let path = PathAndQuery::from_static(M::PATH);
        let answer = self.0.server_streaming(request.map(encode), path, Raw).await?;
        Ok(answer.map(|messages| messages.map(|bytes| decode(bytes?)).boxed()))
    }

    pub(crate) fn unary_bytes(
        &mut self,
        path: &'static str,
        request: Request<Bytes>,
    ) -> BoxFuture<'_, Result<Response<Bytes>, Status>> {
        Box::pin(async move {
            self.ready().await?;
            self.0.unary(request, PathAndQuery::from_static(path), Raw).await
        })
    }

    async fn ready(&mut self) -> Result<(), Status> {
        self.0
            .ready()
            .await
            .map_err(|error| Status::unknown(format!("Service was not ready: {error}")))
    }
}

/// Defines the methods of a service, and its client.
macro_rules! service {
    (@answer unary $Reply:ty) => { $Reply };
    (@answer streaming $Reply:ty) => { $crate::method::Messages<$Reply> };
    (
        $module:ident, $client:ident::$Client:ident;
        $($Method:ident = $path:literal, $label:literal:
            $kind:ident $function:ident($Request:ty) -> $Reply:ty;)*
    ) => {
        pub mod $module {
            $(#[derive(Clone, Copy, Debug)] pub struct $Method;)*
        }

        $(impl $crate::Method for $module::$Method {
            const PATH: &'static str = $path;
            const LABEL: &'static str = $label;
            type Request = $Request;
            type Reply = $Reply;
        })*

        pub mod $client {
            use super::*;
            use tonic::transport::{Channel, Endpoint, Error};
            use tonic::{IntoRequest, Response, Status};
            use $crate::stub::{Client, service};

            #[derive(Clone, Debug)]
            pub struct $Client(Client);

            impl $Client {
                pub fn new(channel: Channel) -> Self {
                    Self(Client(tonic::client::Grpc::new(channel)))
                }

                pub async fn connect(uri: String) -> Result<Self, Error> {
                    Ok(Self::new(Endpoint::new(uri)?.connect().await?))
                }

                #[must_use]
                pub fn max_decoding_message_size(self, bytes: usize) -> Self {
                    Self(Client(self.0.0.max_decoding_message_size(bytes)))
                }

                $(pub fn $function(
                    &mut self,
                    request: impl IntoRequest<$Request>,
                ) -> impl Future<Output = Result<Response<service!(@answer $kind $Reply)>, Status>> {
                    self.0.$kind::<super::$module::$Method>(request.into_request())
                })*
            }
        }
    };
}
pub(crate) use service;
