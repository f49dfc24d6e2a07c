//! The calls about mirrors to this cluster's metadata server.

use crate::Shared;
use anyhow::anyhow;
use spline_rpc::mds as pb;
use spline_rpc::mds::mirror_work_client::MirrorWorkClient;
use spline_rpc::metadata_leader::{Call, Failure, Leader, Repeat};
use std::sync::Arc;
use std::time::Duration;
use tonic::{Request, Response, Status};

/// Longest call: a cut that waits for its turn and for a gateway.
const CALL_LIMIT: Duration = Duration::from_secs(15);

pub(super) struct MirrorMds {
    shared: Arc<Shared>,
    leader: Leader,
}

macro_rules! calls {
    ($($name:ident($request:ident) -> $reply:ident, $repeat:ident;)*) => {$(
        pub(super) async fn $name(&self, message: pb::$request) -> anyhow::Result<pb::$reply> {
            let send = |mut to: MirrorWorkClient, request| async move { to.$name(request).await };
            self.ask(Repeat::$repeat, message, send).await
        }
    )*};
}

impl MirrorMds {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self { leader: shared.client.metadata_leader().for_large_messages(CALL_LIMIT), shared }
    }

    calls! {
        meet(MeetRequest) -> MeetReply, Harmless;
        cut(MirrorRef) -> MirrorDone, Never;
        verified(VerifiedRequest) -> MirrorDone, Harmless;
        accept(AcceptRequest) -> MirrorDone, Harmless;
        receive(ReceiveRequest) -> ReceiveReply, Harmless;
        advance(AdvanceRequest) -> MirrorDone, Never;
    }

    pub(super) async fn poll(
        &self,
        message: pb::PollSitesRequest,
    ) -> anyhow::Result<Vec<pb::SiteOrder>> {
        let send = |mut to: MirrorWorkClient, request| async move { to.poll(request).await };
        Ok(self.ask(Repeat::Harmless, message, send).await?.sites)
    }

    async fn ask<M: Clone, T, F>(
        &self,
        repeat: Repeat,
        message: M,
        send: impl Fn(MirrorWorkClient, Request<M>) -> F,
    ) -> anyhow::Result<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let call = Call { cluster: self.shared.mds.cluster(), repeat };
        let send = |to, request| send(MirrorWorkClient::new(to), request);
        match self.leader.ask(call, message, send).await {
            Ok(answered) => Ok(answered.message),
            Err(Failure::Refused { status, .. }) => Err(anyhow!("{}", status.message())),
            Err(failure) => Err(anyhow!("{failure}")),
        }
    }
}
