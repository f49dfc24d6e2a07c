//! NBD clients and guests must send the same requests, and be held to the same rules. So both leave
//! it to one table to choose each request, and to check its answer against the history.

use crate::block;
use crate::history::History;
use crate::load_thread::Control;
use anyhow::Context;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

/// Blocks of the workload.
pub const BLOCKS: usize = 512;
/// Size that the export must have. The blocks are in groups of four, one MiB apart, and so in eight
/// chunks.
pub const EXPORT_BYTES: u64 = (BLOCKS as u64 / 4) << 20;

/// Position of a block.
pub(crate) fn offset(number: usize) -> u64 {
    ((number as u64 / 4) << 20) + (number as u64 % 4) * block::BYTES as u64
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Request {
    pub(crate) block: usize,
    pub(crate) is_read: bool,
    pub(crate) sent: Instant,
}

/// The unanswered requests of a workload. The tag of a request is its index.
pub(crate) struct InFlight {
    requests: Vec<Option<Request>>,
    pub(crate) history: History,
    random: StdRng,
    control: Arc<Control>,
}

impl InFlight {
    /// `seed` determines the order of blocks.
    pub(crate) fn new(depth: usize, history: History, seed: u64, control: Arc<Control>) -> Self {
        Self { requests: vec![None; depth], history, random: StdRng::seed_from_u64(seed), control }
    }

    pub(crate) fn depth(&self) -> usize {
        self.requests.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.requests.iter().all(Option::is_none)
    }

    /// Whether the test wants no further requests.
    pub(crate) fn is_stopped(&self) -> bool {
        self.control.stop.load(Ordering::Acquire)
    }

    /// The request that an answer names.
    pub(crate) fn get(&self, tag: usize) -> anyhow::Result<Request> {
        self.requests.get(tag).context("unknown tag")?.context("answered twice: complete_once")
    }

    /// Chooses a block that has no request in flight. Returns it, and the data to write in two
    /// cases of three. Otherwise the request is a read.
    pub(crate) fn begin(&mut self, tag: usize) -> (usize, Option<Vec<u8>>) {
        self.control.pace();

        let block = loop {
            let block = self.random.random_range(0..BLOCKS);
            if !self.requests.iter().flatten().any(|request| request.block == block) {
                break block;
            }
        };
        if self.random.random_range(0..3) == 0 {
            self.begin_read(tag, block);
            return (block, None);
        }

        let data = block::fill(block as u64, self.history.begin_write(block));
        self.requests[tag] = Some(Request { block, is_read: false, sent: Instant::now() });
        (block, Some(data))
    }

    pub(crate) fn begin_read(&mut self, tag: usize, block: usize) {
        self.requests[tag] = Some(Request { block, is_read: true, sent: Instant::now() });
    }

    /// Ends a failed request if a full disk explains that. Returns whether it does.
    pub(crate) fn end_if_disk_full(&mut self, tag: usize) -> bool {
        let is_excused = |request: &mut Request| {
            !request.is_read && self.control.free_space.excuses(request.sent)
        };
        let Some(request) = self.requests.get_mut(tag).and_then(|entry| entry.take_if(is_excused))
        else {
            return false;
        };
        self.history.refused(request.block);
        self.control.answered.fetch_add(1, Ordering::AcqRel);
        true
    }

    /// Ends a request if its answer means that the session is lost. Returns whether it does.
    pub(crate) fn end_if_fenced(&mut self, tag: usize, fenced: bool) -> anyhow::Result<bool> {
        let sent = self.get(tag)?.sent;
        let is_lost = self.control.ownership.judge(sent, fenced).map_err(anyhow::Error::msg)?;
        if is_lost {
            self.abandon(tag);
        }
        Ok(is_lost)
    }

    /// Ends a request that may have been executed or not. Returns whether there was one.
    pub(crate) fn abandon(&mut self, tag: usize) -> bool {
        let Some(request) = self.requests[tag].take() else { return false };
        if !request.is_read {
            self.history.lost(request.block);
        }
        true
    }

    /// Ends a request that has succeeded. `bytes` are those that a read has returned.
    pub(crate) fn complete(&mut self, tag: usize, bytes: &[u8]) -> anyhow::Result<()> {
        let Request { block, is_read, .. } = self.get(tag)?;
        if is_read {
            check_read(&mut self.history, block, bytes)?;
        } else {
            self.history.acknowledged(block);
        }
        self.requests[tag] = None;
        self.control.answered.fetch_add(1, Ordering::AcqRel);
        Ok(())
    }
}

/// Checks the content of a block against its history.
pub(crate) fn check_read(history: &mut History, block: usize, bytes: &[u8]) -> anyhow::Result<()> {
    let version = block::read(block as u64, bytes).map_err(anyhow::Error::msg)?;
    history.read(block, version).map_err(anyhow::Error::msg)
}
