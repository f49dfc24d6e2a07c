//! What a salvage needs of a gateway: it stops using banned chunkservers, and answers inquiries.

use super::{Mds, session_ref};
use crate::mds_types::MetaError;
use crate::unsynced_changes::{Evidence, LogNeeds, Survivor};
use spline_rpc::mds as pb;
use spline_types::lock::RwLock;
use spline_types::{ChunkserverId, CopysetId, Epoch, VolumeId};
use std::collections::BTreeSet;

/// The chunkservers that a salvage has banned. If they return, they may have a quorum of their
/// own, and acknowledge writes that nobody will read.
#[derive(Debug, Default)]
pub(crate) struct Bans(RwLock<BTreeSet<ChunkserverId>>);

impl Bans {
    pub(crate) fn add(&self, ids: &[u32]) {
        if !ids.is_empty() {
            let mut all = self.0.write();
            all.extend(ids.iter().copied().map(ChunkserverId::new));
        }
    }

    pub(crate) fn all(&self) -> Vec<u32> {
        self.0.read().iter().map(|id| id.get()).collect()
    }

    pub(crate) fn contains(&self, id: ChunkserverId) -> bool {
        self.0.read().contains(&id)
    }
}

/// Asks sessions what the last replicas of copysets lack.
#[derive(Debug)]
pub(crate) struct Inquiry {
    id: u64,
    pub(crate) sessions: Vec<(VolumeId, Epoch)>,
    pub(crate) survivors: Vec<Survivor>,
}

impl From<pb::SalvageInquiry> for Inquiry {
    fn from(asked: pb::SalvageInquiry) -> Self {
        let session = |it: pb::SessionRef| (VolumeId::new(it.volume_id), Epoch::new(it.epoch));
        let survivor = |it: pb::SurvivorLog| Survivor {
            copyset: CopysetId::new(it.copyset),
            log_end: it.end.map(Into::into),
        };
        Self {
            id: asked.id,
            sessions: asked.sessions.into_iter().map(session).collect(),
            survivors: asked.survivors.into_iter().map(survivor).collect(),
        }
    }
}

/// The evidence of a session that is closed.
pub(super) fn session_needs(all: Vec<LogNeeds>) -> pb::SessionNeeds {
    let told = |LogNeeds { copyset, changes, older }| pb::LogNeeds {
        copyset: copyset.get(),
        changes: changes.map(Into::into),
        older: older.map(Into::into),
    };
    pb::SessionNeeds { copysets: all.into_iter().map(told).collect() }
}

impl Mds {
    /// Answers an inquiry for one session.
    pub(crate) async fn report_evidence(
        &self,
        inquiry: &Inquiry,
        (volume, epoch): (VolumeId, Epoch),
        Evidence { missing, unlisted, with_older }: Evidence,
    ) -> Result<(), MetaError> {
        let raw = |ids: Vec<CopysetId>| ids.into_iter().map(CopysetId::get).collect();
        let request = pb::SalvageReport {
            inquiry: inquiry.id,
            session: Some(session_ref(volume, epoch)),
            missing: (missing.into_iter())
                .map(|range| pb::LostRange { offset: range.offset(), length: range.length() })
                .collect(),
            unlisted: raw(unlisted),
            with_older: raw(with_older),
        };
        self.ask("report_evidence", pb::salvage::Report, request).await.map(drop)
    }
}
