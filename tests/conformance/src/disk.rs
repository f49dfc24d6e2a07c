//! A disk as a client sees it, over NBD or as a guest. Tests of behaviours use this interface.
//!
//! The clients are [`nbd`] and [`virtio`]. Must never know: which server has the disk.

pub mod nbd;
pub mod virtio;

use anyhow::{Context, ensure};

/// A request. Ranges are in bytes and multiples of 512, which every client supports.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Request {
    /// Read into pieces of these lengths.
    Read {
        /// Start of the range.
        offset: u64,
        /// Bytes of each piece.
        pieces: Vec<usize>,
    },
    /// Write from several pieces.
    Write {
        /// Start of the range.
        offset: u64,
        /// The data.
        pieces: Vec<Vec<u8>>,
    },
    /// Make all answered writes durable.
    Flush,
    /// Discard a range.
    Discard {
        /// Start of the range.
        offset: u64,
        /// Its length.
        length: u64,
    },
    /// Write zeros to a range.
    Zero {
        /// Start of the range.
        offset: u64,
        /// Its length.
        length: u64,
        /// The space may be freed.
        unmap: bool,
    },
}

impl Request {
    /// A read in one piece.
    pub fn read(offset: u64, length: usize) -> Self {
        Self::Read { offset, pieces: vec![length] }
    }

    /// A write in one piece.
    pub fn write(offset: u64, data: Vec<u8>) -> Self {
        Self::Write { offset, pieces: vec![data] }
    }

    /// A write in pieces of these lengths.
    pub(crate) fn write_in_pieces(offset: u64, data: &[u8], lengths: &[usize]) -> Self {
        let mut rest = data;
        let pieces = lengths.iter().map(|length| {
            let (piece, left) = rest.split_at(*length);
            rest = left;
            piece.to_vec()
        });
        Self::Write { offset, pieces: pieces.collect() }
    }

    /// Bytes of memory that the request needs.
    pub fn payload(&self) -> usize {
        match self {
            Self::Read { pieces, .. } => pieces.iter().sum(),
            Self::Write { pieces, .. } => pieces.iter().map(Vec::len).sum(),
            Self::Flush | Self::Discard { .. } | Self::Zero { .. } => 0,
        }
    }
}

/// The result of a request: the data of a read, or the error number of the client.
pub type Answer = Result<Vec<u8>, i32>;

/// Properties that a disk reports.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskProperties {
    /// Size in bytes.
    pub size: u64,
    /// Preferred block size in bytes.
    pub block_size: u64,
    /// Whether it refuses writes.
    pub read_only: bool,
    /// Whether it supports discards.
    pub discards: bool,
    /// Whether it supports zeroing.
    pub zeroes: bool,
}

/// A client of a disk, with one or more queues (connections, virtqueues).
pub trait Disk {
    /// The properties that the disk reports.
    fn properties(&self) -> DiskProperties;

    /// Number of queues.
    fn queues(&self) -> usize;

    /// Sends all requests, each to its queue, so that they are in flight together. Returns the
    /// results in the order of the requests.
    ///
    /// # Errors
    /// If a request does not get exactly one answer.
    fn all(&mut self, requests: Vec<(usize, Request)>) -> anyhow::Result<Vec<Answer>>;

    /// Sends a request and waits for its result.
    ///
    /// # Errors
    /// As [`Disk::all`].
    fn one(&mut self, request: Request) -> anyhow::Result<Answer> {
        self.all(vec![(0, request)])?.pop().context("no answer")
    }

    /// Sends a request that must succeed. Returns the data of a read.
    ///
    /// # Errors
    /// If it fails.
    fn succeed(&mut self, request: Request) -> anyhow::Result<Vec<u8>> {
        let what = brief(&request);
        let answer = self.one(request)?;
        answer.map_err(|error| anyhow::anyhow!("failed: error={error} request={what}"))
    }

    /// Sends a request that must fail.
    ///
    /// # Errors
    /// If it succeeds.
    fn refuse(&mut self, request: Request) -> anyhow::Result<()> {
        let what = brief(&request);
        ensure!(self.one(request)?.is_err(), "should have been refused: request={what}");
        Ok(())
    }

    /// Sends requests that must all succeed, in flight together. Returns the data of the reads.
    ///
    /// # Errors
    /// If one of them fails.
    fn all_succeed(&mut self, requests: Vec<(usize, Request)>) -> anyhow::Result<Vec<Vec<u8>>> {
        let whats: Vec<String> = requests.iter().map(|(_, request)| brief(request)).collect();
        let answers = self.all(requests)?.into_iter().zip(whats);
        answers
            .map(|(answer, what)| {
                answer.map_err(|error| anyhow::anyhow!("failed: error={error} {what}"))
            })
            .collect()
    }

    /// Writes data, which must succeed.
    ///
    /// # Errors
    /// If it fails.
    fn write(&mut self, offset: u64, data: Vec<u8>) -> anyhow::Result<()> {
        self.succeed(Request::write(offset, data)).map(drop)
    }

    /// Reads data, which must succeed.
    ///
    /// # Errors
    /// If it fails.
    fn read(&mut self, offset: u64, length: usize) -> anyhow::Result<Vec<u8>> {
        self.succeed(Request::read(offset, length))
    }

    /// Checks that a range contains these bytes.
    ///
    /// # Errors
    /// Names the first difference.
    fn holds(&mut self, offset: u64, bytes: &[u8]) -> anyhow::Result<()> {
        same(offset, &self.read(offset, bytes.len())?, bytes)
    }
}

/// Checks that the read data is as expected.
///
/// # Errors
/// Names the first byte that differs.
pub fn same(offset: u64, found: &[u8], expected: &[u8]) -> anyhow::Result<()> {
    ensure!(found.len() == expected.len(), "bytes={} wanted={}", found.len(), expected.len());
    if found == expected {
        return Ok(());
    }
    match found.iter().zip(expected).position(|(found, expected)| found != expected) {
        None => Ok(()),
        Some(at) => anyhow::bail!(
            "differs: begin={offset} offset={} found={:#x} wanted={:#x}",
            offset + at as u64,
            found[at],
            expected[at]
        ),
    }
}

/// A request without its data.
fn brief(request: &Request) -> String {
    match request {
        Request::Write { offset, pieces } => {
            let lengths: Vec<usize> = pieces.iter().map(Vec::len).collect();
            format!("write at {offset} of {lengths:?}")
        }
        other => format!("{other:?}"),
    }
}
