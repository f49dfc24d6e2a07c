//! The service `Moves`: moves within the cluster that keep the volume's name.

use super::scope::own_id;
use super::volumes::volume;
use super::{Service, attributes, name};
use crate::ops::moves::{self, SessionId};
use crate::state::refusal::Refusal;
use spline_rpc::mds as pb;
use spline_types::Epoch;
use spline_types::limits::MOVE_RATE_MIN;
use tonic::{Request, Response, Status};

type Reply<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl pb::moves_server::Moves for Service {
    async fn start(&self, request: Request<pb::StartMoveRequest>) -> Reply<pb::Volume> {
        let (asked, leadership) = (request.into_inner(), self.leadership().await?);
        self.serve("moves.start", async {
            let (name, wanted) = (name(&asked.name)?, attributes(&asked.pool, &[], asked.encrypt)?);
            if let Some(rate @ 1..MOVE_RATE_MIN) = asked.bytes_per_second {
                return Err(Refusal::invalid(format!(
                    "a move copies at least {MOVE_RATE_MIN} bytes in a second; 0 means no limit: \
                     bytes_per_second={rate}"
                )));
            }
            Ok(volume(&moves::start(&leadership, &name, &wanted, asked.bytes_per_second).await?))
        })
        .await
    }

    async fn cancel(&self, request: Request<pb::GetVolumeRequest>) -> Reply<pb::CancelMoveReply> {
        let (asked, leadership) = (request.into_inner(), self.leadership().await?);
        self.serve("moves.cancel", async {
            let existed = moves::cancel(&leadership, &name(&asked.name)?).await?;
            Ok(pb::CancelMoveReply { existed })
        })
        .await
    }

    async fn complete(&self, request: Request<pb::GetVolumeRequest>) -> Reply<pb::Volume> {
        let (asked, leadership) = (request.into_inner(), self.leadership().await?);
        self.serve("moves.complete", async {
            Ok(volume(&moves::complete(&leadership, &name(&asked.name)?).await?))
        })
        .await
    }

    async fn switch(&self, request: Request<pb::SwitchMoveRequest>) -> Reply<pb::SwitchMoveReply> {
        let (asked, leadership) = (request.into_inner(), self.leadership().await?);
        self.serve("moves.switch", async {
            moves::switch(&leadership, session(asked.source)?, session(asked.copy)?).await?;
            Ok(pb::SwitchMoveReply {})
        })
        .await
    }
}

fn session(told: Option<pb::SessionRef>) -> Result<SessionId, Refusal> {
    let told = told.unwrap_or_default();
    Ok(SessionId { volume: own_id(told.volume_id)?, epoch: Epoch::new(told.epoch) })
}
