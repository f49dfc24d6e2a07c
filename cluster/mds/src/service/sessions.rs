//! The service `Sessions`: gateways open, renew and close volumes, and allocate their segments.

use super::volumes::volume;
use super::{Service, millis, name};
use crate::ledger::Revision;
use crate::session::Renewed;
use crate::state::record::Gateway;
use spline_rpc::mds as pb;
use spline_types::{CopysetId, Epoch, Level, SegmentIndex, VolumeId};
use tonic::{Request, Response, Status};

#[tonic::async_trait]
impl pb::sessions_server::Sessions for Service {
    async fn open(
        &self,
        request: Request<pb::OpenSessionRequest>,
    ) -> Result<Response<pb::OpenSessionReply>, Status> {
        let asked = request.into_inner();
        let term = self.term().await?;
        self.serve("sessions.open", async {
            term.context.seen(Revision { history: asked.history, index: asked.revision })?;
            let (resumes, known) = (asked.resumed_epoch.map(Epoch::new), asked.known_id.map(VolumeId::new));
            let volume_name = name(&asked.volume)?;
            let newest = asked.newest_epoch.map(Epoch::new);
            let level = Level::new(asked.newest_level);
            let gateway = Gateway { id: asked.gateway, place: asked.place, level };
            let opened =
                term.sessions.open(&volume_name, &gateway, asked.force, resumes, known, newest).await?;
            let now = term.context.ledger.revision();
            Ok(pb::OpenSessionReply {
                volume: Some(volume(&opened.info)),
                epoch: opened.epoch.get(),
                lease_ms: millis(opened.lease),
                segments: opened.segments.iter().map(|(index, copysets)| segment(*index, copysets)).collect(),
                run_since: opened.run_since.get(),
                given_back: opened.given_back,
                history: now.history,
                revision: now.index,
                era: opened.info.volume.lineage.era.get(),
                layers: opened.layers.iter().map(super::eras::layer).collect(),
            })
        })
        .await
    }

    async fn renew(
        &self,
        request: Request<pb::RenewSessionsRequest>,
    ) -> Result<Response<pb::RenewSessionsReply>, Status> {
        let asked = request.into_inner();
        let term = self.term().await?;
        self.serve("sessions.renew", async {
            term.context.seen(Revision { history: asked.history, index: asked.revision })?;
            let sessions: Vec<_> = asked
                .sessions
                .iter()
                .map(|session| (VolumeId::new(session.volume_id), Epoch::new(session.epoch)))
                .collect();
            let gateway = Gateway { id: asked.gateway, place: asked.place, level: Level::FIRST };
            let judged = term.sessions.renew(&gateway, &sessions).await?;
            let renewed = sessions.iter().zip(judged).filter_map(|((id, epoch), renewed)| {
                let of = pb::RenewedSession { volume_id: id.get(), epoch: epoch.get(), ..Default::default() };
                match renewed {
                    Renewed::Alive(size_bytes, name, limits) => {
                        let (name, limits) = (name.as_str().to_owned(), limits.to_string());
                        Some(pb::RenewedSession { size_bytes, name, limits, ..of })
                    }
                    Renewed::Lost => Some(pb::RenewedSession { lost: true, ..of }),
                    Renewed::Unknown => None,
                }
            });
            let lease_ms = millis(term.context.config.lease);
            let Revision { history, index: revision } = term.context.ledger.revision();
            Ok(pb::RenewSessionsReply { lease_ms, sessions: renewed.collect(), history, revision })
        })
        .await
    }

    async fn close(
        &self,
        request: Request<pb::CloseSessionRequest>,
    ) -> Result<Response<pb::CloseSessionReply>, Status> {
        let asked = request.into_inner();
        let term = self.term().await?;
        self.serve("sessions.close", async {
            term.sessions.close(VolumeId::new(asked.volume_id), Epoch::new(asked.epoch)).await?;
            Ok(pb::CloseSessionReply {})
        })
        .await
    }

    async fn allocate_segment(
        &self,
        request: Request<pb::AllocateSegmentRequest>,
    ) -> Result<Response<pb::Segment>, Status> {
        let asked = request.into_inner();
        let term = self.term().await?;
        self.serve("sessions.allocate_segment", async {
            let index = SegmentIndex::new(asked.index);
            let copysets = term
                .sessions
                .allocate(VolumeId::new(asked.volume_id), Epoch::new(asked.epoch), index)
                .await?;
            Ok(segment(index, &copysets))
        })
        .await
    }
}

pub(super) fn segment(index: SegmentIndex, copysets: &[CopysetId]) -> pb::Segment {
    pb::Segment { index: index.get(), copysets: copysets.iter().map(|copyset| copyset.get()).collect() }
}
