//! Sends a whole state to a replica that the log can no longer bring up to date: in items,
//! throttled, resumable.
//!
//! Called by `network` ([`send`]) and by `network::receiver` ([`Inbound`]). The user defines the
//! contents. The receiver says which items it still needs, so an interrupted transfer continues
//! where it ended. `bounded`: only a few items are in flight at once, all transfers of a host share
//! one [`Throttle`], and a transfer is given up if its sender falls silent. [`Receivers`] makes
//! transfers end although clients keep writing.

mod read_ahead;
mod receivers;
mod throttle;

pub(crate) use receivers::Receivers;
pub(crate) use throttle::Throttle;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::error::NetworkError;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::codec::message::{Reply, Request, To};
use crate::hosted_replica::Member;
use crate::metrics::Metrics;
use crate::network::peers::Link;
use crate::openraft_types::{RpcError, SnapshotMeta, TypeConfig, Vote};
use crate::state_machine::SnapshotSink;
use crate::state_machine::adapter::SnapshotData;
use crate::vocabulary::GroupId;
use read_ahead::{Item, ReadAhead};

/// Items of one transfer that are in flight at once.
const ITEMS_IN_FLIGHT: usize = 4;
/// Longest wait for one item or for the list of needed items. The receiver writes to its disk
/// meanwhile.
const ITEM_LIMIT: Duration = Duration::from_secs(30);
/// Longest wait for the end, at which the receiver syncs everything.
const FINISH_LIMIT: Duration = Duration::from_secs(120);

/// A transfer is given up if its sender is silent for this long. Senders pause far shorter between
/// two items, even if many transfers share the limit.
const SILENCE_LIMIT: Duration = Duration::from_secs(120);

/// Most bytes of a manifest that fit into one message.
const MANIFEST_STEP: usize = 32 << 20;
/// Most bytes of a manifest, which both sides keep in memory.
const MANIFEST_BYTES_MAX: usize = 1 << 30;
/// The front of a longer manifest is sent ahead, in items with this number. Builds that do not know
/// it refuse them.
const MANIFEST_ITEM: u32 = u32::MAX;

const REPLACED: &str = "this snapshot transfer was replaced by another one";
const INSTALLING: &str = "another snapshot is being installed, try again";

fn failed(reason: impl ToString) -> RpcError {
    RpcError::Network(NetworkError::from_string(reason))
}

/// Writes do not wait for such a receiver. It catches up when it is well again.
fn is_slow(link: &Link) -> bool {
    link.health().is_some_and(|health| health.is_demoted)
}

/// Sends `snapshot` and waits until the receiver has installed it. Returns the receiver's vote.
pub(crate) async fn send(
    to: To,
    link: &Link,
    vote: Vote,
    snapshot: openraft::alias::SnapshotOf<TypeConfig, SnapshotData>,
    throttle: &Throttle,
    receivers: &Receivers,
    metrics: &Metrics,
) -> Result<Vote, RpcError> {
    let SnapshotData::Source(mut source) = snapshot.snapshot else {
        return Err(failed("the checkpoint has no source yet"));
    };
    throttle.ignore_earlier(metrics.client_requests());
    let session = session_number(to.group);
    let mut sending = receivers.begin(to.node, snapshot.meta.last_log_id.map_or(0, |id| id.index));

    let mut manifest = source.manifest().await.map_err(failed)?;
    while manifest.len() > MANIFEST_STEP {
        let front = Request::SnapshotItem {
            session,
            item: MANIFEST_ITEM,
            data: manifest.split_to(MANIFEST_STEP),
        };
        written(Some(link.call(to, front, ITEM_LIMIT).await))?;
    }

    let begin = Request::SnapshotBegin { vote, session, meta: snapshot.meta, manifest };
    let needed = match link.call(to, begin, ITEM_LIMIT).await.map_err(failed)? {
        Reply::Needs(items) => items,
        Reply::HigherVote(vote) => return Ok(vote),
        other => return Err(failed(format!("{other:?}"))),
    };
    tracing::info!(group = %to.group, to = %to.node, items = needed.len(), "sending a snapshot");

    if sending.needs(needed.len()) && !is_slow(link) {
        tracing::warn!(
            group = %to.group,
            to = %to.node,
            "writes outrun the copy of a replica and are slowed down until it ends; raise \
             snapshot_rate"
        );
    }

    let mut items = ReadAhead::new(source, needed);
    let mut on_the_way = FuturesUnordered::new();
    let mut taken = Duration::ZERO;
    loop {
        if is_slow(link) {
            sending.stop_pacing();
        }
        let begun = Instant::now();
        let next = items.next_item(throttle.has_clients(metrics.client_requests(), begun));
        let next = while_sending(&mut on_the_way, next).await?.map_err(failed)?;
        let Some(Item { number: item, data }) = next else { break };
        let read = Instant::now();

        let send_at = throttle.next_send_time(data.len(), taken, read);
        if send_at > read {
            while_sending(&mut on_the_way, tokio::time::sleep_until(send_at)).await?;
        }
        let waited = read.elapsed();

        metrics.snapshot_items_sent.inc();
        metrics.snapshot_bytes_sent.inc_by(data.len() as u64);
        receivers.count(data.len() as u64);
        sending.sent();
        on_the_way.push(link.call(to, Request::SnapshotItem { session, item, data }, ITEM_LIMIT));

        // Requests of clients use the same connection, and must not queue behind several items.
        let has_clients = throttle.has_clients(metrics.client_requests(), Instant::now());
        while on_the_way.len() >= if has_clients { 1 } else { ITEMS_IN_FLIGHT } {
            written(on_the_way.next().await)?;
        }
        taken = if has_clients { begun.elapsed().saturating_sub(waited) } else { Duration::ZERO };
    }

    drop(items);
    sending.stop_pacing();
    while let Some(reply) = on_the_way.next().await {
        written(Some(reply))?;
    }

    match link.call(to, Request::SnapshotFinish { session }, FINISH_LIMIT).await.map_err(failed)? {
        Reply::Installed(vote) => {
            sending.installed();
            metrics.snapshots_sent.inc();
            Ok(vote)
        }
        other => Err(failed(format!("{other:?}"))),
    }
}

/// Waits for `work`. Calls make progress only while they are polled, so an item would otherwise not
/// leave before the window is full.
async fn while_sending<T>(
    on_the_way: &mut FuturesUnordered<impl Future<Output = Result<Reply, String>>>,
    work: impl Future<Output = T>,
) -> Result<T, RpcError> {
    let mut work = pin!(work);
    loop {
        tokio::select! {
            biased;
            Some(reply) = on_the_way.next() => written(Some(reply))?,
            done = &mut work => return Ok(done),
        }
    }
}

fn written(reply: Option<Result<Reply, String>>) -> Result<(), RpcError> {
    match reply {
        None | Some(Ok(Reply::ItemWritten)) => Ok(()),
        Some(Ok(other)) => Err(failed(format!("{other:?}"))),
        Some(Err(reason)) => Err(failed(reason)),
    }
}

/// A number that tells transfers to one receiver apart. It is unique in this process, and a
/// collision with another process is unlikely.
fn session_number(group: GroupId) -> u64 {
    use std::sync::atomic::{AtomicU64, Ordering};
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let clock =
        std::time::SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_micros() as u64);
    (clock << 12) ^ (u64::from(group.0) << 1) ^ NEXT.fetch_add(1, Ordering::Relaxed)
}

/// The transfer that a replica is receiving, if any. A new transfer replaces it, except while it is
/// being installed: both would write to the same place.
#[derive(Default)]
pub(crate) struct Inbound {
    current: Mutex<Option<Transfer>>,
    /// Held until an install has ended. Taken while `current` is held.
    installing: Mutex<()>,
    front: Mutex<Option<ManifestPrefix>>,
}

/// What was sent ahead of a long manifest.
struct ManifestPrefix {
    session: u64,
    bytes: Vec<u8>,
    heard: Instant,
}

struct Transfer {
    session: u64,
    vote: Vote,
    meta: SnapshotMeta,
    sink: Box<dyn SnapshotSink>,
    /// When the sender was last heard.
    heard: Instant,
}

impl Inbound {
    /// Gives up a transfer whose sender is silent, because the memory, files and disk space that it
    /// holds are needed elsewhere. The next transfer may still use what was received. Does not
    /// wait.
    pub(crate) fn drop_silent(&self) {
        if let Ok(mut front) = self.front.try_lock() {
            front.take_if(|front| front.heard.elapsed() > SILENCE_LIMIT);
        }
        // If it is locked, the transfer is in use.
        let Ok(mut current) = self.current.try_lock() else { return };
        if let Some(gone) = current.take_if(|transfer| transfer.heard.elapsed() > SILENCE_LIMIT) {
            tracing::warn!(
                session = gone.session,
                "the sender of a snapshot is silent, the transfer is given up"
            );
        }
    }

    pub(crate) async fn begin(
        &self,
        member: &Arc<Member>,
        vote: Vote,
        session: u64,
        meta: SnapshotMeta,
        manifest: Bytes,
    ) -> Reply {
        let known = member.raft.borrow_watched().vote;
        if known > vote {
            return Reply::HigherVote(known);
        }
        let mut current = match self.free().await {
            Ok(current) => current,
            Err(reason) => return Reply::Refused(reason),
        };
        let mut sink = match member.replica.sink().await {
            Ok(Ok(sink)) => sink,
            Ok(Err(error)) => return Reply::Refused(error.to_string()),
            Err(reason) => return Reply::Refused(reason),
        };
        match sink.begin(self.whole(session, manifest).await).await {
            Ok(items) => {
                *current = Some(Transfer { session, vote, meta, sink, heard: Instant::now() });
                Reply::Needs(items)
            }
            Err(error) => Reply::Refused(error.to_string()),
        }
    }

    /// Returns the manifest that ends with `rest`. If two senders have displaced each other's
    /// fronts, the sink refuses it.
    async fn whole(&self, session: u64, rest: Bytes) -> Bytes {
        let Some(mut front) = self.front.lock().await.take_if(|front| front.session == session)
        else {
            return rest;
        };
        front.bytes.extend_from_slice(&rest);
        front.bytes.into()
    }

    async fn add_front(&self, session: u64, data: &[u8]) -> Reply {
        let mut front = self.front.lock().await;
        let mut bytes = front
            .take()
            .filter(|front| front.session == session)
            .map_or_else(Vec::new, |front| front.bytes);
        if bytes.len() + data.len() >= MANIFEST_BYTES_MAX {
            return Reply::Refused(format!(
                "the manifest of the snapshot is too long: limit={MANIFEST_BYTES_MAX}"
            ));
        }
        bytes.extend_from_slice(data);
        *front = Some(ManifestPrefix { session, bytes, heard: Instant::now() });
        Reply::ItemWritten
    }

    pub(crate) async fn item(&self, session: u64, item: u32, data: Bytes) -> Reply {
        if item == MANIFEST_ITEM {
            return self.add_front(session, &data).await;
        }
        let writing = match self.current.lock().await.as_mut() {
            Some(transfer) if transfer.session == session => {
                transfer.heard = Instant::now();
                transfer.sink.write(item, data)
            }
            _ => return Reply::Refused(REPLACED.to_owned()),
        };

        // Without the lock, so that the disk gets all items that are in flight.
        let Err(error) = writing.await else { return Reply::ItemWritten };
        self.current.lock().await.take_if(|transfer| transfer.session == session);
        Reply::Refused(error.to_string())
    }

    pub(crate) async fn finish(&self, member: &Arc<Member>, session: u64) -> Reply {
        let (transfer, _installing) = match self.take(session).await {
            Ok(taken) => taken,
            Err(reason) => return Reply::Refused(reason),
        };
        match member.replica.install(transfer.vote, transfer.meta, transfer.sink).await {
            Ok(vote) => Reply::Installed(vote),
            Err(reason) => Reply::Refused(reason),
        }
    }

    /// Returns `current`, locked and empty. The old sink is dropped first, because two sinks must
    /// not write to one place.
    async fn free(&self) -> Result<MutexGuard<'_, Option<Transfer>>, String> {
        let mut current = self.current.lock().await;
        drop(self.installing.try_lock().map_err(|_| INSTALLING)?);
        *current = None;
        Ok(current)
    }

    /// Takes the transfer of `session` out of `current` to install it. No other transfer begins
    /// until the guard is dropped.
    async fn take(&self, session: u64) -> Result<(Transfer, MutexGuard<'_, ()>), String> {
        let mut current = self.current.lock().await;
        let installing = self.installing.try_lock().map_err(|_| INSTALLING)?;
        let transfer = current.take_if(|transfer| transfer.session == session).ok_or(REPLACED)?;
        Ok((transfer, installing))
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use futures_util::future::BoxFuture;

    use super::*;
    use crate::openraft_types::LeaderId;

    struct NullSink;

    impl SnapshotSink for NullSink {
        fn begin(&mut self, _: Bytes) -> BoxFuture<'_, io::Result<Vec<u32>>> {
            Box::pin(async { Ok(Vec::new()) })
        }

        fn write(&mut self, _: u32, _: Bytes) -> BoxFuture<'static, io::Result<()>> {
            Box::pin(async { Ok(()) })
        }

        fn finish(self: Box<Self>) -> BoxFuture<'static, io::Result<()>> {
            Box::pin(async { Ok(()) })
        }
    }

    fn transfer(session: u64) -> Transfer {
        let vote = Vote { leader_id: LeaderId { term: 1, node_id: 1 }, committed: true };
        let heard = Instant::now();
        Transfer { session, vote, meta: SnapshotMeta::default(), sink: Box::new(NullSink), heard }
    }

    #[tokio::test]
    async fn a_long_manifest_is_put_together_from_the_parts_of_its_own_transfer() {
        let inbound = Inbound::default();
        for (session, part) in [(1, "x"), (2, "a"), (2, "b")] {
            assert_eq!(inbound.item(session, MANIFEST_ITEM, part.into()).await, Reply::ItemWritten);
        }
        assert_eq!(inbound.whole(3, "y".into()).await, "y");
        assert_eq!(inbound.whole(2, "c".into()).await, "abc");
    }

    #[tokio::test(start_paused = true)]
    async fn a_transfer_whose_sender_is_silent_is_given_up() {
        let inbound = Inbound::default();
        *inbound.free().await.expect("nothing is there yet") = Some(transfer(1));
        tokio::time::advance(SILENCE_LIMIT).await;
        inbound.drop_silent();
        let written = inbound.item(1, 0, Bytes::new()).await;
        assert_eq!(written, Reply::ItemWritten, "its time is not over");
        tokio::time::advance(SILENCE_LIMIT).await;
        inbound.drop_silent();
        assert!(inbound.current.lock().await.is_some(), "the item was heard");
        tokio::time::advance(Duration::from_millis(1)).await;
        inbound.drop_silent();
        assert!(inbound.current.lock().await.is_none());
        assert_eq!(inbound.item(1, 0, Bytes::new()).await, Reply::Refused(REPLACED.to_owned()));
    }

    /// Each write fails after a second.
    struct FailingSink;

    impl SnapshotSink for FailingSink {
        fn begin(&mut self, _: Bytes) -> BoxFuture<'_, io::Result<Vec<u32>>> {
            Box::pin(async { Ok(Vec::new()) })
        }

        fn write(&mut self, _: u32, _: Bytes) -> BoxFuture<'static, io::Result<()>> {
            Box::pin(async {
                tokio::time::sleep(Duration::from_secs(1)).await;
                Err(io::Error::other("failed"))
            })
        }

        fn finish(self: Box<Self>) -> BoxFuture<'static, io::Result<()>> {
            Box::pin(async { Ok(()) })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn writes_overlap_and_a_failure_ends_only_their_own_transfer() {
        let inbound = Inbound::default();
        let failing = || Some(Transfer { sink: Box::new(FailingSink), ..transfer(1) });
        let write = |item| inbound.item(1, item, Bytes::new());
        let failure = Reply::Refused("failed".to_owned());

        *inbound.free().await.expect("nothing is there yet") = failing();
        let replies = futures_util::future::join_all([write(0), write(1)]).await;
        assert_eq!(replies, [failure.clone(), failure.clone()], "both have reached the sink");
        assert!(inbound.current.lock().await.is_none());

        *inbound.free().await.expect("nothing is there") = failing();
        let replace = async { *inbound.free().await.expect("is replaced") = Some(transfer(2)) };
        assert_eq!(futures_util::future::join(write(0), replace).await.0, failure);
        assert!(inbound.take(2).await.is_ok());
    }

    #[tokio::test]
    async fn no_transfer_begins_while_one_is_being_installed() {
        let inbound = Inbound::default();
        *inbound.free().await.expect("nothing is there yet") = Some(transfer(1));
        *inbound.free().await.expect("a transfer under way is replaced") = Some(transfer(2));
        assert!(inbound.take(1).await.is_err(), "it was replaced");
        let (taken, installing) = inbound.take(2).await.expect("is complete");
        assert_eq!(taken.session, 2);
        assert!(inbound.free().await.is_err(), "the install has not ended");
        drop(installing);
        assert!(inbound.free().await.is_ok());
    }
}
