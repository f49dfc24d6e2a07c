//! Copies a replica's chunks to another server: manifest and items.
//!
//! Called by raft through the state machine. Must not know: the network, throttling.
//!
//! The manifest names every chunk with digests of its pieces, and their [ages](super::ages). The receiver asks only for
//! pieces that differ or are newer than its own, so an interrupted copy continues where it stopped. Arriving data is
//! collected in [`super::incoming`], and replaces the old state at once when everything is durable.
//! So old log entries that are applied meanwhile never touch new content. Chunks
//! may be newer than the checkpoint, because the log is applied again on top. The fence must not be newer, so it comes with
//! its position, which is compared with raft's.
//!
//! Manifest, little-endian: version u32 | copyset u32 | has position u8 | term u64 | node u64 | index u64 | fence | chunk
//! count u32, (volume u64, index u32, 0 u64, digest u64, pieces u32)* | for each chunk, one digest u32 for each of its pieces |
//! likewise the index u64 of each piece's last change | crc32c u32. Builds that do not know the last two lists ignore them, and
//! leave them out.
//!
//! Item n is piece n % 32 of chunk n / 32 of the manifest: block count u32 | (block u32, checksum u32)* | data of the blocks.
//! Blocks that are not there are not sent.

use super::ages::{Ages, Changed};
use super::incoming::Incoming;
use super::index_of;
use super::meta::{
    Meta, boot_id, put_chunk, put_count, put_fence, put_position, take_chunk, take_count, take_fence,
    take_position,
};
use super::{Shared, blocking};
use crate::fence::FenceTable;
use crate::store::Chunk;
use crate::store::StoreError;
use crate::store::checksum::crc32c;
use crate::store::chunk::{Blocks, PIECE_BLOCKS, PIECES, Summary};
use bytes::{Buf, BufMut, Bytes};
use futures_util::future::BoxFuture;
use spline_raft::{Checkpoint, LogPosition, SnapshotSink, SnapshotSource};
use spline_types::limits::CHUNK_BLOCK_BYTES;
use spline_types::{ChunkId, CopysetId, Level, Versions};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};

/// Versions of manifest and items.
const VERSIONS: Versions = Versions::new(&[
    (1, Level::FIRST), // pieces of 128 blocks
]);
/// Bytes that a chunk takes in the manifest.
const ENTRY_BYTES: usize = 32;

/// The content of an item: number and checksum of each block, and the data of all.
type Item<'a> = (Vec<(u32, u32)>, &'a [u8]);

/// One chunk of a manifest.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Entry {
    id: ChunkId,
    digest: u64,
    /// One bit for each piece that has any block.
    pieces: u32,
    /// The digests of the pieces; 0 if the sender does not tell them.
    digests: [u32; PIECES as usize],
    /// `None` if the sender does not tell it. The digests alone must then decide, or its copies might never end.
    changed: Option<Changed>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Manifest {
    position: Option<LogPosition>,
    fence: FenceTable,
    chunks: Vec<Entry>,
}

impl Entry {
    /// Returns one bit for each piece of `chunk` that may differ from the sender's. The chunk has all changes up to `index`.
    fn wrong_in(&self, chunk: &Chunk, index: u64) -> Result<u32, StoreError> {
        let here = chunk.summary()?.pieces;
        let is_wrong = |piece: &usize| {
            self.digests[*piece] != here[*piece]
                || ((self.pieces >> piece) & 1 == 1
                    && (self.digests[*piece] == 0
                        || self.changed.is_some_and(|changed| changed[*piece] > index)))
        };
        Ok((0..PIECES as usize).filter(is_wrong).fold(0, |bits, piece| bits | 1 << piece))
    }

    /// The pieces that have any block.
    fn present(&self) -> impl Iterator<Item = u32> + use<> {
        let pieces = self.pieces;
        (0..PIECES).filter(move |piece| (pieces >> piece) & 1 == 1)
    }
}

impl Manifest {
    fn encode(&self, copyset: CopysetId, level: Level) -> Bytes {
        let mut out = Vec::new();
        out.put_u32_le(VERSIONS.at(level));
        out.put_u32_le(copyset.get());
        put_position(&mut out, self.position);
        put_fence(&mut out, &self.fence);
        put_count(&mut out, self.chunks.len());
        for entry in &self.chunks {
            put_chunk(&mut out, entry.id);
            out.put_u64_le(0);
            out.put_u64_le(entry.digest);
            out.put_u32_le(entry.pieces);
        }
        for entry in &self.chunks {
            entry.present().for_each(|piece| out.put_u32_le(entry.digests[piece as usize]));
        }
        for entry in &self.chunks {
            entry.present().for_each(|piece| {
                out.put_u64_le(entry.changed.map_or(u64::MAX, |changed| changed[piece as usize]))
            });
        }
        let crc = crc32c(&out);
        out.put_u32_le(crc);
        out.into()
    }

    fn decode(bytes: &[u8], copyset: CopysetId) -> Result<Self, String> {
        let (mut body, crc) = bytes.split_last_chunk::<4>().ok_or("too short")?;
        let short = |_| "too short".to_owned();
        let version = body.try_get_u32_le().map_err(short)?;
        if VERSIONS.read(version).is_none() {
            return Err(format!(
                "unknown version, upgrade this chunkserver: version={version} known={VERSIONS:?}"
            ));
        }
        if crc32c(&bytes[..bytes.len() - 4]) != u32::from_le_bytes(*crc) {
            return Err("checksum does not match".into());
        }
        let found = body.try_get_u32_le().map_err(short)?;
        if found != copyset.get() {
            return Err(format!("of another copyset: found={found} expected={copyset}"));
        }
        let position = take_position(&mut body)?;
        let fence = take_fence(&mut body)?;
        let mut chunks = (0..take_count(&mut body, ENTRY_BYTES)?)
            .map(|_| {
                let id = take_chunk(&mut body)?;
                body.advance(8);
                let digest = body.get_u64_le();
                Ok(Entry {
                    id,
                    digest,
                    pieces: body.get_u32_le(),
                    digests: [0; PIECES as usize],
                    changed: None,
                })
            })
            .collect::<Result<Vec<Entry>, String>>()?;
        if !body.is_empty() {
            for entry in &mut chunks {
                for piece in entry.present() {
                    entry.digests[piece as usize] = body.try_get_u32_le().map_err(short)?;
                }
            }
        }
        if !body.is_empty() {
            for entry in &mut chunks {
                for piece in entry.present() {
                    entry.changed.get_or_insert_default()[piece as usize] =
                        body.try_get_u64_le().map_err(short)?;
                }
            }
        }
        Ok(Self { position, fence, chunks })
    }
}

fn encode_item(Blocks { sums, data }: &Blocks) -> Bytes {
    let mut out = Vec::with_capacity(4 + sums.len() * 8 + data.len());
    put_count(&mut out, sums.len());
    for (block, sum) in sums {
        out.put_u32_le(*block);
        out.put_u32_le(*sum);
    }
    out.put_slice(data);
    out.into()
}

fn decode_item(mut item: &[u8], piece: u32) -> Result<Item<'_>, String> {
    let count = take_count(&mut item, 8 + CHUNK_BLOCK_BYTES as usize)?;
    let (mut heads, data) = item.split_at(count * 8);
    if data.len() != count * CHUNK_BLOCK_BYTES as usize {
        return Err(format!("item has the wrong length: blocks={count} bytes={}", data.len()));
    }
    let blocks = piece * PIECE_BLOCKS..(piece + 1) * PIECE_BLOCKS;
    let sums = (0..count).map(|_| {
        let block = heads.get_u32_le();
        let sum = heads.get_u32_le();
        blocks
            .contains(&block)
            .then_some((block, sum))
            .ok_or_else(|| format!("block is not of this piece: block={block} piece={piece}"))
    });
    Ok((sums.collect::<Result<_, _>>()?, data))
}

/// The sending side.
pub struct Source {
    shared: Arc<Shared>,
    manifest: Manifest,
}

impl Source {
    /// Returns the last checkpoint, and a reader for the chunks, with the fence of that checkpoint.
    pub fn new(shared: Arc<Shared>) -> (Checkpoint, Self) {
        let Meta { position, membership, fence, .. } = shared.durable();
        (
            Checkpoint { position, membership },
            Self { shared, manifest: Manifest { position, fence, chunks: Vec::new() } },
        )
    }
}

/// Lists the chunks as they are now, for a snapshot that covers the log up to `index`. Reads all their checksums. Blocks.
fn list(shared: &Shared, index: u64) -> io::Result<Vec<Entry>> {
    let mut chunks = Vec::new();
    for id in shared.store.present() {
        let Some(chunk) = shared.store.get(id) else { continue };
        let Summary { digest, pieces: digests } = chunk.summary().map_err(io::Error::from)?;
        let pieces = digests.iter().rev().fold(0, |bits, digest| bits << 1 | u32::from(*digest != 0));
        // The receiver gets later changes from the log.
        let changed = Some(shared.ages().of(id).map(|changed| changed.min(index)));
        if pieces != 0 {
            chunks.push(Entry { id, digest, pieces, digests, changed });
        }
    }
    Ok(chunks)
}

impl SnapshotSource for Source {
    fn manifest(&mut self) -> BoxFuture<'_, io::Result<Bytes>> {
        let (shared, index) = (Arc::clone(&self.shared), index_of(self.manifest.position));
        Box::pin(async move {
            self.manifest.chunks = blocking(move || list(&shared, index)).await?;
            Ok(self.manifest.encode(self.shared.copyset, self.shared.level()))
        })
    }

    fn read(&mut self, item: u32) -> BoxFuture<'_, io::Result<Bytes>> {
        let entry = self.manifest.chunks.get((item / PIECES) as usize).copied();
        let shared = Arc::clone(&self.shared);
        let blocks = item % PIECES * PIECE_BLOCKS..(item % PIECES + 1) * PIECE_BLOCKS;
        Box::pin(async move {
            let entry = entry.ok_or_else(|| invalid(format!("no such snapshot item: item={item}")))?;
            blocking(move || {
                // A chunk that was discarded meanwhile is sent as empty. The log will discard it on the
                // receiver too.
                let chunk = shared.store.get(entry.id);
                let blocks = chunk.map_or(Ok(Blocks::default()), |chunk| chunk.export(blocks));
                let blocks = blocks.map_err(io::Error::from)?;
                Ok(encode_item(&blocks))
            })
            .await
        })
    }
}

/// A snapshot that was received completely.
pub struct Staged {
    /// The position that it covers.
    pub position: Option<LogPosition>,
    /// The fence at that position.
    pub fence: FenceTable,
    /// When its pieces were last changed.
    pub ages: Ages,
    /// The number of its transfer.
    transfer: u64,
}

impl Staged {
    /// Makes the snapshot durable and puts it in the place of the old state. May be called again after an error. Blocks.
    ///
    /// # Errors
    /// If another transfer has begun since, or if the disk fails or is full.
    pub fn adopt(&self, shared: &Shared, checkpoint: &Checkpoint) -> io::Result<()> {
        let mut incoming = shared.incoming();
        incoming.check(self.transfer)?;
        let maps = incoming.persist(&shared.store)?;
        let Checkpoint { position, membership } = checkpoint.clone();
        let meta = Meta { position, membership, fence: self.fence.clone(), maps, boot: boot_id() };
        shared.replace(&meta, &self.ages, || incoming.take(&shared.dir))
    }
}

/// The receiving side.
pub struct Sink {
    shared: Arc<Shared>,
    staged: Arc<Mutex<Option<Staged>>>,
    work: Arc<Mutex<Gathering>>,
}

#[derive(Default)]
struct Gathering {
    manifest: Manifest,
    transfer: u64,
    /// Chunks that are being received, each with one bit for each missing piece.
    partial: BTreeMap<ChunkId, u32>,
}

impl Sink {
    /// Makes a receiver that stores its result in `staged`.
    pub fn new(shared: Arc<Shared>, staged: Arc<Mutex<Option<Staged>>>) -> Self {
        Self { shared, staged, work: Arc::default() }
    }
}

impl SnapshotSink for Sink {
    fn begin(&mut self, manifest: Bytes) -> BoxFuture<'_, io::Result<Vec<u32>>> {
        let shared = Arc::clone(&self.shared);
        let work = Arc::clone(&self.work);
        Box::pin(blocking(move || {
            let manifest = Manifest::decode(&manifest, shared.copyset)
                .map_err(|why| invalid(format!("snapshot manifest: {why}")))?;
            let (gathering, wanted) = begin(&shared, manifest)?;
            *work.lock().expect("no panic under the lock") = gathering;
            Ok(wanted)
        }))
    }

    fn write(&mut self, item: u32, data: Bytes) -> BoxFuture<'_, io::Result<()>> {
        let shared = Arc::clone(&self.shared);
        let work = Arc::clone(&self.work);
        Box::pin(blocking(move || {
            work.lock().expect("no panic under the lock").take_item(&shared, item, &data)
        }))
    }

    fn finish(self: Box<Self>) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(blocking(move || {
            let gathering = std::mem::take(&mut *self.work.lock().expect("no panic under the lock"));
            if let Some(id) = gathering.partial.keys().next() {
                return Err(invalid(format!("snapshot ended before it was received completely: chunk={id}")));
            }
            let Gathering { manifest: Manifest { position, fence, chunks }, transfer, .. } = gathering;
            let ages = Ages::since(
                index_of(position),
                chunks.iter().filter_map(|entry| Some((entry.id, entry.changed?))),
            );
            self.shared.incoming().check(transfer)?;
            *self.staged.lock().expect("no panic under the lock") =
                Some(Staged { position, fence, ages, transfer });
            Ok(())
        }))
    }
}

/// Compares the manifest with the chunks that are here, and returns the missing items.
fn begin(shared: &Arc<Shared>, manifest: Manifest) -> io::Result<(Gathering, Vec<u32>)> {
    let mut incoming = shared.incoming();
    // What has arrived keeps its position until all of it was compared, because that may fail.
    let before = incoming.position();
    incoming.begin(before.or(manifest.position).min(manifest.position), &shared.dir)?;
    let mut partial = BTreeMap::new();
    let mut wanted = Vec::new();
    for (number, entry) in (0u32..).zip(&manifest.chunks) {
        let missing = prepare(shared, &mut incoming, entry).map_err(io::Error::from)?;
        if missing != 0 {
            partial.insert(entry.id, missing);
            wanted.extend(
                (0..PIECES).filter(|piece| (missing >> piece) & 1 == 1).map(|piece| number * PIECES + piece),
            );
        }
    }
    incoming.keep_only(&manifest.chunks.iter().map(|entry| entry.id).collect::<BTreeSet<_>>(), &shared.store);
    let transfer = incoming.begin(manifest.position, &shared.dir)?;
    incoming.save(&shared.store, &shared.dir, shared.copyset)?;
    Ok((Gathering { manifest, transfer, partial }, wanted))
}

/// Puts the most similar chunk that is here among the arriving ones. Returns one bit for each piece that it lacks.
fn prepare(shared: &Shared, incoming: &mut Incoming, entry: &Entry) -> Result<u32, StoreError> {
    let mut index = index_of(incoming.position());
    let arrived = incoming.get(entry.id).map(|chunk| entry.wrong_in(chunk, index)).transpose()?;
    if arrived == Some(0) {
        return Ok(0);
    }
    let applied = shared.ages().applied;
    let is_better = |living: &Chunk| {
        arrived.is_none_or(|arrived| {
            entry.wrong_in(living, applied).is_ok_and(|wrong| wrong.count_ones() < arrived.count_ones())
        })
    };
    if let Some(living) = shared.store.get(entry.id).filter(|living| is_better(living)) {
        incoming.put(shared.store.fork(&living)?, &shared.store);
        index = applied;
    } else if arrived.is_none() {
        incoming.put(shared.store.chunk(entry.id, Arc::default()), &shared.store);
    }
    let Some(chunk) = incoming.get(entry.id) else { return Ok(entry.pieces) };
    let wrong = entry.wrong_in(chunk, index);
    // Whatever stays here counts as up to date in the next transfer.
    let cleared = *wrong.as_ref().unwrap_or(&u32::MAX);
    for piece in (0..PIECES).filter(|piece| (cleared >> piece) & 1 == 1) {
        chunk.give_up(piece * PIECE_BLOCKS..(piece + 1) * PIECE_BLOCKS);
    }
    Ok(wrong? & entry.pieces)
}

impl Gathering {
    fn take_item(&mut self, shared: &Shared, item: u32, data: &[u8]) -> io::Result<()> {
        let piece = item % PIECES;
        let entry = self.manifest.chunks.get((item / PIECES) as usize);
        let id = entry.ok_or_else(|| invalid(format!("no such snapshot item: item={item}")))?.id;
        // An item that arrives twice is harmless.
        let Some(missing) = self.partial.get_mut(&id) else { return Ok(()) };
        let (sums, data) =
            decode_item(data, piece).map_err(|why| invalid(format!("snapshot item: {why} item={item}")))?;
        let mut incoming = shared.incoming();
        incoming.check(self.transfer)?;
        let Some(chunk) = incoming.get(id) else { return Ok(()) };
        let blocks = piece * PIECE_BLOCKS..(piece + 1) * PIECE_BLOCKS;
        chunk.clear_blocks(blocks.clone());
        chunk.import(&sums, data)?;
        chunk.write_behind(blocks)?;
        *missing &= !(1 << piece);
        if *missing == 0 {
            self.partial.remove(&id);
            incoming.arrived(&shared.store, &shared.dir, shared.copyset)?;
        }
        Ok(())
    }
}

fn invalid(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}
