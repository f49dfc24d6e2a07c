//! Options and their replies in NBD's handshake (proto.md, "Fixed newstyle negotiation"). Numbers
//! have the specification's names.
//!
//! Used towards the client and towards nebd. `bounded`: no message is longer than
//! [`DATA_BYTES_MAX`]. Must not know who may do what.

use anyhow::ensure;
use spline_export::nbd::*;
use std::io::{self, ErrorKind, Read, Write};

/// The server's first bytes, with the flags "fixed newstyle" and "no zeroes".
pub(crate) const GREETING: [u8; 18] = *b"NBDMAGICIHAVEOPT\0\x03";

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
pub(crate) struct OptionRequest {
    pub(crate) option: u32,
    pub(crate) data: Vec<u8>,
}

impl OptionRequest {
    pub(crate) const fn bare(option: u32) -> Self {
        Self { option, data: Vec::new() }
    }

    pub(crate) fn read(from: &mut impl Read) -> anyhow::Result<Self> {
        ensure!(array(from)? == OPTION_MAGIC.to_be_bytes(), "not an option of NBD");
        Ok(Self { option: number(from)?, data: data(from)? })
    }

    pub(crate) fn write(&self, to: &mut impl Write) -> io::Result<()> {
        to.write_all(
            &[&OPTION_MAGIC.to_be_bytes()[..], &self.option.to_be_bytes(), &prefixed(&self.data)]
                .concat(),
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
                &OPTION_REPLY_MAGIC.to_be_bytes()[..],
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
            array(from)? == OPTION_REPLY_MAGIC.to_be_bytes() && number(from)? == option,
            "not a reply: option={option}"
        );
        Ok(Self { kind: number(from)?, data: data(from)? })
    }

    pub(crate) const fn is_last(&self) -> bool {
        self.kind == REP_ACK || self.kind & REP_FLAG_ERROR != 0
    }

    /// The export's size and transmission flags, if this reply has them.
    pub(crate) fn size_and_flags(&mut self) -> Option<&mut [u8; 10]> {
        let (info, rest) = self.data.split_first_chunk_mut()?;
        rest.try_into().ok().filter(|_| self.kind == REP_INFO && *info == INFO_EXPORT.to_be_bytes())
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
