//! The keys of the rows, by which the state tells the tables what has changed.

use crate::record::snapshots::SnapshotId;
use serde::{Deserialize, Serialize};
use spline_types::{ChunkserverId, CopysetId, SegmentIndex, VolumeId};

/// Key of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Key {
    /// The only row of counters.
    Counters,
    /// The only row of hosts and authorities.
    Hosts,
    /// The only row of pools.
    Pools,
    /// The only row of quotas.
    Quotas,
    /// The only row of tokens.
    Tokens,
    /// The only row of mutes, webhooks, the login provider and group schedules.
    Operations,
    /// A volume.
    Volume(VolumeId),
    /// A segment of a volume.
    Segment(VolumeId, SegmentIndex),
    /// The rest of a deleted volume.
    Deletion(VolumeId),
    /// A chunkserver.
    Chunkserver(ChunkserverId),
    /// A copyset.
    Copyset(CopysetId),
    /// A snapshot.
    Snapshot(SnapshotId),
    /// What copysets must do about a volume.
    #[serde(rename = "errands")]
    PendingOrders(VolumeId),
    /// A task, a backup store, or the like.
    #[serde(rename = "agenda")]
    TaskTable(super::record::tasks::RowId),
    /// An entry of the audit log.
    Audit(u64),
    /// The export of a volume over NVMe/TCP.
    NvmeExport(VolumeId),
    /// The only row of sites.
    Sites,
    /// This site's side of a mirror.
    Mirror(super::record::mirrors::MirrorId),
}
