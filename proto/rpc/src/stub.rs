//! The typed client and server of each gRPC service, with the names that tonic's generator would
//! give them.
//!
//! tonic's own stubs compile its whole machinery again for each pair of messages, in each crate
//! that makes the call. These only encode and decode. All else is done on bytes, and
//! compiled once. `build.rs` calls [`service`] for each service.

use crate::raw_message::Raw;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use prost::Message;
use prost::bytes::Bytes;
use std::convert::Infallible;
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::codegen::http::{self, uri::PathAndQuery};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

/// The messages of a streamed answer.
pub(crate) type Messages<T> = BoxStream<'static, Result<T, Status>>;

type Answer<'a, T> = BoxFuture<'a, Result<Response<T>, Status>>;
pub(crate) type Served = BoxFuture<'static, Result<http::Response<Body>, Infallible>>;

fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}

fn encode(message: impl Message) -> Bytes {
    message.encode_to_vec().into()
}

/// A client's connection, for any service.
#[derive(Clone, Debug)]
pub(crate) struct Client(pub(crate) Grpc<Channel>);

impl Client {
    pub(crate) async fn unary<T: Message + Default>(
        &mut self,
        path: &'static str,
        request: Request<impl Message>,
    ) -> Result<Response<T>, Status> {
        let (metadata, bytes, extensions) =
            self.unary_bytes(path, request.map(encode)).await?.into_parts();
        match decode(bytes) {
            Ok(message) => Ok(Response::from_parts(metadata, message, extensions)),
            // The metadata names the cluster that has answered.
            Err(status) => Err(Status::with_metadata(status.code(), status.message(), metadata)),
        }
    }

    pub(crate) async fn streaming<T: Message + Default>(
        &mut self,
        path: &'static str,
        request: Request<impl Message>,
    ) -> Result<Response<Messages<T>>, Status> {
        self.ready().await?;
        let answer = self
            .0
            .server_streaming(request.map(encode), PathAndQuery::from_static(path), Raw)
            .await?;
        Ok(answer.map(|messages| messages.map(|bytes| decode(bytes?)).boxed()))
    }

    fn unary_bytes(&mut self, path: &'static str, request: Request<Bytes>) -> Answer<'_, Bytes> {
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

/// A call that has arrived at a server, and is not read yet.
pub(crate) struct Incoming {
    pub(crate) request: http::Request<Body>,
    /// Longest message, bytes; `None` for tonic's default.
    pub(crate) bytes_max: Option<usize>,
}

type Handler = Box<dyn Fn(Request<Bytes>) -> Answer<'static, Messages<Bytes>> + Send>;

impl Incoming {
    pub(crate) fn unary<S, M, T>(
        self,
        service: S,
        method: for<'a> fn(&'a S, Request<M>) -> Answer<'a, T>,
    ) -> Served
    where
        S: Clone + Send + Sync + 'static,
        M: Message + Default + 'static,
        T: Message + 'static,
    {
        self.serve(Box::new(move |request| {
            let service = service.clone();
            // On the wire, a single answer is a stream of one message.
            Box::pin(async move { Ok(one(method(&service, decoded(request)?).await?.map(encode))) })
        }))
    }

    pub(crate) fn streaming<S, M, T, A>(
        self,
        service: S,
        method: for<'a> fn(&'a S, Request<M>) -> Answer<'a, A>,
    ) -> Served
    where
        S: Clone + Send + Sync + 'static,
        M: Message + Default + 'static,
        T: Message,
        A: Stream<Item = Result<T, Status>> + Send + 'static,
    {
        self.serve(Box::new(move |request| {
            let service = service.clone();
            Box::pin(async move {
                let answer = method(&service, decoded(request)?).await?;
                Ok(answer.map(|messages| messages.map(|message| message.map(encode)).boxed()))
            })
        }))
    }

    pub(crate) fn unknown(self) -> Served {
        Box::pin(std::future::ready(Ok(Status::unimplemented("").into_http())))
    }

    fn serve(self, handler: Handler) -> Served {
        let mut server =
            tonic::server::Grpc::new(Raw).apply_max_message_size_config(self.bytes_max, None);
        Box::pin(async move {
            Ok(server.server_streaming(tower::service_fn(handler), self.request).await)
        })
    }
}

fn decoded<M: Message + Default>(request: Request<Bytes>) -> Result<Request<M>, Status> {
    let (metadata, extensions, bytes) = request.into_parts();
    Ok(Request::from_parts(metadata, extensions, decode(bytes)?))
}

fn one(answer: Response<Bytes>) -> Response<Messages<Bytes>> {
    answer.map(|message| stream::iter([Ok(message)]).boxed())
}

/// Defines the client of a service, the trait that its server implements, and the server.
macro_rules! service {
    (
        $name:literal => $Service:ident, $client:ident::$Client:ident, $server:ident::$Server:ident;
        unary { $($call:literal => $method:ident($In:ty) -> $Out:ty;)* }
        streaming { $($s_call:literal => $s_method:ident($SIn:ty) -> $SOut:ty as $Stream:ident;)* }
    ) => {
        pub mod $client {
            use super::*;
            use tonic::transport::{Channel, Endpoint, Error};
            use tonic::{IntoRequest, Response, Status};
            use $crate::stub::Client;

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

                $(pub fn $method(
                    &mut self,
                    request: impl IntoRequest<$In>,
                ) -> impl Future<Output = Result<Response<$Out>, Status>> {
                    self.0.unary(concat!("/", $name, "/", $call), request.into_request())
                })*

                $(pub fn $s_method(
                    &mut self,
                    request: impl IntoRequest<$SIn>,
                ) -> impl Future<Output = Result<Response<$crate::stub::Messages<$SOut>>, Status>> {
                    self.0.streaming(concat!("/", $name, "/", $s_call), request.into_request())
                })*
            }
        }

        pub mod $server {
            use super::*;
            use std::sync::Arc;
            use std::task::{Context, Poll};
            use tonic::body::Body;
            use tonic::codegen::http;
            use tonic::{Request, Response, Status};
            use $crate::stub::{Incoming, Served};

            pub const SERVICE_NAME: &str = $name;

            #[tonic::async_trait]
            pub trait $Service: Send + Sync + 'static {
                $(
                    async fn $method(&self, request: Request<$In>)
                        -> Result<Response<$Out>, Status>;
                )*

                $(
                    type $Stream: futures_util::Stream<Item = Result<$SOut, Status>>
                        + Send
                        + 'static;
                    async fn $s_method(&self, request: Request<$SIn>)
                        -> Result<Response<Self::$Stream>, Status>;
                )*
            }

            pub struct $Server<T> {
                service: Arc<T>,
                bytes_max: Option<usize>,
            }

            impl<T> $Server<T> {
                pub fn new(service: T) -> Self {
                    Self::from_arc(Arc::new(service))
                }

                pub fn from_arc(service: Arc<T>) -> Self {
                    Self { service, bytes_max: None }
                }

                #[must_use]
                pub fn max_decoding_message_size(self, bytes: usize) -> Self {
                    Self { bytes_max: Some(bytes), ..self }
                }
            }

            impl<T> Clone for $Server<T> {
                fn clone(&self) -> Self {
                    Self { service: Arc::clone(&self.service), bytes_max: self.bytes_max }
                }
            }

            impl<T> tonic::server::NamedService for $Server<T> {
                const NAME: &'static str = SERVICE_NAME;
            }

            impl<T: $Service> tonic::codegen::Service<http::Request<Body>> for $Server<T> {
                type Response = http::Response<Body>;
                type Error = std::convert::Infallible;
                type Future = Served;

                fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
                    Poll::Ready(Ok(()))
                }

                fn call(&mut self, request: http::Request<Body>) -> Served {
                    let Self { service, bytes_max } = self.clone();
                    let call = Incoming { request, bytes_max };
                    match call.request.uri().path() {
                        $(concat!("/", $name, "/", $call) => {
                            call.unary(service, |service, request| service.$method(request))
                        })*
                        $(concat!("/", $name, "/", $s_call) => {
                            call.streaming(service, |service, request| service.$s_method(request))
                        })*
                        _ => call.unknown(),
                    }
                }
            }
        }
    };
}
pub(crate) use service;
