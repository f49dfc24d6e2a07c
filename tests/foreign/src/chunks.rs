//! Operations on the chunks of others.

use spline_types::{ChunkCommand, ChunkOp, Fault, Level, TenantId, Unavailable};
use spline_wire::chunk_messages::{Reply, encode_request};
use spline_wire::{Frame, Kind};

/// Whether a server may execute this command of another tenant's host. This does not compile
/// without a case for a new operation.
pub fn may_be_served(command: &ChunkCommand) -> bool {
    use ChunkOp::*;
    let is_public = command.chunk.volume.tenant() == TenantId::PUBLIC;
    match command.op {
        Read | Status | Changes | Diff => is_public && command.view.snapshot,
        Write | WriteZeroes | Discard | Peek | CopyUp | Bitmap => false,
    }
}

/// The request for a command, with a payload that fits it.
pub fn request(command: &ChunkCommand) -> Frame {
    let payload = match command.op {
        ChunkOp::Write | ChunkOp::CopyUp => vec![0xee; command.range.length() as usize],
        ChunkOp::Changes | ChunkOp::Diff => 1u64.to_le_bytes().into(),
        _ => Vec::new(),
    };
    let meta = encode_request(command, Level::newest());
    Frame { kind: Kind::ChunkRequest, request: 1, meta, payload: vec![payload.into()] }
}

/// Whether an answer is the one that every foreign volume gives, whether it exists or not.
pub fn is_refusal(answer: &Frame) -> bool {
    let refusal = Err(Fault::Unavailable(Unavailable::NotLeader));
    Reply::decode(&answer.meta).is_ok_and(|reply| reply.result == refusal)
        && answer.payload_bytes() == 0
}
