//! Options and their replies in NBD's handshake (proto.md, "Fixed newstyle negotiation"). Numbers
//! have the specification's names.
//!
//! Used towards the client and towards nebd. `bounded`: no message is longer than
//! [`DATA_BYTES_MAX`]. Must not know who may do what.

use anyhow::ensure;
use std::io::{self, ErrorKind, Read, Write};

/// The server's first bytes, with the flags "fixed newstyle" and "no zeroes".
pub(crate) const GREETING: [u8; 18] = *b"NBDMAGICIHAVEOPT\0\x03";
const OPTION_MAGIC: [u8; 8] = *b"IHAVEOPT";
const REPLY_MAGIC: [u8; 8] = 0x0003_e889_0455_65a9_u64.to_be_bytes();

pub(crate) const FLAG_C_FIXED_NEWSTYLE: u32 = 1 << 0;
pub(crate) const FLAG_C_NO_ZEROES: u32 = 1 << 1;

pub(crate) const OPT_EXPORT_NAME: u32 = 1;
pub(crate) const OPT_ABORT: u32 = 2;
pub(crate) const OPT_LIST: u32 = 3;
pub(crate) const OPT_STARTTLS: u32 = 5;
pub(crate) const OPT_INFO: u32 = 6;
pub(crate) const OPT_GO: u32 = 7;
pub(crate) const OPT_STRUCTURED_REPLY: u32 = 8;
pub(crate) const OPT_LIST_META_CONTEXT: u32 = 9;
pub(crate) const OPT_SET_META_CONTEXT: u32 = 10;
pub(crate) const OPT_EXTENDED_HEADERS: u32 = 11;

pub(crate) const REP_ACK: u32 = 1;
pub(crate) const REP_SERVER: u32 = 2;
const REP_INFO: u32 = 3;
const REP_ERR: u32 = 1 << 31;
pub(crate) const REP_ERR_UNSUP: u32 = REP_ERR + 1;
pub(crate) const REP_ERR_INVALID: u32 = REP_ERR + 3;
pub(crate) const REP_ERR_TLS_REQD: u32 = REP_ERR + 5;
pub(crate) const REP_ERR_UNKNOWN: u32 = REP_ERR + 6;
pub(crate) const REP_ERR_EXT_HEADER_REQD: u32 = REP_ERR + 10;

const INFO_EXPORT: [u8; 2] = [0, 0];

/// Longest data of an option or a reply, bytes: sixteen times the longest string of the protocol.
const DATA_BYTES_MAX: u32 = 64 << 10;

/// The form of requests and replies on which the two sides have agreed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Style {
    Simple,
    Structured,
    Extended,
}

/// An option, which a client sends.
#[derive(Clone, Debug)]
pub(crate) struct Ask {
    pub(crate) option: u32,
    pub(crate) data: Vec<u8>,
}

impl Ask {
    pub(crate) const fn bare(option: u32) -> Self {
        Self { option, data: Vec::new() }
    }

    pub(crate) fn read(from: &mut impl Read) -> anyhow::Result<Self> {
        ensure!(array(from)? == OPTION_MAGIC, "not an option of NBD");
        Ok(Self { option: number(from)?, data: data(from)? })
    }

    pub(crate) fn write(&self, to: &mut impl Write) -> io::Result<()> {
        to.write_all(
            &[&OPTION_MAGIC[..], &self.option.to_be_bytes(), &prefixed(&self.data)].concat(),
        )
    }

    /// The export's name with which INFO, GO and the options on contexts begin.
    pub(crate) fn export(&self) -> Option<&str> {
        let (length, rest) = self.data.split_first_chunk()?;
        std::str::from_utf8(rest.get(..u32::from_be_bytes(*length) as usize)?).ok()
    }

    /// Sends the replies to this option at once.
    pub(crate) fn answer(&self, to: &mut impl Write, replies: &[Reply]) -> io::Result<()> {
        let encode = |reply: &Reply| {
            [
                &REPLY_MAGIC[..],
                &self.option.to_be_bytes(),
                &reply.kind.to_be_bytes(),
                &prefixed(&reply.data),
            ]
            .concat()
        };
        to.write_all(&replies.iter().flat_map(encode).collect::<Vec<_>>())?;
        to.flush()
    }
}

/// One of the replies to an option.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Reply {
    pub(crate) kind: u32,
    pub(crate) data: Vec<u8>,
}

impl Reply {
    pub(crate) const ACK: Self = Self { kind: REP_ACK, data: Vec::new() };

    pub(crate) fn read(from: &mut impl Read, option: u32) -> anyhow::Result<Self> {
        ensure!(
            array(from)? == REPLY_MAGIC && number(from)? == option,
            "not a reply: option={option}"
        );
        Ok(Self { kind: number(from)?, data: data(from)? })
    }

    pub(crate) const fn is_last(&self) -> bool {
        self.kind == REP_ACK || self.kind & REP_ERR != 0
    }

    /// The export's size and transmission flags, if this reply has them.
    pub(crate) fn size_and_flags(&mut self) -> Option<&mut [u8; 10]> {
        let (info, rest) = self.data.split_first_chunk_mut()?;
        rest.try_into().ok().filter(|_| self.kind == REP_INFO && *info == INFO_EXPORT)
    }
}

/// The replies that refuse an option.
pub(crate) fn refusal(kind: u32, why: &str) -> Vec<Reply> {
    vec![Reply { kind, data: why.into() }]
}

/// Whether these replies accept their option.
pub(crate) fn is_accepted(replies: &[Reply]) -> bool {
    replies.last() == Some(&Reply::ACK)
}

/// `bytes` after their length.
pub(crate) fn prefixed(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_be_bytes(), bytes].concat()
}

pub(crate) fn array<const N: usize>(from: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    fill(from, &mut bytes).map(|()| bytes)
}

pub(crate) fn number(from: &mut impl Read) -> io::Result<u32> {
    array(from).map(u32::from_be_bytes)
}

fn data(from: &mut impl Read) -> anyhow::Result<Vec<u8>> {
    let length = number(from)?;
    ensure!(length <= DATA_BYTES_MAX, "option is too long: bytes={length} limit={DATA_BYTES_MAX}");
    let mut data = vec![0; length as usize];
    fill(from, &mut data)?;
    Ok(data)
}

fn fill(from: &mut impl Read, bytes: &mut [u8]) -> io::Result<()> {
    from.read_exact(bytes).map_err(|error| match error.kind() {
        ErrorKind::UnexpectedEof => io::Error::new(error.kind(), "it has closed the connection"),
        _ => error,
    })
}
