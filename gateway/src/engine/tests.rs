//! Requests for the tests of engines and of their callers.

use spline_types::{BlockOp, BlockRequest, ByteRange, RequestId};

pub(crate) fn request(op: BlockOp, offset: u64, length: u64) -> BlockRequest {
    let range = ByteRange::new(offset, length).expect("fits");
    BlockRequest { id: RequestId::new(1), op, range, fua: false }
}
