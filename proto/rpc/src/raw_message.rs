//! Messages as bytes, for code that handles calls without knowing them.
//!
//! Called by the [`metadata_relay`](crate::metadata_relay), the [`guard`](crate::guard) and the
//! `stub`s. On the wire, a single answer is a stream of one message.

use prost::bytes::{Buf, BufMut, Bytes};
use tonic::body::Body;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBody, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

/// Longest message of an answer, bytes: as much as a metadata server takes in a request.
const ANSWER_BYTES_MAX: usize = 64 << 20;

/// Leaves messages as they are.
pub(crate) struct Raw;

/// Makes the call `call`, as the table of [`rights`](crate::required_roles) names it.
///
/// # Errors
/// The server's refusal, or why it was not reached.
pub async fn send(
    channel: Channel,
    call: &str,
    request: Request<Bytes>,
) -> Result<Response<Streaming<Bytes>>, Status> {
    let path = PathAndQuery::try_from(format!("/{call}"))
        .map_err(|error| Status::from_error(error.into()))?;
    let mut client = tonic::client::Grpc::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX);
    client.ready().await.map_err(|error| Status::from_error(error.into()))?;
    client.server_streaming(request, path, Raw).await
}

/// The first message of a request. A longer one than `bytes_max` is refused unread.
pub(crate) async fn read(body: Body, bytes_max: usize) -> Result<Bytes, Status> {
    let message = Streaming::new_request(Raw, body, None, Some(bytes_max)).message().await?;
    message.ok_or_else(|| Status::invalid_argument("the request has no message"))
}

/// The body of a request with this message.
pub fn body(message: Bytes) -> Body {
    Body::new(EncodeBody::new_client(Raw, tokio_stream::once(Ok(message)), None, None))
}

impl Codec for Raw {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put(message);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}
