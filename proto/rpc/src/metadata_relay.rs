//! Passes the calls of this host's users on to the leading metadata server, with the user's name.
//! Users can not read the host's key.
//!
//! Called by the [`guard`](crate::guard) of a gateway or of a follower, after it has checked the
//! user. Must never know what a call means.

use crate::caller::{Caller, name_user};
use crate::cluster_id::ClusterId;
use crate::fault::cause_of;
use crate::metadata_leader::Sent;
use crate::metadata_leader::{self, Call, Failure, Leader, Repeat};
use crate::raw_message::{self, Raw};
use crate::required_roles::{Right, Role};
use prost::bytes::Bytes;
use spline_trust::ApiToken;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio_stream::StreamExt;
use tonic::body::Body;
use tonic::codegen::{BoxStream, http};
use tonic::{Request, Response, Status};

/// Longest wait for an answer. The slowest calls wait a minute for a backup store.
const CALL_LIMIT: Duration = Duration::from_secs(70);
/// Longest wait for an election. The reason of a failure should reach `spline`, which waits for 10
/// s.
const ELECTION_LIMIT: Duration = Duration::from_secs(8);
/// Longest request, bytes. Those of people hold names and settings.
const REQUEST_BYTES_MAX: usize = 1 << 20;
/// Longest wait for a request, which holds a permit meanwhile.
const REQUEST_LIMIT: Duration = Duration::from_secs(10);
/// Most calls of each kind at a time. Further ones wait. This bounds the memory that users can
/// take from a gateway.
const CALLS_MAX: usize = 32;

/// The way from this host's users to the metadata servers.
pub struct Relay {
    is_needed: Box<dyn Fn(&Caller) -> bool + Send + Sync>,
    looks: CallPool,
    changes: CallPool,
    /// Any user can fill this one, because only the leader knows whether a token is good.
    changes_by_token: CallPool,
}

/// Connections and permits for one kind of calls. A user who does not read answers must not hold up
/// admins, or the process's own calls.
struct CallPool {
    leader: Leader,
    permits: Arc<Semaphore>,
}

impl Relay {
    /// Passes calls on to the servers that `leader` knows, whenever `is_needed`.
    pub fn new(
        leader: &Leader,
        is_needed: impl Fn(&Caller) -> bool + Send + Sync + 'static,
    ) -> Self {
        let pool = || CallPool {
            leader: leader.for_large_messages(CALL_LIMIT).with_election_limit(ELECTION_LIMIT),
            permits: Arc::new(Semaphore::new(CALLS_MAX)),
        };
        let is_needed = Box::new(is_needed);
        Self { is_needed, looks: pool(), changes: pool(), changes_by_token: pool() }
    }

    /// Whether this call is to be passed on now. Those of servers and of other hosts never are.
    pub(crate) fn takes(&self, caller: &Caller, right: &Right) -> bool {
        matches!(right.role, Role::Reader | Role::Admin)
            && right.call.starts_with("spline.mds.")
            && matches!(caller, Caller::User { .. })
            && (self.is_needed)(caller)
    }

    /// Makes the call in the name of `user`.
    pub(crate) async fn pass(
        &self,
        right: &Right,
        user: &str,
        token: Option<&ApiToken>,
        request: http::Request<Body>,
    ) -> http::Response<Body> {
        let (pool, repeat) = match right.role {
            Role::Reader => (&self.looks, Repeat::Harmless),
            _ if token.is_some() => (&self.changes_by_token, Repeat::Never),
            _ => (&self.changes, Repeat::Never),
        };
        let permit = Arc::new(Arc::clone(&pool.permits).acquire_owned().await);
        let (head, body) = request.into_parts();
        let read = tokio::time::timeout(REQUEST_LIMIT, raw_message::read(body, REQUEST_BYTES_MAX));
        let late = |_| Err(Status::deadline_exceeded("the request has not come in time"));
        let request = match read.await.unwrap_or_else(late) {
            Ok(message) => http::Request::from_parts(head, raw_message::body(message)),
            Err(refusal) => return refusal.into_http(),
        };

        let service = tower::service_fn(|request| {
            let permit = Arc::clone(&permit);
            async move {
                let answer = ask(&pool.leader, right, repeat, user, token, request).await?;
                Ok::<_, Status>(answer.map(|messages| -> BoxStream<Bytes> {
                    Box::pin(messages.map(move |message| {
                        let _until_the_last = &permit;
                        message
                    }))
                }))
            }
        });
        let mut server = tonic::server::Grpc::new(Raw).max_decoding_message_size(REQUEST_BYTES_MAX);
        server.server_streaming(service, request).await
    }
}

/// Of the caller's metadata only the cluster's id and the token go on. The answer lists no servers,
/// because the caller could not use them.
async fn ask(
    leader: &Leader,
    right: &Right,
    repeat: Repeat,
    user: &str,
    token: Option<&ApiToken>,
    request: Request<Bytes>,
) -> Result<Response<tonic::Streaming<Bytes>>, Status> {
    let cluster = ClusterId::named_in(request.metadata());
    let (call, bytes) = (right.call, request.into_inner());
    let send = |channel, mut request: Request<()>| -> Sent<_> {
        name_user(request.metadata_mut(), user);
        if let Some(token) = token {
            crate::token::attach(request.metadata_mut(), token);
        }
        Box::pin(raw_message::send(channel, call, request.map(|()| bytes.clone())))
    };
    let asked = leader.search(Call { cluster: cluster.as_ref(), repeat }, &send);
    let answered = asked.await.map_err(status_of)?;
    let mut response = Response::new(answered.message);
    if let Some(cluster) = answered.cluster {
        cluster.attach(response.metadata_mut());
    }
    Ok(response)
}

fn status_of(failure: Failure) -> Status {
    match failure {
        Failure::Refused { status, address } if status.source().is_some() => {
            Status::unavailable(format!("{address}: {}", cause_of(&status)))
        }
        Failure::Refused { mut status, .. } => {
            status.metadata_mut().remove(metadata_leader::SERVERS);
            status
        }
        Failure::OtherCluster { other, .. } => {
            let mut status = Status::failed_precondition(other.to_string());
            other.answered.attach(status.metadata_mut());
            status
        }
        Failure::Unreachable { tried } => {
            Status::unavailable(format!("the call can not be passed on: {tried}"))
        }
    }
}
