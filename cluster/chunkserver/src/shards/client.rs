//! Sends requests to shards over lasting connections, and knows how fast each disk answers.
//!
//! Called by [`super::stripes`]. Must not know: stripes, what follows from a failure.

use super::messages::{ShardOp, ShardRequest};
use super::shard_store::ShardStore;
use arc_swap::ArcSwap;
use bytes::Bytes;
use spline_raft::{Address, HostId};
use spline_types::coding::ShardId;
use spline_types::lock::Mutex;
use spline_types::{ChunkserverId, CopysetId, Fault, Unavailable};
use spline_wire::chunk_messages::Reply;
use spline_wire::{Caller, Greeting, Identity, Kind, Party};
use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::Instant;

/// A read asks the other shards after this multiple of a disk's usual latency,
const PATIENCE_FACTOR: u32 = 4;
/// but not before this time, in which a busy disk often stalls,
const PATIENCE_MIN: Duration = Duration::from_millis(20);
/// and at the latest after this one.
const PATIENCE_MAX: Duration = Duration::from_millis(250);
/// For so long no read waits for that shard again.
const SKIP_FOR: Duration = Duration::from_secs(1);
/// The usual latency is an average over about so many reads.
const AVERAGED_READS: u32 = 16;

const UNREACHABLE: Fault = Fault::Unavailable(Unavailable::Unreachable);

/// What a request is for. Each has its own connections, so that no guest waits behind a fragment.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Traffic {
    /// A guest waits for it.
    Guest,
    /// Work in the background.
    Background,
    /// The same, but with a short answer. A connection runs on the thread that has made it, so one
    /// that was shared with guests would cost each of their reads two wake-ups.
    Listing,
}

impl Traffic {
    /// Longest wait for an answer. A guest's client tries again after two seconds.
    const fn limit(self) -> Duration {
        match self {
            Self::Guest | Self::Listing => Duration::from_millis(1500),
            Self::Background => Duration::from_secs(10),
        }
    }
}

/// How a disk has answered guests' reads.
#[derive(Clone, Copy, Default)]
struct Latency {
    usual: Duration,
    skipped_until: Option<Instant>,
}

/// The way from one chunkserver to all shards.
pub struct ShardClient {
    identity: Identity,
    book: Arc<ArcSwap<HashMap<HostId, Address>>>,
    /// A server may be unable to reach its own address.
    own: OnceLock<Arc<ShardStore>>,
    callers: Mutex<HashMap<(ChunkserverId, Traffic), (Address, Caller)>>,
    latencies: Mutex<HashMap<ChunkserverId, Latency>>,
}

impl ShardClient {
    /// Makes a client that finds its peers in `book`.
    pub fn new(identity: Identity, book: Arc<ArcSwap<HashMap<HostId, Address>>>) -> Self {
        let (own, callers, latencies) = Default::default();
        Self { identity, book, own, callers, latencies }
    }

    /// Lets requests to this server's shards skip the network.
    pub fn attach(&self, own: &Arc<ShardStore>) {
        self.own.get_or_init(|| Arc::clone(own));
    }

    /// Returns the payload of the answer.
    ///
    /// # Errors
    /// As [`ShardStore::serve`]; `Unreachable` without an answer.
    pub async fn call(
        &self,
        traffic: Traffic,
        copyset: CopysetId,
        ShardId { chunkserver, number }: ShardId,
        op: ShardOp,
        payload: Bytes,
    ) -> Result<Bytes, Fault> {
        let request = ShardRequest { copyset, number, op };
        let deadline = Instant::now() + traffic.limit();
        if let Some(own) = self.own.get().filter(|_| chunkserver.get() == self.identity.party.id) {
            let answer = tokio::time::timeout_at(deadline, Box::pin(own.serve(request, payload)));
            let mut pieces = answer.await.map_err(|_| UNREACHABLE)??;
            return Ok(if pieces.len() == 1 {
                pieces.swap_remove(0)
            } else {
                pieces.concat().into()
            });
        }

        let caller = self.caller(chunkserver, traffic).ok_or(UNREACHABLE)?;
        let payload = Vec::from_iter(Some(payload).filter(|it| !it.is_empty()));
        let called = caller.call(Kind::ShardRequest, |_| request.encode(), payload, deadline);
        let frame = called.await.map_err(|_| UNREACHABLE)?;
        Reply::decode(&frame.meta).map_err(|_| Fault::Internal)?.result?;
        Ok(frame.payload)
    }

    fn caller(&self, to: ChunkserverId, traffic: Traffic) -> Option<Caller> {
        let (book, mut callers) = (self.book.load(), self.callers.lock());
        let address = book.get(&HostId(to.get()))?;
        if let Some((_, caller)) = callers.get(&(to, traffic)).filter(|(it, _)| it == address) {
            return Some(caller.clone());
        }

        callers.retain(|(id, _), _| book.contains_key(&HostId(id.get())));
        let party = Party { id: to.get(), store: address.store.clone() };
        let greeting = Greeting { from: self.identity.clone(), to: party };
        let caller = Caller::lasting(address.socket, greeting);
        callers.insert((to, traffic), (address.clone(), caller.clone()));
        Some(caller)
    }

    /// How long a guest's read waits for a disk before it asks the others. `None`: not at all.
    pub fn patience(&self, disk: ChunkserverId, now: Instant) -> Option<Duration> {
        let Latency { usual, skipped_until } = *self.latencies.lock().entry(disk).or_default();
        let patience = (usual * PATIENCE_FACTOR).clamp(PATIENCE_MIN, PATIENCE_MAX);
        skipped_until.is_none_or(|until| until <= now).then_some(patience)
    }

    /// Notes how long a guest's read has waited for a disk, and whether that was in vain.
    pub fn note_read(&self, disk: ChunkserverId, begun: Instant, is_in_vain: bool) {
        let (now, mut latencies) = (Instant::now(), self.latencies.lock());
        let latency = latencies.entry(disk).or_default();
        latency.usual = (latency.usual * (AVERAGED_READS - 1) + (now - begun)) / AVERAGED_READS;
        if is_in_vain {
            latency.skipped_until = Some(now + SKIP_FOR);
        }
    }
}
