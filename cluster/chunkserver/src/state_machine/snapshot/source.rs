//! The sending side of a snapshot.
//!
//! Made by the state machine between two batches, then read by raft. Must not know: what the receiver has.
//!
//! A *plain* chunk, without eras and cover, is read as it is when its turn comes, because the log is applied again on top. For the others
//! that is wrong: an entry may keep a map, or skip what is covered. Their slots get a name until they are sent, so that writes go to
//! copies meanwhile (`one_name_to_change`). The first cut of a volume ends a transfer that has yet to read it; the next one goes on.

use super::invalid;
use super::manifest::{Entry, Manifest, encode_item};
use super::sharing::{Recipe, take_apart};
use crate::fence::FenceTable;
use crate::state_machine::meta::Meta;
use crate::state_machine::{Shared, blocking, index_of};
use crate::store::chunk::{PIECE_BLOCKS, PIECES, Summary};
use crate::store::map::{Map, Slot};
use crate::store::threads::will_wait;
use crate::store::{Chunk, MapId, Slabs, StoreError};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use spline_raft::{Checkpoint, LogPosition, SnapshotSource};
use spline_types::{ChunkId, Era};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The sending side.
pub struct Source {
    shared: Arc<Shared>,
    manifest: Manifest,
    /// Until the manifest is made. An error must not reach raft earlier, because it would stop the replica.
    chunks: io::Result<Vec<Captured>>,
    /// What is yet to be sent, by its number in the manifest.
    unsent: BTreeMap<u32, Content>,
}

/// A chunk when the transfer began.
enum Captured {
    Plain(ChunkId),
    Exact { keys: Vec<MapId>, maps: Vec<Arc<Map>>, names: Arc<Names> },
}

/// Where the pieces of an entry are read.
#[derive(Clone)]
enum Content {
    Plain(ChunkId),
    Share { key: MapId, share: Arc<Map>, _names: Arc<Names> },
}

/// Keeps slots as they are until it is dropped.
struct Names(Arc<Slabs>, Vec<Slot>);

impl Drop for Names {
    fn drop(&mut self) {
        self.0.end_names(self.1.drain(..));
    }
}

impl Source {
    /// Returns the last checkpoint, and a reader for the chunks, with the fence of that checkpoint.
    pub fn new(shared: Arc<Shared>) -> (Checkpoint, Self) {
        let Meta { position, membership, fence, .. } = shared.durable();
        (Checkpoint { position, membership }, Self::at(shared, position, fence))
    }

    /// Returns a reader for the state at the last `applied` entry; `None` if the last checkpoint will do, because all is plain.
    pub fn exact(shared: &Arc<Shared>, applied: LogPosition) -> Option<Self> {
        let fence = shared.fence.read().expect("no panic under the lock").clone();
        // The log after the checkpoint may change a clone that is deleted by now. Without its cover, the receiver would answer otherwise.
        let is_needed = fence.deleted() != shared.durable().fence.deleted()
            || !fence.eras().is_empty()
            || !shared.store.keys().into_iter().all(|key| is_plain(shared, key));
        is_needed.then(|| Self::at(Arc::clone(shared), Some(applied), fence))
    }

    fn at(shared: Arc<Shared>, position: Option<LogPosition>, fence: FenceTable) -> Self {
        let keys = shared.store.keys();
        let chunks = will_wait(|| {
            keys.chunk_by(|one, next| one.chunk == next.chunk)
                .map(|family| capture(&shared, family))
                .collect()
        });
        Self {
            shared,
            manifest: Manifest { position, fence, chunks: Vec::new() },
            chunks,
            unsent: BTreeMap::new(),
        }
    }
}

fn is_plain(shared: &Shared, key: MapId) -> bool {
    let era = shared
        .fence
        .read()
        .expect("no panic under the lock")
        .eras()
        .get(&key.chunk.volume)
        .map(|eras| eras.era);
    !key.is_kept()
        && era <= Some(Era::FIRST)
        && shared.store.visit(key).is_none_or(|chunk| chunk.map().history.is_plain())
}

/// `apply` waits for this, so it only names the slots.
fn capture(shared: &Shared, family: &[MapId]) -> io::Result<Captured> {
    if let [key] = family
        && is_plain(shared, *key)
    {
        return Ok(Captured::Plain(key.chunk));
    }
    let (mut keys, mut maps, mut slots) = (Vec::new(), Vec::<Arc<Map>>::new(), Vec::new());
    for chunk in family.iter().filter_map(|key| shared.store.visit(*key)) {
        let map = chunk.saved_map()?;
        let is_new = |(part, _): &(usize, Slot)| {
            maps.last().is_none_or(|older| older.place(*part) != map.place(*part))
        };
        slots.extend(map.slots().filter(is_new).map(|(_, slot)| slot));
        keys.push(chunk.key());
        maps.push(map);
    }
    let slabs = Arc::clone(&shared.store.disk().slabs);
    slabs.add_names(slots.iter().copied());
    Ok(Captured::Exact { keys, maps, names: Arc::new(Names(slabs, slots)) })
}

impl Content {
    /// A plain chunk that was discarded meanwhile counts as empty. The log will discard it on the receiver too. Blocks.
    fn read<T: Default>(
        &self,
        shared: &Shared,
        read: impl FnOnce(&Chunk) -> Result<T, StoreError>,
    ) -> io::Result<T> {
        match self {
            Self::Share { .. } if shared.starved.load(Ordering::Acquire) => {
                Err(io::Error::other("writes need the space that this copy holds, it begins again"))
            }
            Self::Share { key, share, .. } => Ok(read(&shared.store.chunk(*key, Arc::clone(share)))?),
            Self::Plain(id) => {
                let found = shared.store.get(*id).map_or_else(|| Ok(T::default()), |chunk| read(&chunk))?;
                if !is_plain(shared, (*id).into()) {
                    return Err(io::Error::other(format!(
                        "a volume has got its first snapshot, the copy begins again: chunk={id}"
                    )));
                }
                Ok(found)
            }
        }
    }
}

/// Lists chunks for a snapshot that covers the log up to `index`. Reads all their checksums. Blocks.
fn list(shared: &Shared, chunks: Vec<Captured>, index: u64) -> io::Result<(Vec<Entry>, Vec<Content>)> {
    let (mut entries, mut contents) = (Vec::new(), Vec::new());
    let mut add = |id: MapId, content: Content, recipe: Option<Recipe>| {
        let Summary { digest, pieces: digests } = content.read(shared, Chunk::summary)?;
        let pieces = digests.iter().rev().fold(0, |bits, digest| bits << 1 | u32::from(*digest != 0));
        // The receiver gets later changes from the log.
        let changed = Some(shared.ages().of(id.chunk).map(|changed| changed.min(index)));
        if pieces != 0 || recipe.is_some() {
            entries.push(Entry { id, digest, pieces, digests, changed, recipe });
            contents.push(content);
        }
        io::Result::Ok(())
    };
    for chunk in chunks {
        match chunk {
            Captured::Plain(id) => add(id.into(), Content::Plain(id), None)?,
            Captured::Exact { keys, maps, names } => {
                for (key, (share, recipe)) in keys.into_iter().zip(take_apart(&maps)) {
                    add(
                        key,
                        Content::Share { key, share: Arc::new(share), _names: Arc::clone(&names) },
                        Some(recipe),
                    )?;
                }
            }
        }
    }
    Ok((entries, contents))
}

impl SnapshotSource for Source {
    fn manifest(&mut self) -> BoxFuture<'_, io::Result<Bytes>> {
        let (shared, manifest) = (Arc::clone(&self.shared), std::mem::take(&mut self.manifest));
        let chunks = std::mem::replace(&mut self.chunks, Err(io::Error::other("a manifest is made once")));
        Box::pin(async move {
            let listed = blocking(move || {
                let (chunks, contents) = list(&shared, chunks?, index_of(manifest.position))?;
                Ok((Manifest { chunks, ..manifest }.encode(shared.copyset), contents))
            });
            let (bytes, contents) = listed.await?;
            self.unsent = (0..).zip(contents).collect();
            Ok(bytes)
        })
    }

    fn read(&mut self, item: u32) -> BoxFuture<'_, io::Result<Bytes>> {
        // The receiver asks in the order of the manifest.
        self.unsent = self.unsent.split_off(&(item / PIECES));
        let (content, shared) = (self.unsent.get(&(item / PIECES)).cloned(), Arc::clone(&self.shared));
        let blocks = item % PIECES * PIECE_BLOCKS..(item % PIECES + 1) * PIECE_BLOCKS;
        Box::pin(blocking(move || {
            let content = content.ok_or_else(|| invalid(format!("no such snapshot item: item={item}")))?;
            Ok(encode_item(&content.read(&shared, |chunk| chunk.export(blocks))?))
        }))
    }
}
