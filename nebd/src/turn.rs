//! The state of an export in a live migration, as its status file and its metrics show it.

use serde::{Deserialize, Serialize};

/// Whose turn it is to write the volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Turn {
    /// The export is the destination of a migration, and has not taken the volume over yet.
    Waiting,
    /// The export has the volume.
    Serving,
    /// Another gateway has taken it.
    Lost,
}
