//! The service `Disks`: operators drain, maintain and remove chunkservers.

use super::Service;
use super::cluster::{admission, process};
use crate::clock::unix_ms;
use crate::ops::chunkservers::admission::{OldCopy, Process};
use crate::ops::chunkservers::disks::{Disk, DiskAction, Disks};
use crate::ops::hosts;
use spline_rpc::caller::Origin;
use spline_rpc::mds as pb;
use spline_types::ChunkserverId;
use std::time::Duration;
use tonic::{Request, Response, Status};

type Reply = Result<Response<pb::DisksReply>, Status>;

#[tonic::async_trait]
impl pb::disks_server::Disks for Service {
    async fn look(&self, request: Request<pb::LookAtDisksRequest>) -> Reply {
        let leadership = self.leadership().await?;
        let asked = request.into_inner();
        let within = asked.heard_within_ms.map_or(Duration::MAX, Duration::from_millis);
        self.serve("disks.look", async {
            leadership.cluster.disks(asked.what.as_deref(), within).await.map(reply)
        })
        .await
    }

    async fn drain(&self, request: Request<pb::DisksRequest>) -> Reply {
        self.execute("disks.drain", DiskAction::Drain, &request.into_inner().what).await
    }

    async fn keep(&self, request: Request<pb::DisksRequest>) -> Reply {
        self.execute("disks.keep", DiskAction::Keep, &request.into_inner().what).await
    }

    async fn forget(&self, request: Request<pb::DisksRequest>) -> Reply {
        self.execute("disks.forget", DiskAction::Forget, &request.into_inner().what).await
    }

    async fn lose(&self, request: Request<pb::DisksRequest>) -> Reply {
        let pb::DisksRequest { what, force } = request.into_inner();
        self.execute("disks.lose", DiskAction::Lose { force }, &what).await
    }

    async fn maintain(&self, request: Request<pb::MaintainDisksRequest>) -> Reply {
        let asked = request.into_inner();
        self.execute(
            "disks.maintain",
            DiskAction::Maintain(Duration::from_secs(asked.seconds.into())),
            &asked.what,
        )
        .await
    }

    async fn announce(
        &self,
        request: Request<pb::AnnounceRequest>,
    ) -> Result<Response<pb::Admission>, Status> {
        let (who, asked) = (Origin::of(&request), request.into_inner());
        let leadership = self.leadership().await?;
        self.serve("disks.announce", async {
            let id = ChunkserverId::new(asked.chunkserver_id);
            hosts::check_owner(&leadership.context, &who, id)?;

            let old_copy = match (asked.accepts_old_copy, asked.old_copy) {
                (true, _) => OldCopy::Accepted,
                (false, true) => OldCopy::Yes,
                (false, false) => OldCopy::No,
            };
            let told =
                process(id, &asked.store_uuid, &asked.address, asked.process.unwrap_or_default());
            let denial = leadership.cluster.announce(&Process { old_copy, ..told }).await?;
            Ok(denial.map_or(
                pb::Admission { verdict: "serve".into(), reason: String::new() },
                admission,
            ))
        })
        .await
    }

    async fn balance_leaders(
        &self,
        _: Request<pb::BalanceLeadersRequest>,
    ) -> Result<Response<pb::BalanceLeadersReply>, Status> {
        let leadership = self.leadership().await?;
        let balance = async {
            Ok(pb::BalanceLeadersReply { even: leadership.cluster.balance_leaders().await? })
        };
        self.serve("disks.balance_leaders", balance).await
    }
}

impl Service {
    async fn execute(&self, method: &'static str, action: DiskAction, what: &str) -> Reply {
        let leadership = self.leadership().await?;
        self.serve(method, async { leadership.cluster.execute(action, what).await.map(reply) })
            .await
    }
}

fn reply(disks: Disks) -> pb::DisksReply {
    let disk = |Disk { row, host, state, replicas, bytes, leads }| pb::DiskState {
        id: row.id.get(),
        address: row.address.unwrap_or_default(),
        zone: row.zone,
        host,
        state: state.name().to_owned(),
        draining: row.draining,
        maintenance_left_ms: row.maintained_until_ms.saturating_sub(unix_ms()),
        replicas: replicas as u32,
        bytes,
        leads: leads as u32,
    };
    pb::DisksReply {
        disks: disks.disks.into_iter().map(disk).collect(),
        in_doubt: disks.in_doubt,
        complete: disks.is_complete,
        dependent_copysets: disks.dependent as u32,
        dependent_exports: disks.dependent_exports as u32,
        obstacles: disks.obstacles,
    }
}
