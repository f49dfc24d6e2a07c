//! Why a connection ended.

/// Why a connection could not be made, or has failed. Only after `Payload` can the connection still
/// be used.
#[derive(thiserror::Error, Debug)]
pub enum WireError {
    /// A payload is longer than this connection takes.
    #[error("payload is longer than the connection's limit: bytes={bytes}")]
    TooLong {
        /// Its length.
        bytes: usize,
    },
    /// The socket failed, or could not be connected.
    #[error("connection failed: {0}")]
    Io(#[from] std::io::Error),
    /// No connection or no version in time.
    #[error("no connection in time: limit={limit:?}")]
    Timeout {
        /// The time limit.
        limit: std::time::Duration,
    },
    /// The peer does not speak this protocol.
    #[error(
        "peer does not speak spline's data protocol; is the address right: \
         first_bytes={bytes:02x?}"
    )]
    NotSpline {
        /// The first bytes from the peer.
        bytes: [u8; 8],
    },
    /// The two sides have no version in common.
    #[error("no common protocol version; upgrade the older side: peer speaks {} to {}, this speaks \
             {} to {}",
        theirs.0, theirs.1, ours.0, ours.1)]
    Versions {
        /// Oldest and newest version of the peer.
        theirs: (u16, u16),
        /// Oldest and newest version of this build.
        ours: (u16, u16),
    },
    /// Bytes that are not a frame.
    #[error("bad frame: {what}: value={value:#x}")]
    Malformed {
        /// The field, and what is wrong with it.
        what: &'static str,
        /// Its value.
        value: u64,
    },
    /// The payload does not match its checksum, but header and meta do. So the frame boundaries are
    /// still known, and `next` may be called again. This happens if the sender's memory changed
    /// while it was being sent.
    #[error("payload does not match its checksum: kind={kind:?} request={request}")]
    Payload {
        /// Kind of the damaged frame.
        kind: crate::frame::Kind,
        /// Its request number.
        request: u64,
    },
    /// The peer is another process than expected, or refuses this one.
    #[error("connection refused by the peer: {reason}")]
    Refused {
        /// The reason, in the peer's words.
        reason: String,
    },
    /// This process refused the peer, and told it so: the peer expected another process, is too
    /// old, or lacks the right.
    #[error("connection refused: {reason}")]
    NotForUs {
        /// The reason.
        reason: String,
    },
    /// The server has no right to be the one that was called. Nothing was sent to it.
    #[error("server is not accepted: {reason}")]
    Impostor {
        /// The reason.
        reason: String,
    },
    /// The peer ended the connection inside a frame.
    #[error("connection ended inside a frame")]
    Truncated,
}
