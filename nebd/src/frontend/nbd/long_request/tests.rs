//! Tests long requests from a client's socket to the in-flight table and back. The test is the
//! gateway.

use super::*;
use crate::backend::export_info::Export;
use crate::backend::inflight::{Inflight, Limits};
use crate::frontend::connection_id::ConnectionId;
use crate::frontend::nbd::connection::Connection;
use crate::frontend::nbd::memory_budget::Budget;
use crate::frontend::nbd::volume::{Volume, area_for};
use crate::metrics::Families;
use prometheus_client::registry::Registry;
use proptest::prelude::*;
use spline_export::nbd::*;
use spline_types::{BlockRequest, Completion, Fault};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

const GIB: u64 = 1 << 30;
const COOKIE: u64 = 7;
const DONE: Completion = Completion::Done(());

struct Lab {
    client: UnixStream,
    connection: Connection,
    volume: Volume,
}

fn message(magic: u32, flags: u16, kind: u16, numbers: &[u64]) -> Vec<u8> {
    let mut bytes = [&magic.to_be_bytes()[..], &flags.to_be_bytes(), &kind.to_be_bytes()].concat();
    bytes.extend([COOKIE].iter().chain(numbers).flat_map(|number| number.to_be_bytes()));
    bytes
}

impl Lab {
    fn asked(command: u16, flags: u16, offset: u64, length: u64) -> Self {
        let volume = Volume {
            export: Export::new("a", u64::MAX),
            inflight: Inflight::new(Limits::VOLUME),
            budget: Budget::default(),
            area: area_for(1).expect("memory"),
            lost: false,
            metrics: Families::new(&mut Registry::default()).of("a", "nbd"),
            now: Instant::now(),
        };

        let (client, server) = UnixStream::pair().expect("pair");
        client.set_nonblocking(true).and(server.set_nonblocking(true)).expect("nonblocking");
        let connection =
            Connection::new(ConnectionId(16), server.into(), volume.now, Duration::ZERO);
        let mut lab = Self { client, connection, volume };

        lab.say(b"\0\0\0\x03IHAVEOPT\0\0\0\x0b\0\0\0\0");
        lab.say(b"IHAVEOPT\0\0\0\x0a\0\0\0\x1b\0\0\0\0\0\0\0\x01\0\0\0\x0fbase:allocation");
        lab.say(b"IHAVEOPT\0\0\0\x07\0\0\0\x06\0\0\0\0\0\0");
        lab.heard();

        for byte in message(EXTENDED_REQUEST_MAGIC, flags, command, &[offset, length]) {
            lab.say(&[byte]);
        }
        lab
    }

    fn say(&mut self, bytes: &[u8]) {
        self.client.write_all(bytes).expect("writes");
        self.connection.receive(&mut self.volume, &mut [0; 256]).expect("is valid");
    }

    fn heard(&mut self) -> Vec<u8> {
        self.connection.flush(true, self.volume.now).expect("sends");
        let mut bytes = Vec::new();
        assert_eq!(
            self.client.read_to_end(&mut bytes).expect_err("is open").kind(),
            ErrorKind::WouldBlock
        );
        bytes
    }

    /// Takes a piece, loses the link, and returns the piece's replay.
    fn replayed(&mut self) -> BlockRequest {
        assert_eq!((self.volume.inflight.len(), self.heard()), (1, Vec::new()));
        let first = self.volume.inflight.next_to_send(Limits::VOLUME).expect("a piece").request;
        self.volume.link_lost(true, || area_for(1));
        assert_eq!(
            self.volume.inflight.next_to_send(Limits::VOLUME).expect("a replay").request,
            first
        );
        first
    }

    fn end(&mut self, piece: &BlockRequest, completion: Completion, found: &[Extent]) {
        let (origin, result) =
            self.volume.end(piece.id, completion, found.to_vec()).expect("was sent").expect("ends");
        self.connection.answer(&origin.ticket, result, &mut self.volume);
    }

    fn reply(mut self) -> Vec<u8> {
        let reply = self.heard();
        self.connection.end();
        assert!(self.volume.inflight.is_empty() && self.connection.is_finished());
        assert_eq!(self.connection.held(), 0);
        reply
    }
}

proptest! {
    #[test]
    fn pieces_cover_the_range_and_have_one_reply_whenever_the_link_is_lost(
        command in proptest::sample::select(&[CMD_TRIM, CMD_WRITE_ZEROES, CMD_CACHE][..]),
        offset in prop_oneof![Just(0), 0..9 * GIB, Just(u64::MAX - 20 * GIB)],
        length in prop_oneof![1..20 * GIB, 4 * GIB - 2..4 * GIB + 2, Just(20 * GIB)],
    ) {
        let mut lab = Lab::asked(command, CMD_FLAG_FUA, offset, length);
        let mut at = offset;
        while at != offset + length {
            let piece = lab.replayed();
            prop_assert_eq!((piece.range.offset(), piece.fua), (at, command != CMD_CACHE));
            prop_assert!((1..4 * GIB).contains(&piece.range.length()));
            prop_assert!(at == offset || (at.is_multiple_of(GIB) && length >= 4 * GIB));
            at = piece.range.end();
            lab.end(&piece, DONE, &[]);
        }
        prop_assert_eq!(lab.reply(), message(0x6e8a_278c, 1, 0, &[offset, 0]));
    }
}

#[test]
fn a_piece_that_fails_ends_the_request() {
    let mut lab = Lab::asked(CMD_WRITE_ZEROES, 0, 5, 100 * GIB);
    for completion in [DONE, Completion::Failed(Fault::NoSpace)] {
        let piece = lab.replayed();
        lab.end(&piece, completion, &[]);
    }
    let reply = lab.reply();
    assert_eq!(reply[..32], message(0x6e8a_278c, 1, 0x8001, &[5, reply.len() as u64 - 32]));
    assert_eq!(reply[32..36], 28u32.to_be_bytes());
}

#[test]
fn a_status_goes_on_until_its_first_extent_ends() {
    let hole = Extent { length: 2 * GIB, hole: true, zero: true };
    let data = Extent { length: 512, hole: false, zero: false };
    for (flags, wanted) in [
        (0, &[5, 40, 1 << 32 | 2, 6 * GIB, 3, 512, 0][..]),
        (CMD_FLAG_REQ_ONE, &[5, 24, 1 << 32 | 1, 6 * GIB, 3]),
    ] {
        let mut lab = Lab::asked(CMD_BLOCK_STATUS, flags, 5, 100 * GIB);
        for (number, found) in (0..).zip([&[hole][..], &[hole], &[hole, data]]) {
            let piece = lab.replayed();
            assert_eq!(piece.range.offset(), 5 + number * hole.length, "after what was answered");
            lab.end(&piece, DONE, found);
        }
        assert_eq!(lab.reply(), message(0x6e8a_278c, 1, 6, wanted));
    }
}
