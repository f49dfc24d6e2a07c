//! What the log needs of its disk. Other users of the disk must leave that free.
//!
//! Asked by the chunkserver's pool. Does not keep the log open.

use std::fmt;
use std::sync::Arc;

use super::state::Shared;

/// Shows what one log needs; cheap to clone.
#[derive(Clone)]
pub struct LogSpaceNeeds(pub(super) Arc<Shared>);

impl fmt::Debug for LogSpaceNeeds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogSpaceNeeds")
            .field("growth", &self.growth())
            .field("missing", &self.missing())
            .finish()
    }
}

impl LogSpaceNeeds {
    /// Bytes by which the log will still grow in normal use.
    pub fn growth(&self) -> u64 {
        let taken = self.0.lock().segments.total_bytes();
        self.0.config.usual_bytes().saturating_sub(taken)
    }

    /// Bytes that must become free before the log can continue; 0 if it is not stuck for lack of
    /// disk space.
    pub fn missing(&self) -> u64 {
        let is_wanted = self.0.is_stuck() && !self.0.lock().segments.at_limit;
        if is_wanted { self.0.config.segment_bytes } else { 0 }
    }
}
