//! Fan-out over a volume with chunks in memory.

use super::*;
use crate::engine::tests::request;
use spline_types::lock::Mutex;
use spline_types::{BlockOp, ChunkIndex};
use std::collections::{HashMap, HashSet};

/// Chunks in memory; a chunk's copyset is its index plus 1.
#[derive(Default)]
struct Memory {
    segments: Mutex<HashSet<SegmentIndex>>,
    chunks: Mutex<HashMap<ChunkIndex, Vec<u8>>>,
    asked: Mutex<Vec<(ChunkOp, ChunkIndex)>>,
    broken: Option<ChunkIndex>,
    /// Another gateway has the volume.
    lost: bool,
}

fn copysets(segment: SegmentIndex) -> Arc<[CopysetId]> {
    (0..64).map(|position| CopysetId::new(segment.get() * 64 + position + 1)).collect()
}

impl Chunks for Memory {
    fn allocated(&self, segment: SegmentIndex) -> Option<Arc<[CopysetId]>> {
        self.segments.lock().contains(&segment).then(|| copysets(segment))
    }

    async fn allocate(&self, segment: SegmentIndex) -> Result<Arc<[CopysetId]>, Fault> {
        tokio::task::yield_now().await;
        self.segments.lock().insert(segment);
        Ok(copysets(segment))
    }

    async fn confirm(&self) -> Result<(), Fault> {
        if self.lost { Err(Fault::Fenced) } else { Ok(()) }
    }

    async fn execute(
        &self,
        copyset: CopysetId,
        op: ChunkOp,
        span: Span,
        payload: Bytes,
    ) -> Result<SpanAnswer, Fault> {
        tokio::task::yield_now().await;
        assert_eq!(copyset.get(), span.chunk.get() + 1, "asked the wrong copyset");

        self.asked.lock().push((op, span.chunk));
        if self.broken == Some(span.chunk) {
            return Err(Fault::Corrupt);
        }

        let mut chunks = self.chunks.lock();
        let known = chunks.contains_key(&span.chunk);
        let range = span.range.offset() as usize..span.range.end() as usize;
        let chunk = chunks.entry(span.chunk).or_insert_with(|| vec![0; CHUNK_BYTES as usize]);

        Ok(match op {
            ChunkOp::Read | ChunkOp::Peek | ChunkOp::Bitmap | ChunkOp::Changes | ChunkOp::Diff => {
                SpanAnswer::Data(Bytes::copy_from_slice(&chunk[range]))
            }
            ChunkOp::Write => {
                chunk[range].copy_from_slice(&payload);
                SpanAnswer::Written
            }
            ChunkOp::WriteZeroes | ChunkOp::Discard | ChunkOp::CopyUp => {
                chunk[range].fill(0);
                SpanAnswer::Written
            }
            ChunkOp::Status => {
                let length = span.range.length().into();
                SpanAnswer::Extents(vec![Extent { length, hole: !known, zero: !known }])
            }
        })
    }
}

/// Executes a request without a payload.
async fn ask(memory: &Memory, op: BlockOp, at: u64, bytes: u64) -> Result<EngineAnswer, Fault> {
    execute(memory, request(op, at, bytes), Bytes::new()).await
}

async fn read(memory: &Memory, offset: u64, length: u64) -> Vec<u8> {
    match ask(memory, BlockOp::Read, offset, length).await {
        Ok(EngineAnswer::Data(parts)) => parts.concat(),
        other => panic!("read answered {other:?}"),
    }
}

#[tokio::test]
async fn a_request_over_several_chunks_is_one() {
    let memory = Memory::default();
    let start = SEGMENT_BYTES - 5000;
    let data: Vec<u8> = (0..20_000u32).map(|n| n as u8).collect();
    let written =
        execute(&memory, request(BlockOp::Write, start, 20_000), data.clone().into()).await;
    assert_eq!(written, Ok(EngineAnswer::Done));
    assert_eq!(memory.segments.lock().len(), 2);
    assert!(read(&memory, start, 20_000).await == data);
    let around = read(&memory, start - 10, 20_020).await;
    assert!(around[..10] == [0; 10] && around[10..20_010] == data && around[20_010..] == [0; 10]);
    let large = 2 * u64::from(CHUNK_BYTES);
    assert_eq!(read(&memory, start - large / 2, large).await.len() as u64, large);
}

#[tokio::test]
async fn segments_that_are_not_there_cost_no_io() {
    let memory = Memory::default();
    assert!(read(&memory, 5, 3 << 20).await.iter().all(|byte| *byte == 0));

    for op in [
        BlockOp::Discard,
        BlockOp::WriteZeroes { no_hole: false, fast: true },
        BlockOp::Flush,
        BlockOp::Cache,
    ] {
        let range = if op == BlockOp::Flush { 0 } else { 60 << 40 };
        assert_eq!(ask(&memory, op, 0, range).await, Ok(EngineAnswer::Done));
    }

    let status = ask(&memory, BlockOp::Status, 4096, 60 << 40).await;
    let hole = Extent { length: STATUS_BYTES_MAX, hole: true, zero: true };
    assert_eq!(status, Ok(EngineAnswer::Extents(vec![hole])));

    assert!(memory.asked.lock().is_empty());
    assert!(memory.segments.lock().is_empty());

    let keep = BlockOp::WriteZeroes { no_hole: true, fast: false };
    assert_eq!(ask(&memory, keep, 0, 4096).await, Ok(EngineAnswer::Done));
    assert_eq!(memory.segments.lock().len(), 1, "space that is to be kept is allocated");
}

#[tokio::test]
async fn extents_of_chunks_and_holes_are_joined() {
    let memory = Memory::default();
    let chunk = u64::from(CHUNK_BYTES);
    let data = Bytes::from(vec![1; 4096]);
    execute(&memory, request(BlockOp::Write, chunk, 4096), data).await.expect("writes");
    let status = ask(&memory, BlockOp::Status, 0, SEGMENT_BYTES + chunk).await;
    let hole = |length| Extent { length, hole: true, zero: true };
    let data = Extent { length: chunk, hole: false, zero: false };
    let expected = vec![hole(chunk), data, hole(SEGMENT_BYTES - chunk)];
    assert_eq!(status, Ok(EngineAnswer::Extents(expected)));
}

#[tokio::test]
async fn a_fault_of_one_span_waits_for_the_others() {
    let memory = Memory { broken: Some(ChunkIndex::new(1)), ..Memory::default() };
    let length = 3 * u64::from(CHUNK_BYTES);
    let written = ask(&memory, BlockOp::Discard, 0, length).await;
    assert_eq!(written, Ok(EngineAnswer::Done), "nothing is allocated, nothing is asked");
    memory.allocate(SegmentIndex::new(0)).await.expect("allocates");
    let discarded = ask(&memory, BlockOp::Discard, 0, length).await;
    assert_eq!(discarded, Err(Fault::Corrupt));
    assert_eq!(memory.asked.lock().len(), 3, "all spans have ended");
}

/// Another gateway may have allocated these segments, and its data must not be reported as zeros.
#[tokio::test]
async fn segments_that_are_not_there_are_told_of_only_if_nobody_else_has_the_volume() {
    let memory = Memory { lost: true, ..Memory::default() };
    memory.allocate(SegmentIndex::new(0)).await.expect("allocates");
    let zero = BlockOp::WriteZeroes { no_hole: false, fast: true };
    for op in [BlockOp::Read, BlockOp::Status, BlockOp::Discard, zero] {
        let across = request(op, SEGMENT_BYTES - 4096, 8192);
        assert_eq!(execute(&memory, across, Bytes::new()).await, Err(Fault::Fenced), "{op:?}");
        // For this range the chunkserver checks the session.
        let there = request(op, SEGMENT_BYTES - 4096, 4096);
        assert!(execute(&memory, there, Bytes::new()).await.is_ok(), "{op:?}");
    }
}
