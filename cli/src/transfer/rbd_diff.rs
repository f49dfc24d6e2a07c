//! The format of `rbd export-diff`. Pure: it sees bytes, and knows neither files nor volumes.
//! Source: Ceph's doc/dev/rbd-diff.rst.
//!
//! After the banner come records, each with a tag of one byte. Numbers are little-endian.
//!
//! | tag | fields |
//! |---|---|
//! | `f`, `t` | the first and the last snapshot: length (4), name |
//! | `s` | the image's size (8) |
//! | `w`, `z` | data and zeros, after all of the above: offset (8), length (8), for `w` the data |
//! | `e` | the end |
//!
//! Versions: 1 is read and written. 2 is read: a length (8) follows each tag but `e`, so that
//! unknown records can be skipped. No command of Ceph writes version 2 alone: it occurs only inside
//! of `rbd export --export-format 2`, which is refused as a whole.

use super::piece::{PIECE_BYTES, Piece, length};
use anyhow::{Context, anyhow, bail, ensure};
use spline_types::SnapshotName;
use spline_types::limits::VOLUME_BYTES_MAX;
use std::io::{self, ErrorKind, Read};
use std::ops::Range;

/// How every version begins.
pub(super) const MAGIC: &[u8] = b"rbd diff v";
const V1: &[u8; 12] = b"rbd diff v1\n";
const V2: &[u8; 12] = b"rbd diff v2\n";
const FROM: u8 = b'f';
const TO: u8 = b't';
const SIZE: u8 = b's';
const PROTECTED: u8 = b'p';
const WRITE: u8 = b'w';
const ZERO: u8 = b'z';
pub(super) const END: u8 = b'e';
/// Longest name that is read, to be shown. Valid ones are far shorter.
const NAME_BYTES_MAX: u32 = 4096;
const DAMAGED: &str = "the diff is damaged, export it again";

/// What a diff says before its data.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Header {
    /// `None`: it begins with an empty image.
    pub(super) from: Option<SnapshotName>,
    /// `None`: it ends with the image as it was at the export.
    pub(super) to: Option<SnapshotName>,
    pub(super) size: u64,
}

impl Header {
    pub(super) fn encode(&self) -> Vec<u8> {
        let named = |tag, name: &Option<SnapshotName>| match name.as_ref().map(SnapshotName::as_str)
        {
            Some(name) => {
                [&[tag][..], &(name.len() as u32).to_le_bytes(), name.as_bytes()].concat()
            }
            None => Vec::new(),
        };
        [&V1[..], &named(FROM, &self.from), &named(TO, &self.to), &[SIZE], &self.size.to_le_bytes()]
            .concat()
    }
}

/// The record of a piece, up to its data.
pub(super) fn encode(piece: &Piece) -> Vec<u8> {
    let tag = if piece.data.is_some() { WRITE } else { ZERO };
    [&[tag][..], &piece.range.start.to_le_bytes(), &length(&piece.range).to_le_bytes()].concat()
}

/// Reads a diff. No number in it decides how much memory is taken (`bounded`).
pub(super) struct Parser<R> {
    input: R,
    has_lengths: bool,
    size: u64,
    /// The tag that ended the header.
    ahead: Option<u8>,
    /// What is left of a `w`.
    writing: Range<u64>,
    position: u64,
}

impl<R: Read> Parser<R> {
    /// Reads the header.
    pub(super) fn new(input: R) -> anyhow::Result<(Self, Header)> {
        let mut parser =
            Self { input, has_lengths: false, size: 0, ahead: None, writing: 0..0, position: 0 };
        parser.has_lengths = match &parser.array()? {
            V1 => false,
            V2 => true,
            other => {
                bail!("not a diff of rbd in version 1 or 2: begins=\"{}\"", other.escape_ascii())
            }
        };

        let (mut from, mut to, mut size) = (None, None, None);
        parser.ahead = loop {
            match parser.tag()? {
                FROM if from.is_none() => from = Some(parser.name()?),
                TO if to.is_none() => to = Some(parser.name()?),
                SIZE if size.is_none() => size = Some(parser.number()?),
                tag @ (WRITE | ZERO | END) => break Some(tag),
                tag => return Err(parser.misplaced(tag)),
            }
        };

        let size = size.with_context(|| format!("{DAMAGED}: it names no size"))?;
        ensure!(
            size <= VOLUME_BYTES_MAX,
            "the image is too large for a volume: size={size} max={VOLUME_BYTES_MAX}"
        );
        Ok((Self { size, ..parser }, Header { from, to, size }))
    }

    /// Bytes that were read.
    pub(super) const fn position(&self) -> u64 {
        self.position
    }

    /// The next piece, which lies in the image and is not empty. `None` after the last.
    pub(super) fn piece(&mut self) -> anyhow::Result<Option<Piece>> {
        while self.writing.is_empty() {
            match self.ahead.take().map_or_else(|| self.tag(), Ok)? {
                WRITE => self.writing = self.range()?,
                ZERO => match self.range()? {
                    range if range.is_empty() => {}
                    range => return Ok(Some(Piece::zeros(range))),
                },
                END if self.skip(1)? == 0 => return Ok(None),
                END => bail!(
                    "more follows the end of the diff, load one diff at a time: position={}",
                    self.position - 1
                ),
                tag => return Err(self.misplaced(tag)),
            }
        }
        let offset = self.writing.start;
        let mut data =
            vec![0; length(&self.writing).min(PIECE_BYTES - offset % PIECE_BYTES) as usize];
        self.fill(&mut data)?;
        self.writing.start += data.len() as u64;
        Ok(Some(Piece::data(offset, data.into())))
    }

    /// The tag of the next record that matters.
    fn tag(&mut self) -> anyhow::Result<u8> {
        loop {
            let [tag] = self.array()?;
            if !self.has_lengths || tag == END {
                return Ok(tag);
            }
            match (tag, self.number()?) {
                (FROM | TO | SIZE | WRITE | ZERO, _) => return Ok(tag),
                // Some releases of rbd announce eight bytes for this one.
                (PROTECTED, _) => self.skip(1)?,
                (_, bytes) => self.skip(bytes)?,
            };
        }
    }

    fn name(&mut self) -> anyhow::Result<SnapshotName> {
        let bytes = u32::from_le_bytes(self.array()?);
        ensure!(bytes <= NAME_BYTES_MAX, "{DAMAGED}: a name is too long: bytes={bytes}");
        let mut name = vec![0; bytes as usize];
        self.fill(&mut name)?;
        String::from_utf8_lossy(&name)
            .parse()
            .map_err(|why| anyhow!("{why}; rename it and export again"))
    }

    fn range(&mut self) -> anyhow::Result<Range<u64>> {
        let (offset, length, size) = (self.number()?, self.number()?, self.size);
        match offset.checked_add(length) {
            Some(end) if end <= size => Ok(offset..end),
            _ => bail!(
                "{DAMAGED}: a record lies outside the image: offset={offset} length={length} \
                 size={size}"
            ),
        }
    }

    fn number(&mut self) -> anyhow::Result<u64> {
        self.array().map(u64::from_le_bytes)
    }

    fn array<const N: usize>(&mut self) -> anyhow::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.fill(&mut bytes).map(|()| bytes)
    }

    fn fill(&mut self, bytes: &mut [u8]) -> anyhow::Result<()> {
        self.input.read_exact(bytes).map_err(|error| match error.kind() {
            ErrorKind::UnexpectedEof => {
                anyhow!(
                    "the diff breaks off before its end, export it again: position={}",
                    self.position
                )
            }
            _ => error.into(),
        })?;
        self.position += bytes.len() as u64;
        Ok(())
    }

    /// Returns how many bytes there were.
    fn skip(&mut self, bytes: u64) -> io::Result<u64> {
        io::copy(&mut self.input.by_ref().take(bytes), &mut io::sink())
            .inspect(|skipped| self.position += skipped)
    }

    fn misplaced(&self, tag: u8) -> anyhow::Error {
        anyhow!(
            "{DAMAGED}: a record is unknown or out of place: tag={} position={}",
            tag.escape_ascii(),
            self.position
        )
    }
}

#[cfg(test)]
mod tests;
