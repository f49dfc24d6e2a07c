//! The service `Salvage`: operators end the loss of a quorum, and gateways give the evidence.

use super::routes::Routes;
use super::scope::own_id;
use super::volumes::volume;
use super::{Service, name};
use crate::ops::chunkservers::salvage::{Inquiry, JudgedVolume, ShardCount};
use crate::ops::leadership::Leadership;
use crate::ops::mirrors;
use spline_metadata::record::salvage::{LostRange, Verdict};
use spline_metadata::refusal::Refusal;
use spline_rpc::Method;
use spline_rpc::mds as pb;
use spline_scheduler::closed_sessions::LogNeeds;
use spline_scheduler::salvage_verdicts::Evidence;
use spline_types::ordered::map_of;
use spline_types::{ChunkserverId, CopysetId, Epoch};
use std::collections::BTreeMap;
use std::time::Duration;
use tonic::{Extensions, Request, Response, Status};

/// The verdict on a volume without a loss.
const INTACT: &str = "intact";
/// Largest report: a range for each chunk of the largest volume.
const REPORT_BYTES_MAX: usize = 64 << 20;

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .route(pb::salvage::Run, run)
        .on_every_server(pb::salvage::CountShards, count_shards)
        .route(pb::salvage::Losses, losses)
        .route(pb::salvage::AcceptLoss, accept_loss)
        .route(pb::salvage::Report, report)
        .with_request_limit(REPORT_BYTES_MAX)
}

async fn run(
    leadership: &Leadership,
    asked: pb::SalvageRequest,
) -> Result<pb::SalvageReply, Refusal> {
    let lost = asked.chunkservers.iter().copied().map(ChunkserverId::new).collect();
    let salvaged = leadership.cluster.salvage(&lost, asked.confirmed).await?;
    Ok(pb::SalvageReply {
        copysets: salvaged.copysets as u32,
        copysets_without_shards: salvaged.without_shards as u32,
        copysets_with_quorum: salvaged.with_quorum as u32,
        empty_copysets: salvaged.empty_copysets as u32,
        volumes: salvaged.volumes.into_iter().map(verdict).collect(),
    })
}

async fn count_shards(
    service: &Service,
    request: Request<pb::CountShardsRequest>,
) -> Result<Response<pb::CountShardsReply>, Status> {
    let lost_hosts = request.into_inner().lost_hosts;
    let count = service.leaderships.meta_log.peek(|state| ShardCount::without(state, &lost_hosts));
    let reply = pb::CountShardsReply {
        coded_copysets: count.coded as u32,
        copysets_without_shards: count.without_shards as u32,
        volumes: count.volumes.unwrap_or_default(),
    };
    let headers = service.answered(pb::salvage::CountShards::LABEL, Duration::ZERO);
    Ok(Response::from_parts(headers, reply, Extensions::new()))
}

async fn losses(
    leadership: &Leadership,
    asked: pb::GetVolumeRequest,
) -> Result<pb::VolumeLosses, Refusal> {
    let volume = leadership.volumes.get(&name(&asked.name)?).await?.volume;
    let Some(loss) = &volume.loss else {
        return Ok(pb::VolumeLosses { verdict: INTACT.to_owned(), ..Default::default() });
    };

    let ranges = leadership.context.meta_log.peek(|state| state.lost_ranges(&volume, loss));
    Ok(pb::VolumeLosses {
        verdict: loss.verdict.name().to_owned(),
        accepted: loss.accepted,
        ranges: (ranges.into_iter())
            .map(|LostRange { offset, length }| pb::LostRange { offset, length })
            .collect(),
    })
}

async fn accept_loss(
    leadership: &Leadership,
    asked: pb::GetVolumeRequest,
) -> Result<pb::Volume, Refusal> {
    let name = name(&asked.name)?;
    let row = leadership.volumes.get(&name).await?.volume;
    mirrors::pause_for_loss(&leadership.context, &row).await?;
    leadership.cluster.accept_loss(&row).await?;
    Ok(volume(&leadership.volumes.get(&name).await?))
}

async fn report(
    leadership: &Leadership,
    told: pb::SalvageReport,
) -> Result<pb::SalvageReportReply, Refusal> {
    let copysets = |raw: &[u32]| raw.iter().copied().map(CopysetId::new).collect();
    let evidence = Evidence {
        missing: (told.missing.iter())
            .map(|range| LostRange { offset: range.offset, length: range.length })
            .collect(),
        unlisted: copysets(&told.unlisted),
        with_older: copysets(&told.with_older),
    };
    let session = told.session.unwrap_or_default();
    let session = (own_id(session.volume_id)?, Epoch::new(session.epoch));
    leadership.cluster.answer(told.inquiry, session, evidence);
    Ok(pb::SalvageReportReply {})
}

fn verdict(judged: JudgedVolume) -> pb::VolumeVerdict {
    pb::VolumeVerdict {
        name: judged.name,
        state: judged.state.to_owned(),
        verdict: judged.verdict.map_or(INTACT, Verdict::name).to_owned(),
        ranges: judged.ranges,
        bytes: judged.bytes,
    }
}

/// The banned chunkservers, for an answer to a gateway.
pub(super) fn banned(leadership: &Leadership) -> Vec<u32> {
    leadership.context.meta_log.peek(|state| state.banned().map(ChunkserverId::get).collect())
}

/// Reads the evidence of a session that is closed.
pub(super) fn needs(told: pb::SessionNeeds) -> BTreeMap<CopysetId, LogNeeds> {
    map_of(told.copysets.into_iter().map(|pb::LogNeeds { copyset, changes, older }| {
        let (changes, older) = (changes.map(Into::into), older.map(Into::into));
        (CopysetId::new(copyset), LogNeeds { changes, older })
    }))
}

pub(super) fn inquiry(Inquiry { id, sessions, survivors }: Inquiry) -> pb::SalvageInquiry {
    pb::SalvageInquiry {
        id,
        sessions: (sessions.into_iter())
            .map(|(volume, epoch)| pb::SessionRef { volume_id: volume.get(), epoch: epoch.get() })
            .collect(),
        survivors: (survivors.into_iter())
            .map(|(id, end)| pb::SurvivorLog { copyset: id.get(), end: end.map(Into::into) })
            .collect(),
    }
}
