//! The task that writes the write buffer to the slots, and checksums to their pages. Nothing else writes either.
//!
//! It works in rounds. A round takes all that has gathered since the one before, so the flusher keeps the pace of the incoming writes, and
//! a checkpoint finds little left to do. If the disk is full, it waits and tries again. Any other failure stops the server: the blocks
//! were acknowledged, and only the log still has them.

use super::write_buffer::Round;
use super::{Address, BLOCK, Page, SlotIo};
use crate::store::StoreError;
use crate::store::map::Slot;
use crate::store::waits::Waiting;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use spline_disk::AlignedBuffer;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// A round begins when so many blocks have gathered, so that most syncs of the log meet no other write,
pub(super) const ROUND_BLOCKS: usize = 512;
/// or when one has waited this long.
const ROUND_WAIT: Duration = Duration::from_millis(100);
/// Requests at once. Few, because the log's sync waits for them. A round that is larger than usual shows that the flusher lags, and gets
/// more. Half of the queue is left to reads.
const DEPTH: RangeInclusive<usize> = 8..=32;
/// Most pages of checksums that a round writes for one reason. The blocks that gather meanwhile wait for them.
pub(super) const ROUND_PAGES: usize = 128;
/// How often to try again while the machine lacks something.
const RETRY: Duration = Duration::from_millis(500);
/// How often to read a page before its other checksums are given up. They are those of 4 MiB, which must then come from the peers.
const PAGE_TRIES: usize = 4;

/// Somebody waits for the end of the next round, which also writes these pages and then syncs these slabs.
pub(super) struct Barrier {
    pub(super) pages: Vec<Page>,
    /// A slot of each.
    pub(super) slabs: Vec<Slot>,
    pub(super) passed: oneshot::Sender<()>,
}

/// Runs until the disk fails.
pub(super) async fn run(io: Arc<SlotIo>) {
    let error = loop {
        until_due(&io).await;
        if let Err(error) = round(&io).await {
            break error;
        }
    };
    io.slabs.fail(&error);
    io.progress.notify_waiters();
}

async fn until_due(io: &SlotIo) {
    while io.memory().is_idle() {
        io.work.notified().await;
    }

    let gathering = async {
        while !io.memory().is_due() {
            io.work.notified().await;
        }
    };
    let _ = tokio::time::timeout(ROUND_WAIT, gathering).await;
}

async fn round(io: &SlotIo) -> Result<(), StoreError> {
    let (Round { pages_first, runs }, barriers, mut pages) = {
        let mut memory = io.memory();
        io.measure(&memory);
        let surplus: BTreeSet<Page> = memory.sums.surplus().take(ROUND_PAGES).collect();
        (memory.buffer.begin_round(), std::mem::take(&mut memory.barriers), surplus)
    };
    pages.extend(barriers.iter().flat_map(|barrier| &barrier.pages));

    each(io, pages_first.iter().copied(), |page| write_page(io, page)).await?;
    each(io, pages_first.iter().map(|page| page.first_slot()), |slot| io.sync(slot)).await?;
    each(io, 0..runs.len(), |number| write_run(io, runs[number].0, &runs[number].1)).await?;
    each(io, pages.into_iter(), |page| write_page(io, page)).await?;
    each(io, barriers.iter().flat_map(|barrier| barrier.slabs.clone()), |slot| io.sync(slot)).await?;

    io.measure(&io.memory());
    io.progress.notify_waiters();
    for barrier in barriers {
        // Its caller may have stopped waiting.
        let _ = barrier.passed.send(());
    }
    Ok(())
}

/// Does `work` for all items, several at a time.
fn each<'a, T: Copy + Send + Sync + 'a, F: Future<Output = Result<(), StoreError>> + Send>(
    io: &'a SlotIo,
    items: impl Iterator<Item = T>,
    work: impl Fn(T) -> F + Copy + Send + Sync + 'a,
) -> futures_util::future::BoxFuture<'a, Result<(), StoreError>> {
    let until_done = move |item| async move {
        let mut _waiting: Option<Waiting<'_>> = None;
        loop {
            let shortage = match work(item).await {
                Err(StoreError::Short(shortage)) => shortage,
                done => return done,
            };
            _waiting = Some(io.waits.enter(shortage));
            io.progress.notify_waiters();
            tokio::time::sleep(RETRY).await;
        }
    };

    let items = Vec::from_iter(items);
    let depth = (DEPTH.start() * items.len() / ROUND_BLOCKS).clamp(*DEPTH.start(), *DEPTH.end());
    Box::pin(stream::iter(items).map(Ok).try_for_each_concurrent(depth, until_done))
}

async fn write_run(io: &SlotIo, first: Address, blocks: &[Bytes]) -> Result<(), StoreError> {
    // A slab is deleted only if nothing names its slots.
    if let Some(slab) = io.slabs.find(first.slot()) {
        let mut data = AlignedBuffer::with_capacity(blocks.len() * BLOCK);
        blocks.iter().for_each(|block| data.extend(block));
        io.write(&slab, slab.block_at(first), data.freeze()).await?;
    }

    io.memory().buffer.written(first, blocks.len());
    io.progress.notify_waiters();
    Ok(())
}

async fn write_page(io: &SlotIo, page: Page) -> Result<(), StoreError> {
    if !io.memory().sums.is_dirty(page) {
        return Ok(());
    }
    let Some(slab) = io.slabs.find(page.first_slot()) else {
        io.memory().sums.abandon(page);
        return Ok(());
    };
    for tries in 1..=PAGE_TRIES {
        io.load_page(page).await?;
        if io.has(page) || tries == PAGE_TRIES {
            break;
        }
        tokio::time::sleep(RETRY).await;
    }

    let mut data = AlignedBuffer::with_capacity(BLOCK);
    match io.memory().sums.begin_write(page) {
        Some(sums) => sums.iter().for_each(|sum| data.extend(&sum.to_le_bytes())),
        None => return Ok(()),
    }
    io.metrics.page_writes.inc();
    let written = io.write(&slab, slab.sums_at(page.first_slot()), data.freeze()).await;
    io.memory().sums.end_write(page, written.is_ok());
    written
}
