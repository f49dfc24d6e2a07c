//! Backups as layers of restored volumes: finds out what a layer's id stands for, and answers
//! requests for it.
//!
//! Called by the listener. A store or a metadata server that is away is latency: the caller asks
//! again, here or at another worker. Only damage is an error. A layer that was opened needs no
//! metadata server any more.

use crate::Shared;
use bytes::Bytes;
use spline_backup::{BackupRef, Cache, Error, Reader, StoreSpec};
use spline_types::limits::VOLUME_INFLIGHT_BYTES;
use spline_types::lock::Mutex;
use spline_types::{
    ByteSize, ChunkCommand, ChunkOp, CopysetId, Fault, Invalid, Unavailable, VolumeId,
};
use spline_wire::chunk_messages::encode_extents;
use spline_wire::clone_payloads::encode_changes;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::Instant;

/// Makes the caller try other workers, and then again.
const AWAY: Fault = Fault::Unavailable(Unavailable::Unreachable);
/// Bytes of requests under way for one layer: those of a volume, and their repetitions. A store
/// that hangs holds up only its own layers.
const ROOM_BYTES: usize = 2 * VOLUME_INFLIGHT_BYTES as usize;
/// What the smallest request counts, because it may need a fetch of its own.
const REQUEST_BYTES_MIN: u32 = 512 << 10;
/// Longest time for a request. A store that needs longer for 2 MiB counts as away.
pub(crate) const REQUEST_LIMIT: Duration = Duration::from_secs(300);
/// A layer that has been asked for so long without an answer shows in the status.
const STALLED_AFTER: Duration = Duration::from_secs(10);
/// Callers repeat a request sooner than this, unless they have given up.
const REPEATED_WITHIN: Duration = Duration::from_secs(5);
/// Time between two checks whether the open layers still exist. Until then one that has ended only
/// costs memory.
const CHECK_EVERY: Duration = Duration::from_secs(60);

/// The layers that were asked for. They are at most those of the cluster.
pub(crate) struct Layers {
    known: Mutex<HashMap<VolumeId, Arc<Layer>>>,
    cache: Cache,
}

/// A backup in its store.
#[derive(PartialEq, Eq)]
pub(crate) struct BackupLocation {
    pub(crate) store: StoreSpec,
    pub(crate) backup: BackupRef,
}

struct Layer {
    source: BackupLocation,
    reader: OnceCell<Reader>,
    room: Semaphore,
    unanswered: Unanswered,
}

/// When the first request came that followed the last answer, and when one was last seen.
#[derive(Default)]
struct Unanswered(Mutex<Option<(Instant, Instant)>>);

impl Unanswered {
    fn asked(&self, now: Instant) {
        self.0.lock().get_or_insert((now, now)).1 = now;
    }

    fn answered(&self) {
        *self.0.lock() = None;
    }

    /// `is_asked`: a request is under way.
    fn is_stalled(&self, is_asked: bool, now: Instant) -> bool {
        if is_asked {
            self.asked(now);
        }
        let mut times = self.0.lock();
        times.take_if(|(_, last)| now > *last + REPEATED_WITHIN);
        times.is_some_and(|(first, last)| last >= first + STALLED_AFTER)
    }
}

impl Layers {
    pub(crate) fn new(cache: ByteSize) -> Self {
        Self { known: Mutex::default(), cache: Cache::new(cache.0) }
    }

    /// The payload of the answer to a command.
    pub(crate) async fn answer(
        &self,
        shared: &Shared,
        command: ChunkCommand,
    ) -> Result<Bytes, Fault> {
        if command.copyset != CopysetId::WORKERS {
            // A chunkserver once had this address.
            return Err(Fault::Unavailable(Unavailable::NotLeader));
        }
        if command.view.layered
            || !matches!(command.op, ChunkOp::Read | ChunkOp::Status | ChunkOp::Changes)
        {
            return Err(Fault::Unsupported);
        }
        let id = command.chunk.volume;
        let known = self.known.lock().get(&id).cloned();
        let layer = match known.filter(|it| !shared.sightings.has_other_url(&it.source.store)) {
            Some(layer) => layer,
            None => self.look_up(shared, id).await?,
        };
        let bytes = if command.op == ChunkOp::Read { command.range.length() } else { 0 };
        let _room = layer.room.try_acquire_many(bytes.max(REQUEST_BYTES_MIN)).map_err(|_| AWAY)?;
        let store = &layer.source.store.name;
        let backup = layer.source.backup.id;
        layer.unanswered.asked(Instant::now());
        if shared.sightings.is_unseen(store) {
            return Err(AWAY);
        }

        let read = tokio::time::timeout(REQUEST_LIMIT, self.read(shared, &layer, command))
            .await
            .map_err(|_| AWAY)?;
        if matches!(read, Ok(_) | Err(Error::Damaged(_) | Error::NotFound(_))) {
            layer.unanswered.answered();
        }

        match read {
            Ok(payload) => Ok(payload),
            Err(error @ (Error::Damaged(_) | Error::NotFound(_))) => {
                // It is no damage if the volume was flattened meanwhile, and the backup swept.
                if self.look_up(shared, id).await?.source != layer.source {
                    return Err(AWAY);
                }
                tracing::error!(store, %backup, %error, "read refused, the backup is damaged");
                Err(Fault::Corrupt)
            }
            Err(error) => {
                tracing::warn!(store, %backup, %error, "reads of a backup wait for its store");
                Err(AWAY)
            }
        }
    }

    /// The stores for which reads wait. Called about once a second.
    pub(crate) fn stalled_stores(&self) -> Vec<String> {
        let (known, now) = (self.known.lock(), Instant::now());
        let stalled = known.values().filter(|layer| {
            layer.unanswered.is_stalled(layer.room.available_permits() < ROOM_BYTES, now)
        });
        BTreeSet::from_iter(stalled.map(|layer| layer.source.store.name.clone()))
            .into_iter()
            .collect()
    }

    async fn read(
        &self,
        shared: &Shared,
        layer: &Layer,
        command: ChunkCommand,
    ) -> Result<Bytes, Error> {
        let BackupLocation { store, backup } = &layer.source;
        let open = || async { shared.stores.open(store)?.reader(backup, &self.cache).await };
        let reader = layer.reader.get_or_try_init(open).await?;
        let range = command.range.in_volume(command.chunk.index);
        match command.op {
            ChunkOp::Status => Ok(encode_extents(&reader.extents(range))),
            ChunkOp::Changes => Ok(encode_changes(&reader.chunks())),
            _ => reader.read(range).await,
        }
    }

    /// Asks the metadata server, and remembers what it says.
    async fn look_up(&self, shared: &Shared, id: VolumeId) -> Result<Arc<Layer>, Fault> {
        let source = shared.mds.layer(id).await.map_err(|error| {
            tracing::warn!(layer = %id, %error, "can not ask which backup a layer is");
            AWAY
        })?;
        let mut known = self.known.lock();
        let before = known.remove(&id);
        let source = source.ok_or(Fault::Invalid(Invalid::Gone))?;
        let layer = before.filter(|layer| layer.source == source);
        let layer = layer.unwrap_or_else(|| {
            let (reader, unanswered) = Default::default();
            Arc::new(Layer { source, reader, room: Semaphore::new(ROOM_BYTES), unanswered })
        });
        known.insert(id, Arc::clone(&layer));
        Ok(layer)
    }
}

/// Forgets layers that have ended, until it is dropped.
pub(crate) async fn forget_ended(shared: Arc<Shared>) {
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        let ids: Vec<_> = shared.layers.known.lock().keys().copied().collect();
        for id in ids {
            if matches!(shared.layers.look_up(&shared, id).await, Err(AWAY)) {
                break;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_layer_is_stalled_while_it_is_asked_in_vain() {
        let (layer, start) = (Unanswered::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        layer.asked(at(0));
        assert!(!layer.is_stalled(true, at(9)) && layer.is_stalled(true, at(10)));
        assert!(layer.is_stalled(false, at(11)), "the caller is about to ask again");
        assert!(!layer.is_stalled(false, at(16)), "it has given up");

        layer.asked(at(20));
        layer.answered();
        assert!(!layer.is_stalled(true, at(40)));
    }
}
