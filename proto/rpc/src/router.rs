//! Finds the handler of a call, and gives it the decoded request.
//!
//! Each server lists its calls in a [`Router`], and serves the [`Service`] made of it, within its
//! layers. Must never know what a call means, or who may make it.

use crate::method::{Messages, Method, decode, encode};
use crate::raw_message::Raw;
use crate::server::Service;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use prost::bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use tonic::{Request, Response, Status};

/// An `async fn(&S, In) -> Out`. `AsyncFn` can not say that the future is `Send`.
pub trait Handler<'a, S: 'a, In, Out>: Fn(&'a S, In) -> Self::Future + Copy + Send + Sync {
    /// That of one call.
    type Future: Future<Output = Out> + Send + 'a;
}

impl<'a, S: 'a, In, Out, H, F> Handler<'a, S, In, Out> for H
where
    H: Fn(&'a S, In) -> F + Copy + Send + Sync,
    F: Future<Output = Out> + Send + 'a,
{
    type Future = F;
}

/// The encoded answer to a call.
pub type Answer = BoxFuture<'static, Result<Response<Messages<Bytes>>, Status>>;
/// Answers an encoded request.
pub type RawHandler = Arc<dyn Fn(Request<Bytes>) -> Answer + Send + Sync>;

struct Route {
    handler: RawHandler,
    /// Longest request, bytes; `None` for tonic's default.
    bytes_max: Option<usize>,
}

/// The calls that `S` answers.
#[must_use]
pub struct Router<S> {
    state: Arc<S>,
    routes: BTreeMap<&'static str, Route>,
}

impl<S: Send + Sync + 'static> Router<S> {
    /// Without calls.
    pub fn new(state: impl Into<Arc<S>>) -> Self {
        Self { state: state.into(), routes: BTreeMap::new() }
    }

    /// Adds a call with a single answer.
    pub fn route<M: Method, H>(self, _: M, handler: H) -> Self
    where
        H: for<'a> Handler<'a, S, Request<M::Request>, Result<Response<M::Reply>, Status>>
            + 'static,
    {
        let state = Arc::clone(&self.state);
        let answer = move |request: Request<Bytes>| -> Answer {
            let state = Arc::clone(&state);
            Box::pin(async move {
                let (metadata, extensions, bytes) = request.into_parts();
                let request = Request::from_parts(metadata, extensions, decode(bytes)?);
                Ok(handler(&state, request).await?.map(encode).map(single))
            })
        };
        self.raw_route(M::PATH, Arc::new(answer))
    }

    /// Adds a call whose handler decodes and encodes by itself.
    pub fn raw_route(mut self, path: &'static str, handler: RawHandler) -> Self {
        let earlier = self.routes.insert(path, Route { handler, bytes_max: None });
        debug_assert!(earlier.is_none(), "two handlers: path={path}");
        self
    }

    /// Sets the longest request of all calls so far, in place of gRPC's usual 4 MiB.
    pub fn with_request_limit(mut self, bytes: usize) -> Self {
        self.routes.values_mut().for_each(|route| route.bytes_max = Some(bytes));
        self
    }

    /// Adds the calls of another router.
    pub fn merge<T>(mut self, other: Router<T>) -> Self {
        self.routes.extend(other.routes);
        self
    }

    /// Whether a call has a handler.
    pub fn has(&self, path: &str) -> bool {
        self.routes.contains_key(path)
    }

    /// Answers all other calls with `Unimplemented`.
    pub fn into_service(self) -> Service {
        service(self.routes)
    }
}

/// An answer of one message.
pub fn single(message: Bytes) -> Messages<Bytes> {
    stream::iter([Ok(message)]).boxed()
}

fn service(routes: BTreeMap<&'static str, Route>) -> Service {
    Service::new(move |request| {
        let Some(Route { handler, bytes_max }) = routes.get(request.uri().path()) else {
            return Service::refuse(Status::unimplemented(""));
        };
        let handler = Arc::clone(handler);
        let handler = tower::service_fn(move |request| handler(request));
        let mut server =
            tonic::server::Grpc::new(Raw).apply_max_message_size_config(*bytes_max, None);
        Box::pin(async move { server.server_streaming(handler, request).await })
    })
}
