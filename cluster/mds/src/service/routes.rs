//! What lies between a call and its handler: the handler gets the leadership and the decoded
//! request, and its answer is counted, timed and converted.
//!
//! Each module of [`service`](super) lists its calls in [`Routes`].

use super::Service;
use crate::ops::leadership::Leadership;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use spline_metadata::refusal::Refusal;
use spline_rpc::caller::Origin;
use spline_rpc::metadata_leader::unreached_in;
use spline_rpc::method::{Messages, Method, decode, encode};
use spline_rpc::router::{Answer, Handler, Router, single};
use spline_rpc::token;
use std::sync::Arc;
use std::time::Instant;
use tonic::{Extensions, Request, Response, Status};

/// A call that this server answers as the leader.
pub(super) struct Call {
    pub service: Arc<Service>,
    pub leadership: Arc<Leadership>,
    /// Who makes it.
    pub origin: Origin,
}

/// A handler with its decoded request.
type Work = Box<dyn FnOnce(Call) -> BoxFuture<'static, Result<Messages<Bytes>, Refusal>> + Send>;
/// Decodes a request for its handler.
type Decoder = Box<dyn Fn(Bytes) -> Result<Work, Status> + Send + Sync>;

/// The calls of one module.
#[must_use]
pub(super) struct Routes {
    service: Arc<Service>,
    router: Router<Service>,
    notes_unreached: bool,
}

impl Routes {
    pub(super) fn new(service: &Arc<Service>) -> Self {
        let router = Router::new(Arc::clone(service));
        Self { service: Arc::clone(service), router, notes_unreached: false }
    }

    /// For the calls that follow, a follower first notes whether their gateway misses the leader.
    pub(super) fn noting_unreached(self) -> Self {
        Self { notes_unreached: true, ..self }
    }

    /// Adds a call that only the leader answers.
    pub(super) fn route<M: Method, H>(self, _: M, handler: H) -> Self
    where
        H: for<'a> Handler<'a, Leadership, M::Request, Result<M::Reply, Refusal>> + 'static,
    {
        let decoder = move |bytes| -> Result<Work, Status> {
            let asked = decode(bytes)?;
            Ok(Box::new(move |call| {
                Box::pin(async move { Ok(single(encode(handler(&call.leadership, asked).await?))) })
            }))
        };
        self.insert(M::PATH, M::LABEL, Box::new(decoder))
    }

    /// The same, for a handler that also needs the caller, or other parts of the server.
    pub(super) fn with_call<M: Method, H>(self, method: M, handler: H) -> Self
    where
        H: for<'a> Handler<'a, Call, M::Request, Result<M::Reply, Refusal>> + 'static,
    {
        self.labelled(M::LABEL, method, handler)
    }

    /// As [`with_call`](Self::with_call), for a call that the metrics know by another name.
    pub(super) fn labelled<M: Method, H>(self, label: &'static str, _: M, handler: H) -> Self
    where
        H: for<'a> Handler<'a, Call, M::Request, Result<M::Reply, Refusal>> + 'static,
    {
        let decoder = move |bytes| -> Result<Work, Status> {
            let asked = decode(bytes)?;
            Ok(Box::new(move |call| {
                Box::pin(async move { Ok(single(encode(handler(&call, asked).await?))) })
            }))
        };
        self.insert(M::PATH, label, Box::new(decoder))
    }

    /// As [`with_call`](Self::with_call), for an answer of several messages.
    pub(super) fn streaming<M: Method, H>(self, _: M, handler: H) -> Self
    where
        H: for<'a> Handler<'a, Call, M::Request, Result<Messages<M::Reply>, Refusal>> + 'static,
    {
        let decoder = move |bytes| -> Result<Work, Status> {
            let asked = decode(bytes)?;
            Ok(Box::new(move |call| {
                Box::pin(async move {
                    Ok(handler(&call, asked).await?.map(|message| message.map(encode)).boxed())
                })
            }))
        };
        self.insert(M::PATH, M::LABEL, Box::new(decoder))
    }

    /// Adds a call that followers answer too. It is not counted.
    pub(super) fn on_every_server<M: Method, H>(self, method: M, handler: H) -> Self
    where
        H: for<'a> Handler<'a, Service, Request<M::Request>, Result<Response<M::Reply>, Status>>
            + 'static,
    {
        Self { router: self.router.route(method, handler), ..self }
    }

    /// Sets the longest request of all calls so far.
    pub(super) fn with_request_limit(self, bytes: usize) -> Self {
        Self { router: self.router.with_request_limit(bytes), ..self }
    }

    pub(super) fn into_router(self) -> Router<Service> {
        self.router
    }

    fn insert(self, path: &'static str, label: &'static str, decoder: Decoder) -> Self {
        let service = Arc::clone(&self.service);
        let notes_unreached = self.notes_unreached;
        let answer = move |request: Request<Bytes>| -> Answer {
            // A tenant could make the leader hand over again and again.
            if notes_unreached && token::tenant().is_none() {
                service.members.note_unreached(&unreached_in(request.metadata()));
            }
            let origin = Origin::of(&request);
            Box::pin(serve(Arc::clone(&service), label, origin, decoder(request.into_inner())))
        };
        Self { router: self.router.raw_route(path, Arc::new(answer)), ..self }
    }
}

async fn serve(
    service: Arc<Service>,
    label: &'static str,
    origin: Origin,
    work: Result<Work, Status>,
) -> Result<Response<Messages<Bytes>>, Status> {
    let work = work?;
    let leadership = service.leadership().await?;

    let start = Instant::now();
    match work(Call { service: Arc::clone(&service), leadership, origin }).await {
        Ok(messages) => {
            let headers = service.answered(label, start.elapsed());
            Ok(Response::from_parts(headers, messages, Extensions::new()))
        }
        Err(refusal) => Err(service.refused(label, start.elapsed(), refusal)),
    }
}
