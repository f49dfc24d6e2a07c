//! The differences between replicas that checks have found and could not settle. A finding stands
//! until its chunk is found equal, or is gone. Each replica keeps its damaged blocks itself.
//!
//! Called by [`super::Scrub`]. Pure. At most one entry for each map of the server (`bounded`).
//! Must not know: how a chunk is checked.

use super::Progress;
use crate::store::MapId;
use spline_types::CopysetId;
use std::collections::BTreeSet;

/// The sum of the findings of a server.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct FindingTotals {
    /// Damaged blocks that no peer could repair.
    pub blocks: u64,
    /// Chunks that have other data on another replica.
    pub chunks: u64,
    /// Whether everything was checked since the start. Until then, what was found before the start
    /// may still be there.
    pub is_complete: bool,
}

/// The findings of a server, by chunk.
#[derive(Debug, Default)]
pub(super) struct Findings {
    differing: BTreeSet<(CopysetId, MapId)>,
    is_complete: bool,
}

impl Findings {
    /// Notes the result of a chunk's check. What could not be compared ends no finding.
    pub(super) fn note(&mut self, copyset: CopysetId, chunk: MapId, found: &Progress) {
        let key = (copyset, chunk);
        if found.differing > 0 {
            self.differing.insert(key);
        } else if found.uncompared == 0 {
            self.differing.remove(&key);
        }
    }

    /// Whether another replica of the chunk was found to differ.
    pub(super) fn differs(&self, copyset: CopysetId, chunk: MapId) -> bool {
        self.differing.contains(&(copyset, chunk))
    }

    /// Notes the end of a check, and forgets chunks that are gone. `is_full`: it has left nothing
    /// out.
    pub(super) fn end_check(&mut self, is_full: bool, exists: impl Fn(CopysetId, MapId) -> bool) {
        self.differing.retain(|(copyset, chunk)| exists(*copyset, *chunk));
        self.is_complete |= is_full;
    }

    /// Adds the findings to the server's number of damaged `blocks`.
    pub(super) fn sum(&self, blocks: u64) -> FindingTotals {
        FindingTotals { blocks, chunks: self.differing.len() as u64, is_complete: self.is_complete }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use spline_types::{ChunkId, ChunkIndex, VolumeId};

    #[test]
    fn a_finding_stands_until_its_chunk_is_sound_or_gone() {
        let (mut findings, copyset, clean) =
            (Findings::default(), CopysetId::new(1), Progress::default());
        let chunk = |index| {
            MapId::from(ChunkId { volume: VolumeId::new(1), index: ChunkIndex::new(index) })
        };
        for index in [0, 1, 1] {
            findings.note(copyset, chunk(index), &Progress { differing: 2, ..clean });
        }
        findings.note(copyset, chunk(0), &Progress { unread: 4096, uncompared: 1, ..clean });
        findings.end_check(false, |_, _| true);
        assert_eq!(findings.sum(4), FindingTotals { blocks: 4, chunks: 2, is_complete: false });
        findings.note(copyset, chunk(0), &clean);
        findings.end_check(true, |_, id| id == chunk(0));
        assert_eq!(findings.sum(0), FindingTotals { blocks: 0, chunks: 0, is_complete: true });
    }
}
