//! Makes a writable export read-only for one client.
//!
//! Called by `options` and `relay`. Pure. Invariant: nebd gets only whole headers that were
//! checked. No allowed request has a payload, so nebd and this module can not disagree on where a
//! request starts.

use crate::protocol::Style;
use anyhow::ensure;
use spline_export::nbd::*;

/// Transmission flags that promise nothing forbidden: HAS_FLAGS, SEND_FLUSH, SEND_FUA, ROTATIONAL,
/// SEND_DF, CAN_MULTI_CONN, SEND_CACHE.
const FLAGS_KEPT: u16 = FLAG_HAS_FLAGS
    | FLAG_SEND_FLUSH
    | FLAG_SEND_FUA
    | FLAG_ROTATIONAL
    | FLAG_SEND_DF
    | FLAG_CAN_MULTI_CONN
    | FLAG_SEND_CACHE;
/// READ, DISC, FLUSH, CACHE and BLOCK_STATUS.
const COMMANDS: [u16; 5] = [CMD_READ, CMD_DISC, CMD_FLUSH, CMD_CACHE, CMD_BLOCK_STATUS];

/// The transmission flags that the client is told, given those of the export.
pub(crate) const fn flags(of_export: u16) -> u16 {
    of_export & FLAGS_KEPT | FLAG_READ_ONLY
}

/// Magic and length of a request's header.
const fn header(style: Style) -> (u32, usize) {
    match style {
        Style::Simple | Style::Structured => (REQUEST_MAGIC, REQUEST_BYTES),
        Style::Extended => (EXTENDED_REQUEST_MAGIC, EXTENDED_REQUEST_BYTES),
    }
}

/// How many of these bytes, which start with a request, nebd may get. The rest is a part of a
/// header.
pub(crate) fn check(style: Style, bytes: &[u8]) -> anyhow::Result<usize> {
    let (magic, length) = header(style);
    for request in bytes.chunks_exact(length) {
        ensure!(request.starts_with(&magic.to_be_bytes()), "not a request of NBD");
        let [flags, command] = [4, 6].map(|at| u16::from_be_bytes([request[at], request[at + 1]]));
        ensure!(
            COMMANDS.contains(&command) && flags & CMD_FLAG_PAYLOAD_LEN == 0,
            "it may only read: command={command} flags={flags:#x}"
        );
    }
    Ok(bytes.len() - bytes.len() % length)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(style: Style, flags: u8, command: u8) -> Vec<u8> {
        let (magic, length) = header(style);
        [&magic.to_be_bytes()[..], &[0, flags, 0, command], &vec![0; length - 8]].concat()
    }

    #[test]
    fn no_byte_of_a_forbidden_request_passes_wherever_the_stream_is_split() {
        for (style, other) in
            [(Style::Simple, Style::Extended), (Style::Extended, Style::Structured)]
        {
            let read = request(style, 0, 0);
            let changes = [(0, 1), (0, 4), (0, 6), (0, 8), (32, 0), (32, 7)]
                .map(|(flags, command)| request(style, flags, command));
            for forbidden in changes.into_iter().chain([request(other, 0, 0)]) {
                let bytes = [&read[..], &forbidden, &read].concat();
                for end in 0..=bytes.len() {
                    let expected = [0, read.len()].get(end / read.len()).copied();
                    assert_eq!(check(style, &bytes[..end]).ok(), expected, "{forbidden:?} {end}");
                }
            }
        }
    }
}
