//! Asks a copyset where its chunks differ between two snapshots. It is the only request that a
//! metadata server sends to chunkservers, and no data comes back.
//!
//! Called by `diff`, also for `silent_sessions`. Must never know: names, pages.

use crate::ops::address_book::PeerAddress;
use bytes::Bytes;
use spline_types::lock::Mutex;
use spline_types::{ChunkCommand, ChunkserverId, Era, Fault, Unavailable};
use spline_wire::chunk_messages::{Reply, encode_request};
use spline_wire::{Caller, Greeting, Identity, Kind, Party};
use std::collections::HashMap;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

/// Most pages that are put together at once. Each takes up to 2 MiB and some milliseconds, which
/// Raft must not have to wait for.
const PAGES_AT_ONCE: usize = 4;
/// Longest wait for one chunkserver. There is time left to ask the others.
const ATTEMPT_LIMIT: Duration = Duration::from_secs(2);
pub(super) const UNREACHABLE: Fault = Fault::Unavailable(Unavailable::Unreachable);

pub(super) struct DiffClient {
    /// One permit for each attempt at a page.
    pub(super) pages: Semaphore,
    callers: Mutex<HashMap<ChunkserverId, (PeerAddress, Caller)>>,
}

impl Default for DiffClient {
    fn default() -> Self {
        Self { pages: Semaphore::new(PAGES_AT_ONCE), callers: Mutex::default() }
    }
}

impl DiffClient {
    /// Makes one attempt, and returns the answer's payload. Only the copyset's leader answers.
    pub(super) async fn ask(
        &self,
        cluster: &str,
        server: &PeerAddress,
        command: &ChunkCommand,
        older: Era,
    ) -> Result<Bytes, Fault> {
        let deadline = Instant::now() + ATTEMPT_LIMIT;
        let caller = timeout_at(deadline, self.caller(cluster, server)).await;
        let caller = caller.ok().flatten().ok_or(UNREACHABLE)?;

        let payload = vec![Bytes::copy_from_slice(&older.get().to_le_bytes())];
        let meta = |level| encode_request(command, level);
        let frame = caller.call(Kind::ChunkRequest, meta, payload, deadline).await.map_err(|error| {
            tracing::debug!(chunkserver = %server.id, %error, "no answer to a request for a diff");
            // Its name may have another address by now.
            self.callers.lock().remove(&server.id);
            UNREACHABLE
        })?;

        Reply::decode(&frame.meta).map_err(|_| Fault::Internal)?.result?;
        Ok(frame.payload)
    }

    async fn caller(&self, cluster: &str, server: &PeerAddress) -> Option<Caller> {
        if let Some((_, caller)) =
            self.callers.lock().get(&server.id).filter(|(known, _)| known == server)
        {
            return Some(caller.clone());
        }

        let address = tokio::net::lookup_host(&server.address).await.ok()?.next()?;
        let from = Identity { cluster: cluster.to_owned(), party: Party::default() };
        let to = Party { id: server.id.get(), store: server.store_uuid.clone() };
        let caller = Caller::new(address, Greeting { from, to });
        self.callers.lock().insert(server.id, (server.clone(), caller.clone()));
        Some(caller)
    }
}
