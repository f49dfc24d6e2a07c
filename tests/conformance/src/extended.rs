//! A [`Raw`] client with extended headers.
//!
//! Called by the tests of that extension. Numbers and layouts are written again from its
//! specification. Must never know: the server's code.

use crate::raw::{BASE_ALLOCATION, Chunk, Raw, chunk, cmd, context_data, opt, rep};
use anyhow::{bail, ensure};
use spline_harness::Export;

/// NBD_OPT_EXTENDED_HEADERS.
pub const OPTION: u32 = 11;
/// NBD_CMD_FLAG_PAYLOAD_LEN: the length is that of bytes which follow.
pub const PAYLOAD: u16 = 1 << 5;

/// A request without its payload.
pub fn request((command, flags): (u16, u16), cookie: u64, (offset, length): (u64, u64)) -> Vec<u8> {
    let first = 0x21e4_1c71 << 32 | u64::from(flags) << 16 | u64::from(command);
    [first, cookie, offset, length].map(u64::to_be_bytes).concat()
}

fn number(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// The client. It has one request at a time.
#[derive(Debug)]
pub struct Extended {
    /// Its connection.
    pub raw: Raw,
    cookie: u64,
    offset: u64,
}

impl Extended {
    /// Connects and enters transmission with block status.
    ///
    /// # Errors
    /// If the server refuses any of this.
    pub fn entered(export: &Export) -> anyhow::Result<Self> {
        let mut raw = Raw::haggling(&export.socket)?;
        raw.expect(OPTION, &[], &[rep::ACK])?;
        raw.expect(
            opt::SET_META_CONTEXT,
            &context_data(b"", &[BASE_ALLOCATION]),
            &[rep::META_CONTEXT, rep::ACK],
        )?;
        raw.go(b"", &[])?;
        Ok(Self { raw, cookie: 0, offset: 0 })
    }

    /// Sends a command with its flags, range and payload.
    ///
    /// # Errors
    /// Those of the socket.
    pub fn ask(
        &mut self,
        command: (u16, u16),
        range: (u64, u64),
        payload: &[u8],
    ) -> anyhow::Result<()> {
        (self.cookie, self.offset) = (self.cookie + 1, range.0);
        self.raw.send(&[&request(command, self.cookie, range), payload].concat())
    }

    /// The next chunk.
    ///
    /// # Errors
    /// If it is not extended, or does not repeat cookie and offset of the last request.
    pub fn chunk(&mut self) -> anyhow::Result<Chunk> {
        let head = self.raw.bytes(32)?;
        let [magic, flags, kind, cookie, offset, length] =
            [0..4, 4..6, 6..8, 8..16, 16..24, 24..32].map(|field| number(&head[field]));
        ensure!(
            (magic, cookie, offset) == (0x6e8a_278c, self.cookie, self.offset),
            "header={head:x?}"
        );
        ensure!(flags <= 1 && length <= (32 << 20) + 8, "header={head:x?}");
        Ok(Chunk {
            done: flags == 1,
            kind: kind as u16,
            cookie,
            data: self.raw.bytes(length as usize)?,
        })
    }

    /// Sends a request whose reply is one chunk with this error number, or 0.
    ///
    /// # Errors
    /// If it is not.
    pub fn expect(
        &mut self,
        command: (u16, u16),
        range: (u64, u64),
        payload: &[u8],
        errno: u32,
    ) -> anyhow::Result<Chunk> {
        self.ask(command, range, payload)?;
        let chunk = self.chunk()?;
        ensure!(
            chunk.done && chunk.errno() == errno,
            "command={command:?} range={range:?} {chunk:?}"
        );
        Ok(chunk)
    }

    /// Reads, and puts data and holes together.
    ///
    /// # Errors
    /// If it fails.
    pub fn read(&mut self, offset: u64, length: u64) -> anyhow::Result<Vec<u8>> {
        self.ask((cmd::READ, 0), (offset, length), &[])?;
        let mut all = Vec::new();
        loop {
            let next = self.chunk()?;
            match (next.kind, next.data.strip_prefix(&(offset + all.len() as u64).to_be_bytes())) {
                (chunk::OFFSET_DATA, Some(data)) => all.extend(data),
                (chunk::OFFSET_HOLE, Some(size)) => {
                    all.resize(all.len() + number(size) as usize, 0)
                }
                _ => bail!("not the next part: {next:?}"),
            }
            if next.done {
                return Ok(all);
            }
        }
    }

    /// Length and state of the extents at the start of a range.
    ///
    /// # Errors
    /// If the reply is no valid NBD_REPLY_TYPE_BLOCK_STATUS_EXT.
    pub fn status(&mut self, flags: u16, range: (u64, u64)) -> anyhow::Result<Vec<(u64, u64)>> {
        let Chunk { kind, data, .. } = self.expect((cmd::BLOCK_STATUS, flags), range, &[], 0)?;
        ensure!(
            kind == 6 && data.len() > 8 && data.len() as u64 == 8 + 16 * number(&data[4..8]),
            "{kind} {data:?}"
        );
        Ok(data[8..]
            .chunks(16)
            .map(|extent| (number(&extent[..8]), number(&extent[8..])))
            .collect())
    }
}
