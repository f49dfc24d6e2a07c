//! The protocol data units (PDUs) of NVMe's TCP transport, format version 0. Pure
//! (`guest_cannot_crash_us`).

use super::command::{Command, DATA_BYTES_MAX, number};
use crc_fast::crc32_iscsi;

/// Most data in the capsule of a command, bytes. More needs a round trip.
pub const CAPSULE_BYTES_MAX: usize = 16 << 10;
pub(super) const DIGEST_BYTES: usize = 4;

const IC_REQUEST: u8 = 0;
const IC_RESPONSE: u8 = 1;
const HOST_TERMINATES: u8 = 2;
const CONTROLLER_TERMINATES: u8 = 3;
const COMMAND: u8 = 4;
pub(super) const RESPONSE: u8 = 5;
const DATA_FROM_HOST: u8 = 6;
pub(super) const DATA_TO_HOST: u8 = 7;
pub(super) const READY_TO_TRANSFER: u8 = 9;

const HEADER_DIGEST: u8 = 1;
const DATA_DIGEST: u8 = 2;
const LAST: u8 = 4;

const COMMON_BYTES: usize = 8;
const IC_BYTES: usize = 128;
/// The header of all PDUs but the first and commands.
const SHORT_BYTES: usize = 24;

/// A fatal error of the transport, with its number in the specification.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[allow(missing_docs, reason = "each has its text")]
pub enum Violation {
    #[error("a field of a header is invalid")]
    Header = 1,
    #[error("a PDU is out of order, or one more than its queue holds")]
    Sequence = 2,
    #[error("the digest of a header is wrong")]
    HeaderDigest = 3,
    #[error("data lies outside of what was asked for")]
    Range = 4,
    #[error("a PDU has more data than allowed")]
    TooLarge = 5,
    #[error("the format version or the alignment is unknown; only version 0 is supported")]
    Unsupported = 6,
}

/// What both sides have agreed on.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Format {
    digests: u8,
    /// Data for the host begins at a multiple of this many dwords, plus one.
    alignment: u8,
}

/// A PDU from the host.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Pdu<'a> {
    Initialize(Format),
    /// The data is `None` if its digest is wrong.
    Command(Command, Option<&'a [u8]>),
    /// Only the header: the data and its digest follow.
    Data {
        id: u16,
        offset: usize,
        length: usize,
    },
    Terminate,
}

/// Reads the next PDU, and returns how many bytes it has used. `None` if more must come. A header
/// is judged before anything is awaited that it announces.
pub(super) fn decode(
    format: Option<Format>,
    bytes: &[u8],
) -> Result<Option<(Pdu<'_>, usize)>, Violation> {
    let Some(&[kind, flags, header, data_at, ..]) = bytes.first_chunk::<COMMON_BYTES>() else {
        return Ok(None);
    };
    let (header, total) = (usize::from(header), number::<4>(bytes, 4) as usize);
    let (format, data_max) = match (kind, header, format) {
        (HOST_TERMINATES, ..) => return Ok(Some((Pdu::Terminate, bytes.len()))),
        (IC_REQUEST, IC_BYTES, None) if total == IC_BYTES => return initialize(bytes),
        (COMMAND, 72, Some(format)) => (format, CAPSULE_BYTES_MAX),
        (DATA_FROM_HOST, SHORT_BYTES, Some(format)) => (format, DATA_BYTES_MAX),
        (IC_REQUEST, _, Some(_)) | (COMMAND | DATA_FROM_HOST, _, None) => {
            return Err(Violation::Sequence);
        }
        _ => return Err(Violation::Header),
    };

    let head = header + format.bytes_of(HEADER_DIGEST);
    if bytes.len() < head {
        return Ok(None);
    }
    if head > header && !has_digest(bytes, header) {
        return Err(Violation::HeaderDigest);
    }

    let (start, tail, digests) = if total > head {
        (usize::from(data_at), format.data_digest_bytes(), format.digests)
    } else {
        (head, 0, format.digests & HEADER_DIGEST)
    };
    let is_sound = start >= head && flags & (HEADER_DIGEST | DATA_DIGEST) == digests;
    let length = total.checked_sub(start + tail).filter(|_| is_sound).ok_or(Violation::Header)?;
    if length > data_max {
        return Err(Violation::TooLarge);
    }

    if kind == COMMAND {
        let Some(data) = bytes.get(start..total) else { return Ok(None) };
        let command = *bytes[COMMON_BYTES..].first_chunk().ok_or(Violation::Header)?;
        let data = (tail == 0 || has_digest(data, length)).then(|| &data[..length]);
        return Ok(Some((Pdu::Command(Command(command), data), total)));
    }

    // The tag of a transfer is the id of its command.
    let [id, tag] = [8, 10].map(|at| number::<2>(bytes, at) as u16);
    if id != tag || length == 0 || number::<4>(bytes, 16) as usize != length {
        return Err(Violation::Header);
    }
    let offset = number::<4>(bytes, 12) as usize;
    Ok((bytes.len() >= start).then_some((Pdu::Data { id, offset, length }, start)))
}

/// Whether the first `length` bytes are followed by their digest.
fn has_digest(bytes: &[u8], length: usize) -> bool {
    u64::from(crc32_iscsi(&bytes[..length])) == number::<4>(bytes, length)
}

fn initialize(bytes: &[u8]) -> Result<Option<(Pdu<'_>, usize)>, Violation> {
    let Some(request) = bytes.first_chunk::<IC_BYTES>() else { return Ok(None) };
    if number::<2>(request, 8) != 0 || request[10] > 31 {
        return Err(Violation::Unsupported);
    }
    let digests = request[11] & (HEADER_DIGEST | DATA_DIGEST);
    Ok(Some((Pdu::Initialize(Format { digests, alignment: request[10] }), IC_BYTES)))
}

impl Format {
    const fn bytes_of(self, digest: u8) -> usize {
        if self.digests & digest == 0 { 0 } else { DIGEST_BYTES }
    }

    pub(super) const fn data_digest_bytes(self) -> usize {
        self.bytes_of(DATA_DIGEST)
    }

    /// The answer to the first PDU.
    pub(super) fn response(self) -> [u8; IC_BYTES] {
        let mut pdu = [0; IC_BYTES];
        [pdu[0], pdu[2], pdu[4], pdu[11]] =
            [IC_RESPONSE, IC_BYTES as u8, IC_BYTES as u8, self.digests];
        pdu[12..16].copy_from_slice(&(DATA_BYTES_MAX as u32).to_le_bytes());
        pdu
    }

    /// Gives `send` all of a PDU that precedes its data, which is all data of its command.
    pub(super) fn header(self, kind: u8, dwords: [u32; 4], data: usize, send: impl FnOnce(&[u8])) {
        let mut pdu = [0; 128];
        let mut head = SHORT_BYTES + self.bytes_of(HEADER_DIGEST);
        let mut total = head;
        [pdu[0], pdu[1], pdu[2]] = [kind, self.digests & HEADER_DIGEST, SHORT_BYTES as u8];
        if data > 0 {
            head = head.next_multiple_of(4 * (usize::from(self.alignment) + 1));
            total = head + data + self.data_digest_bytes();
            [pdu[1], pdu[3]] = [self.digests | LAST, head as u8];
        }

        pdu[4..COMMON_BYTES].copy_from_slice(&(total as u32).to_le_bytes());
        pdu[COMMON_BYTES..SHORT_BYTES].copy_from_slice(dwords.map(u32::to_le_bytes).as_flattened());
        if self.digests & HEADER_DIGEST != 0 {
            let digest = crc32_iscsi(&pdu[..SHORT_BYTES]).to_le_bytes();
            pdu[SHORT_BYTES..SHORT_BYTES + DIGEST_BYTES].copy_from_slice(&digest);
        }
        send(&pdu[..head]);
    }
}

impl Violation {
    /// Gives `send` the PDU that tells the host. It never has a digest.
    pub(super) fn terminate(self, send: impl FnOnce(&[u8])) {
        Format::default().header(CONTROLLER_TERMINATES, [self as u32, 0, 0, 0], 0, send);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn golden_header_with_padding() {
        let mut sent: Vec<u8> = Vec::new();
        let format = Format { digests: DATA_DIGEST, alignment: 7 };
        format.header(DATA_TO_HOST, [5, 0, 512, 0], 512, |bytes| sent.extend(bytes));
        let head = [7, 6, 24, 32, 0x24, 2, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0, 0, 2];
        assert_eq!(sent, [&head[..], &[0; 14]].concat());
    }

    proptest! {
        #[test]
        fn no_header_makes_it_wait_for_more_than_a_capsule(
            (kind, header) in prop_oneof![Just((4u8, 72u8)), Just((6, 24)), any::<(u8, u8)>()],
            (flags, data_at, digests) in (0..8u8, any::<u8>(), 0..4u8),
            total in prop_oneof![0..400u32, 16_000..17_000u32, any::<u32>()],
        ) {
            let mut bytes = vec![0; CAPSULE_BYTES_MAX + 260];
            bytes[..8].copy_from_slice([[kind, flags, header, data_at], total.to_le_bytes()].as_flattened());
            let format = Some(Format { digests, alignment: 0 });
            let whole = decode(format, &bytes);
            prop_assert!(whole != Ok(None));
            for length in (0..300).filter(|_| kind != HOST_TERMINATES) {
                let part = decode(format, &bytes[..length]);
                prop_assert!(part == Ok(None) || part == whole);
            }
        }
    }
}
