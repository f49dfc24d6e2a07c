//! The mark of a volume that is overwritten in bulk. It is not written before level 8.

use super::tasks::{Address, RowId};
use serde::{Deserialize, Serialize};
use spline_types::{Epoch, Era};

/// Says that the content of a volume may be a mixture of old and new data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overwrite {
    /// The snapshot with the last whole content. Its user may delete it.
    pub before: Era,
    /// The volume's epoch when it was marked.
    pub epoch: Epoch,
    /// The history of the metadata that last knew the mark to be true.
    pub history: u64,
    /// Writes have been allowed. Until then the volume has its former content.
    pub is_written: bool,
    /// `None`: a command loads a diff.
    pub restore: Option<MarkedRestore>,
}

/// The newest restore in place of a marked volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MarkedRestore {
    /// Its backup, which is kept as long as the mark.
    pub backup: Address,
    /// The pin of that backup.
    pub pin: RowId,
    /// Its task, which may have ended.
    pub task: RowId,
    /// The bytes that it writes; `None` until it has passed its checks.
    pub needed_bytes: Option<u64>,
}
