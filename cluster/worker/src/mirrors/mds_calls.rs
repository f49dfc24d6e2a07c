//! The calls about mirrors to this cluster's metadata server.

use crate::Shared;
use anyhow::anyhow;
use spline_rpc::Method;
use spline_rpc::mds as pb;
use spline_rpc::metadata_leader::{Call, Failure, Leader, Repeat};
use std::sync::Arc;
use std::time::Duration;

/// Longest call: a cut that waits for its turn and for a gateway.
const CALL_LIMIT: Duration = Duration::from_secs(15);

pub(super) struct MirrorMds {
    shared: Arc<Shared>,
    leader: Leader,
}

impl MirrorMds {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self { leader: shared.client.metadata_leader().for_large_messages(CALL_LIMIT), shared }
    }

    /// Tells the news of a mirror, and hears what is due.
    pub(super) async fn meet(&self, news: pb::MeetRequest) -> anyhow::Result<pb::MeetReply> {
        self.ensure(pb::mirror_work::Meet, news).await
    }

    /// Makes a call that may be sent again.
    pub(super) async fn ensure<M: Method>(
        &self,
        method: M,
        request: M::Request,
    ) -> anyhow::Result<M::Reply> {
        self.ask(Repeat::Harmless, method, request).await
    }

    /// Makes a call that must not take effect twice.
    pub(super) async fn change<M: Method>(
        &self,
        method: M,
        request: M::Request,
    ) -> anyhow::Result<M::Reply> {
        self.ask(Repeat::Never, method, request).await
    }

    async fn ask<M: Method>(
        &self,
        repeat: Repeat,
        method: M,
        request: M::Request,
    ) -> anyhow::Result<M::Reply> {
        let call = Call { cluster: self.shared.mds.cluster(), repeat };
        match self.leader.ask(call, method, request).await {
            Ok(answered) => Ok(answered.message),
            Err(Failure::Refused { status, .. }) => Err(anyhow!("{}", status.message())),
            Err(failure) => Err(anyhow!("{failure}")),
        }
    }
}
