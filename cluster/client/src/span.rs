//! The part of a request that lies in one chunk, and its answer. Must never know how it is sent.

use bytes::Bytes;
use spline_types::{ChunkId, ChunkOp, ChunkRange, CopysetId, Extent, Fault};

/// The part of one request that lies in one chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Span {
    /// The copyset that holds the chunk.
    pub copyset: CopysetId,
    /// The chunk.
    pub chunk: ChunkId,
    /// The operation.
    pub op: ChunkOp,
    /// The range, in bytes of the chunk.
    pub range: ChunkRange,
}

/// The answer to a span.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SpanAnswer {
    /// Written, zeroed or discarded; durable.
    Written,
    /// The bytes read, as many as the range has.
    Data(Bytes),
    /// The allocation of the range, from its start.
    Extents(Vec<Extent>),
}

impl SpanAnswer {
    pub(crate) fn into_data(self) -> Result<Bytes, Fault> {
        if let Self::Data(data) = self { Ok(data) } else { Err(Fault::Internal) }
    }

    pub(crate) fn into_extents(self) -> Result<Vec<Extent>, Fault> {
        if let Self::Extents(extents) = self { Ok(extents) } else { Err(Fault::Internal) }
    }
}
