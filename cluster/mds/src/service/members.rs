//! The service `Members`: metadata servers join and greet each other; operators list and remove
//! them, and change settings.

use super::{Service, millis};
use crate::node::members::status::Server;
use crate::node::peer_client::{message_of, peer_info_of};
use crate::state::record::members::MemberId;
use crate::state::refusal::Refusal;
use spline_rpc::mds as pb;
use tonic::{Request, Response, Status};

#[tonic::async_trait]
impl pb::members_server::Members for Service {
    async fn join(
        &self,
        request: Request<pb::MemberCard>,
    ) -> Result<Response<pb::JoinReply>, Status> {
        let leadership = self.leadership().await?;
        self.serve("members.join", async {
            let peer_info = peer_info_of(request.into_inner())?;
            if peer_info.store.is_empty() {
                return Err(Refusal::invalid("store_uuid must not be empty"));
            }
            let MemberId(id) = self.members.join(&leadership.context, peer_info).await?;
            Ok(leadership.context.meta_log.peek(|state| pb::JoinReply {
                id,
                cluster_id: state.cluster().to_owned(),
                history: state.history(),
            }))
        })
        .await
    }

    async fn greet(
        &self,
        request: Request<pb::MemberCard>,
    ) -> Result<Response<pb::MemberCard>, Status> {
        Ok(Response::new(message_of(self.members.meet(peer_info_of(request.into_inner())?))))
    }

    async fn list(
        &self,
        request: Request<pb::ListMembersRequest>,
    ) -> Result<Response<pb::ListMembersReply>, Status> {
        let leads = match self.leadership().await {
            Err(status) if request.get_ref().from_leader => return Err(status),
            leadership => leadership.is_ok(),
        };
        let overview = self.members.overview(leads);
        let members = overview.servers.into_iter().map(member).collect();
        let reply = pb::ListMembersReply {
            term: overview.term,
            members,
            warnings: overview.warning.into_iter().collect(),
        };
        self.serve("members.list", async { Ok(reply) }).await
    }

    async fn remove(
        &self,
        request: Request<pb::RemoveMemberRequest>,
    ) -> Result<Response<pb::RemoveMemberReply>, Status> {
        let leadership = self.leadership().await?;
        self.serve("members.remove", async {
            self.members.remove(&leadership.context, MemberId(request.into_inner().id)).await?;
            Ok(pb::RemoveMemberReply {})
        })
        .await
    }

    async fn set(
        &self,
        request: Request<pb::ClusterSettings>,
    ) -> Result<Response<pb::ClusterSettings>, Status> {
        let leadership = self.leadership().await?;
        self.serve("members.set", async {
            let all = self
                .members
                .set(&leadership.context, request.into_inner().values.into_iter().collect())
                .await?;
            Ok(pb::ClusterSettings { values: all.into_iter().collect() })
        })
        .await
    }

    async fn settings(
        &self,
        _: Request<pb::SettingsRequest>,
    ) -> Result<Response<pb::ClusterSettings>, Status> {
        let values = self.leadership().await?.context.config.settings().into_iter().collect();
        self.serve("members.settings", async { Ok(pb::ClusterSettings { values }) }).await
    }
}

fn member(server: Server) -> pb::MemberStatus {
    pb::MemberStatus {
        id: server.id.0,
        role: server.role.to_owned(),
        address: server.address.to_string(),
        behind: server.behind,
        heard_ms: server.heard.map(millis),
        version: server.version,
    }
}
