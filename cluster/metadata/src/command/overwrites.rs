//! The commands that mark a volume for an overwrite in bulk. None is written before level 8.

use crate::record::snapshots::SnapshotId;
use crate::record::tasks::{Attempt, RowId};
use serde::{Deserialize, Serialize};
use spline_types::{Epoch, VolumeId};

/// A step of an overwrite. Returns `Done` unless it says otherwise.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OverwriteCommand {
    /// Marks a volume, cuts it, and orders its restore in place. Returns `Row`.
    OrderRestore {
        /// The volume.
        volume: VolumeId,
        /// The epoch at which it was not in use.
        epoch: Epoch,
        /// The pin of the backup.
        pin: RowId,
        /// The size of the backup in bytes.
        size: u64,
    },
    /// A restore has passed its checks, and may write.
    BeginRestore {
        /// The attempt that has made them.
        attempt: Attempt,
        /// The bytes that it writes.
        needed_bytes: u64,
    },
    /// Marks a volume before a diff is written to it.
    BeginLoad {
        /// The diff's first snapshot.
        base: SnapshotId,
        /// The loader's session.
        epoch: Epoch,
    },
    /// The volume is whole.
    EndOverwrite {
        /// The volume.
        volume: VolumeId,
        /// The loader's session. `None`: an operator settles a mark that is in doubt.
        epoch: Option<Epoch>,
    },
}
