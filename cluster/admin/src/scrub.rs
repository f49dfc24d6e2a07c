//! The calls that begin a scrub of all disks, and ask how far it has come.

use crate::MdsClient;
use crate::error::Result;
use crate::states::ScrubState;
use serde::Serialize;
use spline_rpc::mds as pb;
use spline_types::VolumeName;

/// A check of all disks, as `cluster scrub` shows it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Scrub {
    /// Higher for each later check; 0 if none is known.
    pub number: u64,
    /// The volume whose data is checked; `null` for all.
    pub volume_id: Option<u64>,
    /// Most bytes per second that each chunkserver reads; 0: no limit.
    pub bytes_per_second: u64,
    /// All chunkservers, except those that were removed.
    pub chunkservers: Vec<ChunkserverScrub>,
}

/// How far a chunkserver has come with a check.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct ChunkserverScrub {
    /// Its id.
    pub id: u32,
    /// `waiting`, `checking`, `done`, `down`, or `old` if its build can not check.
    pub state: ScrubState,
    /// Bytes that were checked.
    pub checked_bytes: u64,
    /// Bytes that there are to check.
    pub total_bytes: u64,
    /// Bytes that could not be read.
    pub unread_bytes: u64,
    /// Damaged blocks that were found.
    pub damaged_blocks: u64,
    /// Those of them that were repaired.
    #[serde(rename = "mended_blocks")]
    pub repaired_blocks: u64,
    /// Replicas with other data than the leader's, which is here.
    pub differing_chunks: u64,
    /// Replicas that could not be compared with the leader's, which is here.
    pub uncompared_chunks: u64,
}

impl MdsClient {
    /// Begins a check of all disks.
    pub async fn scrub(&self, volume: Option<&VolumeName>, rate: u64) -> Result<Scrub> {
        let volume = volume.map(VolumeName::to_string).unwrap_or_default();
        let request = pb::ScrubRequest { volume, bytes_per_second: rate };
        self.change(pb::cluster::Scrub, request).await.map(scrub)
    }

    /// How far the last check of all disks has come.
    pub async fn scrub_status(&self) -> Result<Scrub> {
        self.query(pb::cluster::ScrubStatus, pb::ScrubStatusRequest {}).await.map(scrub)
    }
}

fn scrub(pb: pb::ScrubReply) -> Scrub {
    let asked = pb.asked.unwrap_or_default();
    let chunkserver = |pb: pb::ChunkserverScrub| {
        let report = pb.report.unwrap_or_default();
        ChunkserverScrub {
            id: pb.chunkserver_id,
            state: pb.state.into(),
            checked_bytes: report.checked_bytes,
            total_bytes: report.total_bytes,
            damaged_blocks: report.damaged_blocks,
            repaired_blocks: report.mended_blocks,
            differing_chunks: report.differing_chunks,
            uncompared_chunks: report.uncompared_chunks,
            unread_bytes: report.unread_bytes,
        }
    };
    Scrub {
        number: asked.number,
        volume_id: Some(crate::tenants::shown_id(asked.volume_id)).filter(|id| *id > 0),
        bytes_per_second: asked.bytes_per_second,
        chunkservers: pb.chunkservers.into_iter().map(chunkserver).collect(),
    }
}
