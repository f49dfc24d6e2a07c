//! The meta of frames of the kind `Carrier`: one byte for the message, and its fields.

use crate::error::WireError;
use crate::greeting::REASON_BYTES_MAX;
use bytes::{Buf, Bytes};
use spline_carrier::shared_memory::SocketName;
use spline_carrier::{MessageCounts, rdma};

/// What is said on a control connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Message {
    /// The offer and the answer, each with the name of its socket.
    SharedMemory(SocketName),
    /// The offer and the answer, each with the address of its endpoint.
    Rdma(rdma::Address),
    /// The server may accept a later offer.
    NotYet,
    /// The server refuses the offer, or its side of the carrier has failed.
    Failed(String),
    /// The caller's side can receive. It has sent the shared memory.
    Ready,
    /// The caller asks for the server's counts,
    Count,
    /// which are these: sent u64 | received u64, little-endian.
    Counted(MessageCounts),
}

impl Message {
    pub(super) fn encode(&self) -> Bytes {
        match self {
            Self::SharedMemory(name) => [&[1], &name[..]].concat(),
            Self::Rdma(address) => [&[2], &address[..]].concat(),
            Self::NotYet => vec![3],
            Self::Failed(reason) => [&[4], reason.as_bytes()].concat(),
            Self::Ready => vec![5],
            Self::Count => vec![6],
            Self::Counted(it) => {
                [&[7][..], &it.sent.to_le_bytes(), &it.received.to_le_bytes()].concat()
            }
        }
        .into()
    }

    pub(super) fn decode(meta: &[u8]) -> Result<Self, WireError> {
        let decoded = meta.split_first().and_then(|(number, mut rest)| {
            Some(match number {
                1 => Self::SharedMemory(rest.try_into().ok()?),
                2 => Self::Rdma(rest.try_into().ok()?),
                3 => Self::NotYet,
                4 => {
                    let text = String::from_utf8_lossy(&rest[..rest.len().min(REASON_BYTES_MAX)]);
                    Self::Failed(text.replace(char::is_control, " "))
                }
                5 => Self::Ready,
                6 => Self::Count,
                7 => Self::Counted(MessageCounts {
                    sent: rest.try_get_u64_le().ok()?,
                    received: rest.try_get_u64_le().ok()?,
                }),
                _ => return None,
            })
        });
        decoded.ok_or_else(|| malformed(meta))
    }

    /// The error for a message at the wrong time.
    pub(super) fn unexpected(&self) -> WireError {
        malformed(&self.encode())
    }
}

fn malformed(meta: &[u8]) -> WireError {
    let value = meta.first().copied().unwrap_or_default().into();
    WireError::Malformed { what: "message about a carrier", value }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_have_these_bytes() {
        let counts = Message::Counted(MessageCounts { sent: 0x0201, received: 3 });
        let golden: [(_, &[u8]); _] = [
            (Message::SharedMemory(*b"0123456789abcdef"), b"\x010123456789abcdef"),
            (Message::Rdma(*b"123456789"), b"\x02123456789"),
            (Message::NotYet, &[3]),
            (Message::Failed("no".into()), b"\x04no"),
            (Message::Ready, &[5]),
            (Message::Count, &[6]),
            (counts, &[7, 1, 2, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0]),
        ];
        for (message, bytes) in golden {
            assert_eq!(message.encode(), bytes);
            assert_eq!(Message::decode(bytes).ok(), Some(message));
        }
        for wrong in [&[][..], &[1, 0], &[2], &[7, 0], &[8]] {
            assert!(Message::decode(wrong).is_err(), "{wrong:?}");
        }
    }
}
