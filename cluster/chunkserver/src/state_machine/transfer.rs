//! Copies a replica's chunks to another server: manifest and items.
//!
//! Called by raft through the state machine. Must not know: the network, throttling.
//!
//! The manifest names every chunk with digests of its pieces, and their
//! [freshness](super::last_change). The receiver asks only for pieces that differ or are newer
//! than its own, so an interrupted copy continues where it stopped. Arriving data is collected in
//! [`super::transfer::receiver`], and replaces the old state at once when everything is durable. So
//! old log entries that are applied meanwhile never touch new content. The fence comes with its
//! position, which is compared with raft's. [`sender`] sends, [`shared_slots`] sees to it that a
//! slot is sent once, [`manifest`] has the formats.

mod manifest;
pub mod receiver;
mod sender;
mod shared_slots;

pub use sender::{DamagedPiece, RepairOutcome, Source};

use super::checkpoint::Meta;
use super::{Shared, index_of};
use crate::blocking::{blocking, to_completion};
use crate::state_machine::fence::FenceTable;
use crate::state_machine::last_change::{Freshness, PieceIndexes};
use crate::store::chunk::{Import, PIECE_BLOCKS, PIECES};
use crate::store::{Chunk, MapId, Maps, StoreError};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use manifest::{Entry, Manifest, decode_item};
use receiver::IncomingChunks;
use shared_slots::Recipe;
use spline_raft::{Checkpoint, LogPosition, SnapshotSink};
use spline_types::{ChunkId, Level};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};

/// Entries of a manifest that are compared before other tasks run, as the checksums may all be in
/// memory. On a busy server each yield takes a whole turn, and the sender's wait has a limit.
const ENTRIES_PER_YIELD: u32 = 32;

/// A replica transfer that was received completely.
pub struct StagedTransfer {
    /// The position that it covers.
    pub position: Option<LogPosition>,
    /// The fence at that position.
    pub fence: FenceTable,
    /// When its pieces were last changed.
    pub freshness: Freshness,
    /// The number of its transfer.
    transfer: u64,
    recipes: BTreeMap<MapId, Recipe>,
}

impl StagedTransfer {
    /// Makes the replica transfer durable and puts it in the place of the old state. May be called
    /// again after an error.
    ///
    /// # Errors
    /// If another transfer has begun since, or if the disk fails or is full.
    pub async fn adopt(
        &self,
        shared: &Arc<Shared>,
        checkpoint: &Checkpoint,
    ) -> Result<(), StoreError> {
        let mut incoming = shared.incoming().await;
        incoming.ensure_current(self.transfer)?;
        let maps = self.put_together(incoming.persist(&shared.store).await?)?;

        let Checkpoint { position, membership } = checkpoint.clone();
        let meta = Meta {
            position,
            membership,
            fence: self.fence.clone(),
            maps,
            boot: shared.boot.clone(),
        };
        let to = Arc::clone(shared);
        let freshness = self.freshness.clone();
        let (meta, freshness) =
            blocking(move || to.record_transfer(&meta, &freshness).map(|()| (meta, freshness)))
                .await?;

        let mut chunks = incoming.take(&shared.dir).await?;
        let mut shares = Vec::new();
        for (key, map) in meta.maps.iter().filter(|(key, _)| self.recipes.contains_key(key)) {
            shared.store.disk().slabs.add_names(map.slots().map(|(_, slot)| slot));
            shares.extend(chunks.insert(*key, shared.store.chunk(*key, Arc::clone(map))));
        }
        shares.iter().for_each(|share| shared.store.drop_spare(share));
        shared.store.replace(chunks);
        *shared.freshness() = freshness;
        Ok(())
    }

    /// Replaces the shares among the maps that have arrived.
    fn put_together(&self, mut maps: Maps) -> io::Result<Maps> {
        let shares: Vec<_> = maps.values().cloned().collect();
        for (number, (key, map)) in maps.iter_mut().enumerate() {
            if let Some(recipe) = self.recipes.get(key) {
                let lacking =
                    || invalid(format!("a snapshot lacks blocks of one of its maps: chunk={key}"));
                *map = Arc::new(recipe.follow(&shares[..=number]).ok_or_else(lacking)?);
            }
        }
        Ok(maps)
    }
}

/// The receiving side.
pub struct Sink {
    shared: Arc<Shared>,
    staged: Arc<Mutex<Option<StagedTransfer>>>,
    work: Arc<tokio::sync::Mutex<PartialTransfer>>,
}

#[derive(Default)]
struct PartialTransfer {
    manifest: Manifest,
    transfer: u64,
    /// Chunks that are being received, each with one bit for each missing piece.
    partial: BTreeMap<MapId, u32>,
}

/// An item that is being written.
struct Arrival {
    transfer: u64,
    id: MapId,
    piece: u32,
    import: Import,
}

impl Sink {
    /// Makes a receiver that stores its result in `staged`.
    pub fn new(shared: Arc<Shared>, staged: Arc<Mutex<Option<StagedTransfer>>>) -> Self {
        Self { shared, staged, work: Arc::default() }
    }
}

impl SnapshotSink for Sink {
    fn begin(&mut self, manifest: Bytes) -> BoxFuture<'_, io::Result<Vec<u32>>> {
        let shared = Arc::clone(&self.shared);
        let work = Arc::clone(&self.work);
        Box::pin(to_completion(async move {
            let manifest = Manifest::decode(&manifest, shared.copyset)
                .map_err(|why| invalid(format!("snapshot manifest: {why}")))?;
            let (gathering, wanted) = begin(&shared, manifest).await?;
            *work.lock().await = gathering;
            Ok(wanted)
        }))
    }

    fn write(&mut self, item: u32, data: Bytes) -> BoxFuture<'static, io::Result<()>> {
        let shared = Arc::clone(&self.shared);
        let work = Arc::clone(&self.work);
        Box::pin(to_completion(async move {
            let arrival = work.lock().await.begin_item(&shared, item, &data).await?;
            let Some(arrival) = arrival else { return Ok(()) };

            // Without a lock, so that the writes of several items overlap.
            arrival.import.write().await?;
            work.lock().await.end_item(&shared, arrival).await
        }))
    }

    fn finish(self: Box<Self>) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(to_completion(async move {
            let gathering = std::mem::take(&mut *self.work.lock().await);
            if let Some(id) = gathering.partial.keys().next() {
                return Err(invalid(format!(
                    "snapshot ended before it was received completely: chunk={id}"
                )));
            }
            let PartialTransfer {
                manifest: Manifest { position, fence, chunks }, transfer, ..
            } = gathering;
            let freshness = Freshness::since(
                index_of(position),
                chunks.chunk_by(|one, next| one.id.chunk == next.id.chunk).filter_map(freshness_of),
            );
            let recipes =
                chunks.into_iter().filter_map(|entry| Some((entry.id, entry.recipe?))).collect();
            self.shared.incoming().await.ensure_current(transfer)?;
            *self.staged.lock().expect("no panic under the lock") =
                Some(StagedTransfer { position, fence, freshness, transfer, recipes });
            Ok(())
        }))
    }
}

/// The freshness of a chunk. Each of its entries tells that of its own pieces.
fn freshness_of(family: &[Entry]) -> Option<(ChunkId, PieceIndexes)> {
    let newest = |one: PieceIndexes, other: PieceIndexes| {
        std::array::from_fn(|piece| one[piece].max(other[piece]))
    };
    Some((
        family.first()?.id.chunk,
        family.iter().filter_map(|entry| entry.changed).reduce(newest)?,
    ))
}

/// Compares the manifest with the chunks that are here, and returns the missing items.
async fn begin(
    shared: &Arc<Shared>,
    manifest: Manifest,
) -> io::Result<(PartialTransfer, Vec<u32>)> {
    // The files that it would leave are not for a build of an older level.
    if manifest.level() >= Level::REDIRECTS && !shared.store.disk().slabs.redirects() {
        return Err(io::Error::other(format!(
            "this server has not heard of the cluster's level yet, the copy begins again: level={}",
            manifest.level()
        )));
    }

    let mut incoming = shared.incoming().await;
    // What has arrived keeps its position until all of it was compared, because that may fail.
    let before = incoming.position();
    incoming.begin(before.or(manifest.position).min(manifest.position), &shared.dir).await?;
    if before > manifest.position && manifest.level().max(shared.level()) >= Level::SNAPSHOTS {
        // It may be of a later era than this replica transfer.
        incoming.keep_only(&BTreeSet::new(), &shared.store);
    }

    let mut partial = BTreeMap::new();
    let mut wanted = Vec::new();
    for (number, entry) in (0u32..).zip(&manifest.chunks) {
        let missing = prepare(shared, &mut incoming, entry).await?;
        if missing != 0 {
            partial.insert(entry.id, missing);
            wanted.extend(
                (0..PIECES)
                    .filter(|piece| (missing >> piece) & 1 == 1)
                    .map(|piece| number * PIECES + piece),
            );
        }
        if number.is_multiple_of(ENTRIES_PER_YIELD) {
            tokio::task::yield_now().await;
        }
    }
    incoming.keep_only(
        &manifest.chunks.iter().map(|entry| entry.id).collect::<BTreeSet<_>>(),
        &shared.store,
    );

    let transfer = incoming.begin(manifest.position, &shared.dir).await?;
    incoming.save(&shared.store, &shared.dir, shared.copyset).await?;
    Ok((PartialTransfer { manifest, transfer, partial }, wanted))
}

/// Puts the most similar chunk that is here among the arriving ones. Returns one bit for each piece
/// that it lacks.
async fn prepare(
    shared: &Shared,
    incoming: &mut IncomingChunks,
    entry: &Entry,
) -> Result<u32, StoreError> {
    let store = &shared.store;
    let applied = shared.freshness().applied;
    let living = MapId::from(entry.id.chunk);
    let mut best = (store.chunk(entry.id, Arc::default()), entry.pieces);
    // A map that is not kept here yet stems from the living one.
    let arrived = incoming.get(entry.id).or(incoming.get(living)).cloned();
    let stored = store.get(entry.id).or_else(|| store.get(living));
    let mut outcome = Ok(());
    for (chunk, index) in
        [(arrived.as_deref(), index_of(incoming.position())), (stored.as_deref(), applied)]
    {
        let Some(chunk) = chunk.filter(|_| best.1 != 0) else { continue };
        match usable(shared, entry, chunk, index).await {
            Ok(other) if other.1.count_ones() < best.1.count_ones() => {
                store.drop_spare(&std::mem::replace(&mut best, other).0)
            }
            Ok((other, _)) => store.drop_spare(&other),
            Err(error) => outcome = Err(error),
        }
    }
    incoming.put(best.0, store);
    outcome.map(|()| best.1)
}

/// Returns those pieces of `chunk` that the entry has too, and one bit for each that is left. The
/// chunk has all changes up to `index`.
async fn usable(
    shared: &Shared,
    entry: &Entry,
    chunk: &Chunk,
    index: u64,
) -> Result<(Arc<Chunk>, u32), StoreError> {
    let wanted = entry.recipe.as_ref().map_or([u16::MAX; _], Recipe::own_blocks);
    let copy = Arc::new(chunk.excerpt(entry.id, &wanted));
    // A kept map never changes.
    let index = if chunk.key().is_kept() { u64::MAX } else { index };
    let wrong =
        entry.wrong_in(&copy, index).await.inspect_err(|_| shared.store.drop_spare(&copy))?;
    // Whatever stays here counts as up to date in the next transfer.
    for piece in (0..PIECES).filter(|piece| (wrong >> piece) & 1 == 1) {
        copy.give_up(piece * PIECE_BLOCKS..(piece + 1) * PIECE_BLOCKS);
    }
    Ok((copy, wrong & entry.pieces))
}

impl PartialTransfer {
    /// Returns `None` if the item is not needed.
    async fn begin_item(
        &self,
        shared: &Shared,
        item: u32,
        bytes: &Bytes,
    ) -> io::Result<Option<Arrival>> {
        let piece = item % PIECES;
        let entry = self.manifest.chunks.get((item / PIECES) as usize);
        let id = entry.ok_or_else(|| invalid(format!("no such snapshot item: item={item}")))?.id;
        // An item that arrives twice is harmless.
        if !self.partial.contains_key(&id) {
            return Ok(None);
        }
        let (sums, data) = decode_item(bytes, piece)
            .map_err(|why| invalid(format!("snapshot item: {why} item={item}")))?;

        let incoming = shared.incoming().await;
        incoming.ensure_current(self.transfer)?;
        let Some(chunk) = incoming.get(id) else { return Ok(None) };
        let import = chunk.begin_import(&sums, bytes.slice_ref(data));
        Ok(Some(Arrival { transfer: self.transfer, id, piece, import }))
    }

    /// Puts a written item into its chunk, unless its transfer was replaced meanwhile.
    async fn end_item(&mut self, shared: &Shared, arrival: Arrival) -> io::Result<()> {
        let Arrival { transfer, id, piece, import } = arrival;
        let mut incoming = shared.incoming().await;
        incoming.ensure_current(transfer)?;
        let Some(missing) = self.partial.get_mut(&id) else { return Ok(()) };
        let Some(chunk) = incoming.get(id) else { return Ok(()) };

        let io = &shared.store.disk().io;
        io.until_room(true).await?;
        chunk.clear_blocks(piece * PIECE_BLOCKS..(piece + 1) * PIECE_BLOCKS);
        io.retry(|| chunk.import(&import)).await?;
        // Its names end under the lock, or whoever comes next would find the slots shared.
        drop(import);

        *missing &= !(1 << piece);
        if *missing == 0 {
            self.partial.remove(&id);
            incoming.arrived(&shared.store, &shared.dir, shared.copyset).await?;
        }
        Ok(())
    }
}

fn invalid(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

#[cfg(test)]
mod tests;
