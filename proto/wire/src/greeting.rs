//! Greetings: the first frame of a connection in each direction, with the identity of its sender
//! and the expected identity of the receiver. Called by `connection`, and by the processes, which
//! supply their identity. Must never know the frames that follow.
//!
//! An address does not prove which process answers there: a disk may have been replaced, an address
//! given to another host, or a configuration copied from another cluster. So each side names its
//! cluster, itself, and the process that it expects. If that is another process, the receiver
//! refuses the connection before anything else was sent.
//!
//! Meta of a greeting: cluster | from | to. A party: id u32 | store. A text: length u8 | bytes.
//! Meta of a refusal: the reason.

use crate::error::WireError;
use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Longest text, bytes. Ids of clusters and stores have 32 to 36.
const TEXT_BYTES_MAX: usize = 255;
/// Longest reason of a refusal that is accepted, bytes.
pub(crate) const REASON_BYTES_MAX: usize = 1024;

/// One side of a connection.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Party {
    /// Its chunkserver id; 0 for a process without one, such as a gateway.
    pub id: u32,
    /// The uuid of its data directory; empty if it has none, or if that is unknown.
    pub store: String,
}

/// The identity of a process.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Identity {
    /// The id of its cluster; empty if unknown.
    pub cluster: String,
    /// The process within the cluster.
    pub party: Party,
}

/// The first message of each side.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Greeting {
    /// The sender.
    pub from: Identity,
    /// The expected receiver.
    pub to: Party,
}

impl Greeting {
    /// Checks that the greeting is meant for `me`. Only compares what both sides know.
    ///
    /// # Errors
    /// The reason and the remedy, for the logs of both sides.
    pub fn ensure_for(&self, me: &Identity) -> Result<(), String> {
        let differ = |a: &str, b: &str| !a.is_empty() && !b.is_empty() && a != b;
        let (from, to) = (&self.from, &self.to);
        if differ(&from.cluster, &me.cluster) {
            return Err(format!(
                "it belongs to another cluster; are the addresses in its configuration right: \
                 cluster={} its_cluster={}",
                me.cluster, from.cluster
            ));
        }
        if differ(&to.store, &me.party.store)
            || (to.id != 0 && me.party.id != 0 && to.id != me.party.id)
        {
            return Err(format!(
                "chunkserver {} is meant, and chunkserver {} is here; was a disk or an address \
                 changed: store={} meant={}",
                to.id, me.party.id, me.party.store, to.store
            ));
        }
        Ok(())
    }

    /// Encodes the meta of the frame.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(160);
        put_text(&mut out, &self.from.cluster);
        put_party(&mut out, &self.from.party);
        put_party(&mut out, &self.to);
        out.freeze()
    }

    /// Decodes the meta of a greeting. Ignores further bytes, which later builds may add.
    ///
    /// # Errors
    /// `Malformed` if it is too short or a text is not UTF-8.
    pub fn decode(mut meta: &[u8]) -> Result<Self, WireError> {
        let cluster = text(&mut meta)?;
        let from = Identity { cluster, party: party(&mut meta)? };
        Ok(Self { from, to: party(&mut meta)? })
    }
}

fn put_text(out: &mut BytesMut, text: &str) {
    let bytes = &text.as_bytes()[..text.floor_char_boundary(TEXT_BYTES_MAX)];
    out.put_u8(bytes.len() as u8);
    out.put_slice(bytes);
}

fn put_party(out: &mut BytesMut, party: &Party) {
    out.put_u32_le(party.id);
    put_text(out, &party.store);
}

fn bad(value: usize) -> WireError {
    WireError::Malformed { what: "greeting is damaged", value: value as u64 }
}

fn text(meta: &mut &[u8]) -> Result<String, WireError> {
    let length = usize::from(meta.try_get_u8().map_err(|_| bad(0))?);
    let (bytes, rest) = meta.split_at_checked(length).ok_or_else(|| bad(length))?;
    *meta = rest;
    let text = std::str::from_utf8(bytes).ok().filter(|text| !text.contains(char::is_control));
    text.map(ToOwned::to_owned).ok_or_else(|| bad(length))
}

fn party(meta: &mut &[u8]) -> Result<Party, WireError> {
    Ok(Party { id: meta.try_get_u32_le().map_err(|_| bad(4))?, store: text(meta)? })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(cluster: &str, id: u32, store: &str) -> Identity {
        Identity { cluster: cluster.into(), party: Party { id, store: store.into() } }
    }

    #[test]
    fn golden_bytes() {
        let greeting =
            Greeting { from: identity("c1", 3, "s"), to: Party { id: 258, store: String::new() } };
        let bytes = greeting.encode();
        assert_eq!(bytes[..], *b"\x02c1\x03\0\0\0\x01s\x02\x01\0\0\0");
        assert_eq!(Greeting::decode(&bytes).expect("reads"), greeting);
        assert_eq!(
            Greeting::decode(b"\x02c1\x03\0\0\0\x01s\x02\x01\0\0\0more").expect("reads"),
            greeting
        );
        for end in 0..bytes.len() {
            assert!(Greeting::decode(&bytes[..end]).is_err(), "{end}");
        }
        assert!(Greeting::decode(b"\x02\xff\xff\0\0\0\0\0\0\0\0\0\0").is_err(), "no text");
    }

    #[test]
    fn only_who_is_meant_is_spoken_to() {
        let me = identity("c1", 2, "s2");
        let from = |cluster: &str, id, store: &str| Greeting {
            from: identity(cluster, 0, ""),
            to: Party { id, store: store.into() },
        };
        for (cluster, id, store) in [("c1", 2, "s2"), ("", 2, "s2"), ("c1", 0, ""), ("c1", 2, "")] {
            assert_eq!(from(cluster, id, store).ensure_for(&me), Ok(()), "{cluster} {id} {store}");
        }
        let refused = from("c9", 2, "s2").ensure_for(&me).expect_err("another cluster");
        assert!(
            refused.contains("another cluster") && refused.contains("cluster=c1 its_cluster=c9"),
            "{refused}"
        );
        let refused = from("c1", 2, "old").ensure_for(&me).expect_err("the disk was replaced");
        assert!(
            refused.contains("was a disk or an address changed: store=s2 meant=old"),
            "{refused}"
        );
        assert!(from("c1", 4, "").ensure_for(&me).is_err(), "the address was another one's");
    }
}
