//! Small reads and writes all over a large disk, sent straight to its chunkserver. The metadata
//! server knows nothing of those chunks, so no gateway could reach them.

use anyhow::Context;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use spline_harness::cluster::START_LIMIT;
use spline_types::{
    ChunkCommand, ChunkId, ChunkOp, ChunkRange, CopysetId, Epoch, FenceTag, Seq, View,
};
use spline_wire::chunk_messages::{Reply, encode_request};
use spline_wire::{Caller, Greeting, Kind};
use std::net::SocketAddr;
use tokio::time::Instant;

const DEPTH: usize = 32;
const BLOCK: u32 = 4096;

/// A block that can be read.
pub(super) struct Sample {
    pub(super) copyset: CopysetId,
    pub(super) chunk: ChunkId,
    pub(super) offset: u32,
}

/// Reads each sample, and writes the block after it.
pub(super) fn run(chunkserver: SocketAddr, samples: &[Sample]) -> anyhow::Result<()> {
    let caller = Caller::new(chunkserver, Greeting::default());
    let ask = async |seq, sample: &Sample, op, offset, payload| {
        let range = ChunkRange::new(offset, BLOCK).context("a sample lies outside of its chunk")?;
        let fence = FenceTag { epoch: Epoch::new(1), seq: Seq::new(seq), floor: Seq::new(0) };
        let command = ChunkCommand {
            copyset: sample.copyset,
            chunk: sample.chunk,
            op,
            range,
            fence,
            view: View::PLAIN,
        };

        let meta = |level| encode_request(&command, level);
        let reply =
            caller.call(Kind::ChunkRequest, meta, payload, Instant::now() + START_LIMIT).await?;
        Reply::decode(&reply.meta)?.result.with_context(|| format!("{command:?}"))
    };

    let data = Bytes::from(vec![7; BLOCK as usize]);
    let visit = async |(number, sample): (u64, &Sample)| {
        ask(2 * number, sample, ChunkOp::Read, sample.offset, Vec::new()).await?;
        ask(2 * number + 1, sample, ChunkOp::Write, sample.offset + BLOCK, vec![data.clone()]).await
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(
        stream::iter((1..).zip(samples)).map(Ok).try_for_each_concurrent(DEPTH, |next| visit(next)),
    )
}
