//! Positions in Raft logs, as several calls have them.

use crate::mds as pb;
use spline_types::LogPosition;

impl From<LogPosition> for pb::LogPosition {
    fn from(LogPosition { term, node, index }: LogPosition) -> Self {
        Self { term, node, index }
    }
}

impl From<pb::LogPosition> for LogPosition {
    fn from(pb::LogPosition { term, node, index }: pb::LogPosition) -> Self {
        Self { term, node, index }
    }
}
