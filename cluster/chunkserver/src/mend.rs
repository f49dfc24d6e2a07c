//! Mends damaged blocks with the data of the peers.
//!
//! The copyset calls this when a read finds damage, and at its start for chunks of which a slab is missing. Must
//! not know: who reads, what a session is.
//!
//! If the checksum of a block is known, only that block is requested, however far the peer has applied the log.
//! This replica computed the checksum when it applied the last write of the block, so data that matches it is
//! the result of that write (`replicas_identical`).
//!
//! Nothing is known of a block if it was damaged when a part of it was written, or if its slab is missing. Such
//! a block is taken from a peer that is in the same state as this replica:
//! - before the peer is asked, it has applied every entry that this replica had begun to apply;
//! - when it has answered, it has begun no entry that this replica has not applied;
//! - meanwhile no part of the block was written here.
//!
//! A map that snapshots keep is mended from the peer's map with the same key. Where another map of the chunk has the same bytes
//! already, its slot is shared again, so that a lost slab comes back in the space that it had.

use crate::copyset::ServerState;
use crate::state_machine::Shared;
use crate::store::checksum::crc32c;
use crate::store::{Chunk, MapId, Patience, StoreError, Visit};
use bytes::{Buf, BufMut, Bytes};
use spline_raft::{Group, GroupStatus, NodeId};
use spline_types::limits::{CHUNK_BLOCK_BYTES, CHUNK_BYTES};
use spline_types::{
    ChunkCommand, ChunkId, ChunkIndex, ChunkOp, ChunkRange, Epoch, FenceTag, Seq, View, VolumeId,
};
use spline_wire::chunk::{Reply, encode_request};
use spline_wire::{Caller, Kind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Longest wait for one peer, and for one of the two replicas to catch up with the other. Damage is rare, so
/// each request makes a new connection.
const PEEK_LIMIT: Duration = Duration::from_secs(1);
/// How often to check whether a replica has caught up with the other.
const LOOK_EVERY: Duration = Duration::from_millis(5);
/// Bytes that are requested at once if no checksums are known.
const PIECE_BYTES: u32 = 1 << 20;
/// How often to check whether the log has been applied again.
const REPLAY_LOOK_EVERY: Duration = Duration::from_millis(100);
/// Pause before lost chunks that no peer could provide are tried again.
const LOST_RETRY: Duration = Duration::from_secs(2);

/// How far a replica has applied the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Progress {
    /// All entries up to this one are applied.
    pub applied: u64,
    /// No chunk has any data of an entry after this one.
    pub begun: u64,
}

/// The content of a chunk on a replica, and the log positions between which it had this content.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Peek {
    /// What was applied before the digest was taken, and begun after.
    pub progress: Progress,
    /// As [`crate::store::Chunk::content_digest`], with the cover mixed in, and 0 if there is no chunk.
    pub digest: u64,
}

/// The offset in a peek without length that asks for [`Peek`] instead of only [`Progress`]. Older builds ignore it.
pub const ASK_DIGEST: u32 = 1;

impl Peek {
    /// Looks at a chunk of this replica. `None` if its content is not known. Blocks.
    pub fn here(shared: &Shared, group: &Group, id: MapId) -> Option<Self> {
        let applied = Progress::of(shared, &group.status()).applied;
        let digest = shared.store.visit(id).map_or(Some(0), |chunk| digest_of(&chunk))?;
        let begun = Progress::of(shared, &group.status()).begun;
        Some(Self { progress: Progress { applied, begun }, digest })
    }

    /// Encodes the answer to a peer.
    pub fn encode(self) -> Bytes {
        let mut out = self.progress.encode().to_vec();
        out.put_u64_le(self.digest);
        out.into()
    }

    /// Returns `None` for the answer of a build that knows no digests.
    fn decode(mut answer: &[u8]) -> Option<Self> {
        let progress = Progress::decode(answer)?;
        answer.advance(16);
        Some(Self { progress, digest: answer.try_get_u64_le().ok()? })
    }
}

fn digest_of(chunk: &Chunk) -> Option<u64> {
    let map = chunk.map();
    let cover: Vec<_> =
        map.history.cover.iter().flat_map(|cover| cover.0).flat_map(u64::to_le_bytes).collect();
    Some(chunk.content_digest().ok()?? ^ u64::from(crc32c(&cover)))
}

/// The map that a peek means. The era of a snapshot's view is the one until which the map is kept.
pub fn peeked(&ChunkCommand { chunk, view, .. }: &ChunkCommand) -> MapId {
    if view.snapshot { MapId { chunk, until: view.era } } else { chunk.into() }
}

/// Reads for a peer, whatever the cover says. `None` if the map is not kept here, not yet or no longer.
///
/// # Errors
/// As [`Chunk::read`].
pub async fn read(shared: &Arc<Shared>, key: MapId, range: ChunkRange) -> Result<Option<Bytes>, StoreError> {
    let is_there = || !key.is_kept() || shared.store.has(key);
    let was_there = is_there();
    let data = within(shared, move |shared| shared.store.read(key, range, Patience::Blocking)).await?;
    Ok((was_there && is_there()).then(|| data.into()))
}

/// Asks a peer for the content of a chunk. `None` if it does not answer, or is an older build.
pub async fn peek(shared: &Shared, server: &ServerState, peer: NodeId, chunk: MapId) -> Option<Peek> {
    let answer = ask(shared, &server.caller(peer)?, chunk, ChunkRange::new(ASK_DIGEST, 0)?).await?;
    Peek::decode(&answer)
}

/// Whether a peer answers.
pub async fn reaches(shared: &Shared, server: &ServerState, peer: NodeId) -> bool {
    let Some((caller, nothing)) = server.caller(peer).zip(ChunkRange::new(0, 0)) else { return false };
    let chunk = ChunkId { volume: VolumeId::default(), index: ChunkIndex::default() }.into();
    ask(shared, &caller, chunk, nothing).await.is_some()
}

impl Progress {
    /// Returns the progress of this replica.
    pub fn of(shared: &Shared, status: &GroupStatus) -> Self {
        let index =
            |position: Option<spline_raft::LogPosition>| position.map_or(0, |position| position.index);
        let (applied, end) = (index(status.applied), index(status.last_log));
        let replay_until = shared.replay_until.load(Ordering::Acquire);
        // While the log is applied again, chunks may be newer than the last applied entry.
        let is_replaying = applied < replay_until && applied < end;
        let begun =
            if is_replaying { replay_until } else { shared.begun.load(Ordering::Acquire).max(applied) };
        Self { applied, begun }
    }

    /// Encodes the answer to a peer that peeks with an empty range.
    pub fn encode(self) -> Bytes {
        let mut out = Vec::with_capacity(16);
        out.put_u64_le(self.applied);
        out.put_u64_le(self.begun);
        out.into()
    }

    /// Returns `None` for the answer of a build that does not report progress.
    fn decode(mut answer: &[u8]) -> Option<Self> {
        Some(Self { applied: answer.try_get_u64_le().ok()?, begun: answer.try_get_u64_le().ok()? })
    }
}

/// Mends a block of `chunk`, and other blocks of the chunk that can be mended in the same way. Returns whether
/// the block is sound.
pub async fn mend(shared: &Arc<Shared>, group: &Group, server: &ServerState, id: MapId, block: u32) -> bool {
    let _turn = shared.mending.lock().await;
    let Some(chunk) = shared.store.visit(id).map(Arc::new) else { return false };
    // The voters include this replica, which has nothing to offer.
    for peer in group.status().voters {
        let Some(caller) = server.caller(peer) else { continue };
        let source = Peer { caller, shared, group, chunk: &chunk };
        let mended = match source.is_unknown(block).await {
            Ok(true) => source.fill(block).await,
            Ok(false) => source.match_checksum(block).await,
            Err(error) => Err(error),
        };
        match mended {
            Ok(0) => {}
            Ok(blocks) => {
                shared.metrics.mended.inc_by(blocks as u64);
                tracing::warn!(copyset = %shared.copyset, chunk = %id, block, blocks, from = %peer, "damaged blocks were mended");
                return true;
            }
            Err(error) => {
                tracing::error!(copyset = %shared.copyset, chunk = %id, block, %error, "could not mend a damaged block");
                return false;
            }
        }
    }
    false
}

/// Restores the chunks of which a slab was missing at the start, one chunk of the server at a time. Ends after the
/// last one.
pub async fn fill_lost(shared: Arc<Shared>, group: Group, server: Arc<ServerState>) {
    // Chunks that were deleted after the checkpoint are not lost. That is known once the log has been applied
    // again.
    while !shared.store.lost().is_empty() && !is_replayed(&shared, &group) {
        tokio::time::sleep(REPLAY_LOOK_EVERY).await;
    }
    let mut lost = shared.store.lost();
    shared.metrics.lost_chunks.inc_by(lost.len() as u64);
    if !lost.is_empty() {
        let copyset = shared.copyset;
        tracing::error!(%copyset, chunks = lost.len(), "parts of chunks are missing, they are copied from peers");
    }
    while !lost.is_empty() {
        let mut left = Vec::new();
        for id in lost {
            let _turn = server.filling.lock().await;
            if !fill_chunk(&shared, &group, &server, id).await {
                left.push(id);
            }
        }
        // A cut or a rollback may have copied a map with lost parts meanwhile.
        lost = left.into_iter().chain(shared.store.lost()).collect();
        lost.sort_unstable();
        lost.dedup();
        if !lost.is_empty() {
            tokio::time::sleep(LOST_RETRY).await;
        }
    }
}

/// Whether everything that was in the log at the start has been applied.
pub fn is_replayed(shared: &Shared, group: &Group) -> bool {
    let applied = group.status().applied.map_or(0, |position| position.index);
    applied >= shared.replay_until.load(Ordering::Acquire)
}

async fn fill_chunk(shared: &Arc<Shared>, group: &Group, server: &ServerState, id: MapId) -> bool {
    let pieces = (0..CHUNK_BYTES).step_by(PIECE_BYTES as usize);
    for range in pieces.filter_map(|at| ChunkRange::new(at, PIECE_BYTES)) {
        let read = move |shared: &Shared| shared.store.read(id, range, Patience::Blocking).map(drop);
        while let Err(error) = within(shared, read).await {
            let StoreError::Corrupt { block, .. } = error else { return false };
            if !mend(shared, group, server, id, block).await {
                return false;
            }
        }
    }
    true
}

/// A peer from which blocks of a chunk are requested.
struct Peer<'a> {
    caller: Caller,
    shared: &'a Arc<Shared>,
    group: &'a Group,
    chunk: &'a Arc<Visit>,
}

impl Peer<'_> {
    /// Whether no checksum tells what the block here should contain.
    async fn is_unknown(&self, block: u32) -> Result<bool, StoreError> {
        let chunk = Arc::clone(self.chunk);
        within(self.shared, move |_| chunk.is_unknown(block)).await
    }

    /// Takes over the block if it matches the known checksum. Returns how many blocks were mended.
    async fn match_checksum(&self, block: u32) -> Result<usize, StoreError> {
        let Some(bytes) = self.peek(block * CHUNK_BLOCK_BYTES, CHUNK_BLOCK_BYTES).await else { return Ok(0) };
        // If it does not match, the peer has another version of the block, or the block was written meanwhile.
        let id = self.chunk.key();
        within(self.shared, move |shared| shared.store.mend(id, block, &bytes).map(usize::from)).await
    }

    /// Fills the unknown blocks around `block`. Returns how many, or 0 if `block` itself is still unknown.
    async fn fill(&self, block: u32) -> Result<usize, StoreError> {
        let at = block * CHUNK_BLOCK_BYTES;
        let piece = at / PIECE_BYTES * PIECE_BYTES;
        for (offset, length) in [(piece, PIECE_BYTES), (at, CHUNK_BLOCK_BYTES)] {
            self.chunk.watch_unknown();
            let here = self.progress();
            if !within_limit(self.is_there(here.begun)).await {
                return Ok(0);
            }
            // The peer may have damage in another block of the piece. Then only this block is requested.
            let Some(bytes) = self.peek(offset, length).await else { continue };
            let Some(there) = self.ask_progress().await else { return Ok(0) };
            if !within_limit(self.is_here(there.begun)).await {
                return Ok(0);
            }
            let chunk = Arc::clone(self.chunk);
            let fill =
                move |shared: &Shared| fill_sharing(shared, &chunk, offset / CHUNK_BLOCK_BYTES, &bytes);
            let filled = within(self.shared, fill).await?;
            return Ok(if self.is_unknown(block).await? { 0 } else { filled.max(1) });
        }
        Ok(0)
    }

    /// Waits until the peer has applied an entry. Returns false if it does not report its progress.
    async fn is_there(&self, index: u64) -> bool {
        while let Some(there) = self.ask_progress().await {
            if there.applied >= index {
                return true;
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        false
    }

    /// Waits until this replica has applied an entry.
    async fn is_here(&self, index: u64) -> bool {
        while self.progress().applied < index {
            tokio::time::sleep(LOOK_EVERY).await;
        }
        true
    }

    fn progress(&self) -> Progress {
        Progress::of(self.shared, &self.group.status())
    }

    async fn ask_progress(&self) -> Option<Progress> {
        Progress::decode(&self.peek(0, 0).await?)
    }

    async fn peek(&self, offset: u32, length: u32) -> Option<Bytes> {
        ask(self.shared, &self.caller, self.chunk.key(), ChunkRange::new(offset, length)?).await
    }
}

/// Fills unknown blocks from `first` on, if possible with slots of the chunk's other maps. Returns how many. Blocks.
fn fill_sharing(shared: &Shared, chunk: &Chunk, first: u32, bytes: &[u8]) -> Result<usize, StoreError> {
    let mut others = shared.store.keys_of(chunk.id());
    others.retain(|key| *key != chunk.key());
    // Maps are filled from the oldest on, and most have most in common with the one before.
    others.sort_by_key(|key| (*key > chunk.key(), std::cmp::Reverse(*key)));
    let mut filled = 0;
    for other in others.into_iter().filter_map(|key| shared.store.visit(key)) {
        let _still = shared.store.still();
        filled += chunk.share_equal(&other, first, bytes)?;
    }
    Ok(filled + shared.store.fill_unknown(chunk, first, bytes)?)
}

/// Sends a peek to a peer, and returns the answer.
async fn ask(shared: &Shared, caller: &Caller, key: MapId, range: ChunkRange) -> Option<Bytes> {
    let fence = FenceTag { epoch: Epoch::default(), seq: Seq::default(), floor: Seq::default() };
    let view =
        if key.is_kept() { View { era: key.until, snapshot: true, layered: false } } else { View::PLAIN };
    let command =
        ChunkCommand { copyset: shared.copyset, chunk: key.chunk, op: ChunkOp::Peek, range, fence, view };
    let deadline = tokio::time::Instant::now() + PEEK_LIMIT;
    let meta = |level| encode_request(&command, level);
    let frame = caller.call(Kind::ChunkRequest, meta, Vec::new(), deadline).await.ok()?;
    Reply::decode(&frame.meta).ok()?.result.ok()?;
    Some(frame.into_payload())
}

async fn within_limit(wait: impl Future<Output = bool>) -> bool {
    tokio::time::timeout(PEEK_LIMIT, wait).await.unwrap_or(false)
}

/// Runs `work` on a thread that may block.
async fn within<T: Send + 'static>(
    shared: &Arc<Shared>,
    work: impl FnOnce(&Shared) -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    let shared = Arc::clone(shared);
    let joined = tokio::task::spawn_blocking(move || work(&shared)).await;
    joined.unwrap_or_else(|error| Err(StoreError::Io(std::io::Error::other(error))))
}
