//! A call as a type. `build.rs` makes one for each `rpc` of the `.proto` files, such as
//! [`mds::mirrors::Pause`](crate::mds::mirrors::Pause). Callers, servers and the tables of rights
//! and of the audit name that type, so the compiler checks path, request and reply.
//!
//! Code that is generic over a call is compiled again for each call. So it only encodes and
//! decodes, and does all else on bytes.

use futures_util::stream::BoxStream;
use prost::Message;
use prost::bytes::Bytes;
use tonic::Status;

/// One call of a gRPC service.
pub trait Method: Copy + Send + Sync + 'static {
    /// Its path: `/spline.mds.v1.Mirrors/Pause`.
    const PATH: &'static str;
    /// Its name in metrics and logs: `mirrors.pause`.
    const LABEL: &'static str;
    /// What the caller sends.
    type Request: Message + Default + 'static;
    /// What the server answers; of a streamed answer, each message.
    type Reply: Message + Default + 'static;
}

/// The messages of a streamed answer. On the wire, a single answer is a stream of one message.
pub type Messages<T> = BoxStream<'static, Result<T, Status>>;

/// Reads a message.
///
/// # Errors
/// `Internal`, as gRPC has it.
pub fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(undecodable)
}

fn undecodable(error: prost::DecodeError) -> Status {
    Status::internal(error.to_string())
}

/// The bytes of a message.
pub fn encode(message: impl Message) -> Bytes {
    message.encode_to_vec().into()
}
