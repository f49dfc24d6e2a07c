//! Brings back the space of dead maps, discards and split parts: by dropping the maps, a
//! checkpoint, merges, and another checkpoint. An idle copyset makes no checkpoint by itself.
//!
//! Started by the copyset. Must not know: why maps were dropped, what allows a merge. Invariants:
//! `space_comes_back`.

use crate::replica::repair::is_replayed;
use crate::replica::server_state::ServerState;
use crate::state_machine::Shared;
use crate::store::MergeObstacle;
use futures_util::FutureExt;
use spline_raft::Group;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::MutexGuard;
use tokio::time::{Instant, timeout};

/// Pause before a checkpoint that frees space. Deletions come in series, and one checkpoint serves
/// all of them.
const FREEING_PAUSE: Duration = Duration::from_secs(1);
/// Least time between two such checkpoints for deletions. Each costs syncs.
const FREEING_EVERY: Duration = Duration::from_secs(10);
/// How often slots are freed that writes and discards have left. These may never end.
const LEFT_EVERY: Duration = Duration::from_secs(30);
/// How often a copyset looks whether a nearly full disk needs those slots earlier.
const SPACE_LOOK_EVERY: Duration = Duration::from_secs(1);
/// How often a merge is tried again whose slot is in use. The log names a slot for about as long.
const MERGE_RETRY: Duration = Duration::from_secs(2);
/// How long merges wait that the next deletion would make needless. It is more than
/// [`FREEING_EVERY`].
const MERGE_POSTPONEMENT: Duration = Duration::from_secs(15);
/// How often a checkpoint that waits looks whether the disk is full. Writes use up the last slots
/// within a fraction of a second.
const FULL_LOOK_EVERY: Duration = Duration::from_millis(10);
/// How often dead maps that wait look whether a replica transfer has been installed.
const INSTALL_LOOK_EVERY: Duration = Duration::from_millis(100);

struct Freeing {
    shared: Arc<Shared>,
    group: Group,
    server: Arc<ServerState>,
    /// Whether a merge waits for a checkpoint.
    is_merge_waiting: AtomicBool,
}

/// Runs until the replica has stopped.
pub(super) async fn run(shared: Arc<Shared>, group: Group, server: Arc<ServerState>) {
    let freeing = Freeing { shared, group, server, is_merge_waiting: AtomicBool::default() };
    tokio::select! {
        () = freeing.drop_dead_maps() => {}
        () = freeing.make_checkpoints() => {}
        () = freeing.merge_after_checkpoints() => {}
    }
}

impl Freeing {
    async fn drop_dead_maps(&self) {
        loop {
            self.shared.store.until_may_have_dead().await;

            // On the IO thread, writes have their turn after each step. Another thread could keep
            // them from the store's locks until the last one.
            let shared = Arc::clone(&self.shared);
            let steps =
                async move { shared.stop.run_until_cancelled(shared.drop_all_dead()).await };
            if self.shared.store.disk().io.runtime().spawn(steps.boxed()).await.is_err() {
                return;
            }
            if self.shared.store.may_have_dead() {
                tokio::time::sleep(INSTALL_LOOK_EVERY).await;
            }
        }
    }

    async fn make_checkpoints(&self) {
        let mut not_before = Instant::now();
        loop {
            let is_asked = timeout(LEFT_EVERY, self.until_space_is_wanted()).await.is_ok();
            if !is_asked && !self.is_checkpoint_due() {
                continue;
            }

            let removed_at = self.begun();
            let at = not_before.max(Instant::now() + FREEING_PAUSE);
            let _guard = self.wait_for_turn(at).await;
            if self.group.status().applied.is_none_or(|applied| applied.index < removed_at) {
                self.shared.freed.notify_one();
            } else if self.is_checkpoint_due() {
                not_before =
                    if is_asked { at.min(Instant::now()) + FREEING_EVERY } else { not_before };
                if self.group.save().await.is_err() {
                    return;
                }
            }
        }
    }

    async fn merge_after_checkpoints(&self) {
        let (store, mut pause) = (&self.shared.store, MERGE_RETRY);
        let mut merged_at = 0;
        loop {
            let _ = timeout(pause, self.until_merges_are_due()).await;
            // Without a quorum a replay may never end, and all writes to a full disk would wait.
            let is_full = store.disk().slabs.full();
            if !store.has_unmerged() || !(is_full || is_replayed(&self.shared, &self.group)) {
                self.is_merge_waiting.store(false, Ordering::Relaxed);
                pause = if store.has_unmerged() { MERGE_RETRY } else { LEFT_EVERY };
                continue;
            }

            let (begun, ending) = (self.begun(), store.ending());
            let postponement = if is_full { Duration::ZERO } else { MERGE_POSTPONEMENT };
            let obstacle = store.merge_slots(postponement).await.unwrap_or_else(|error| {
                tracing::debug!(copyset = %self.shared.copyset, %error, "merges have to wait");
                Some(MergeObstacle::SlotInUse)
            });
            let is_waiting = obstacle == Some(MergeObstacle::Checkpoint);
            self.is_merge_waiting.store(is_waiting, Ordering::Relaxed);
            pause = match obstacle {
                None => LEFT_EVERY,
                Some(MergeObstacle::Postponed) => MERGE_POSTPONEMENT,
                Some(MergeObstacle::SlotInUse | MergeObstacle::Checkpoint) => MERGE_RETRY,
            };

            // While guests write, the next checkpoint comes anyway.
            let has_merged = store.ending() > ending;
            let is_idle = self.begun() == if has_merged { begun } else { merged_at };
            merged_at = self.begun();
            if (has_merged || is_waiting) && (is_idle || store.disk().slabs.full()) {
                let _guard = self.wait_for_turn(Instant::now()).await;
                if self.is_checkpoint_due() && self.group.save().await.is_err() {
                    return;
                }
            }
        }
    }

    /// Ends after a deletion, or once guests are about to need what discards and writes have left.
    async fn until_space_is_wanted(&self) {
        let Shared { store, freed, .. } = &*self.shared;
        while timeout(SPACE_LOOK_EVERY, freed.notified()).await.is_err() {
            if store.ending() > 0 && store.disk().slabs.needs_ending_slots() {
                return;
            }
        }
    }

    /// Ends after a checkpoint, or once writes to a full disk may be waiting for merges.
    async fn until_merges_are_due(&self) {
        let Shared { store, checkpointed, .. } = &*self.shared;
        while timeout(MERGE_RETRY, checkpointed.notified()).await.is_err() {
            if store.has_unmerged() && store.disk().slabs.full() {
                return;
            }
        }
    }

    fn is_checkpoint_due(&self) -> bool {
        self.shared.store.ending() > 0 || self.is_merge_waiting.load(Ordering::Relaxed)
    }

    fn begun(&self) -> u64 {
        self.shared.begun.load(Ordering::Acquire)
    }

    /// Waits until `at` and for other copysets, unless the disk needs the slots. Until the
    /// checkpoint, writes still take new slots for what the dropped maps shared.
    async fn wait_for_turn(&self, at: Instant) -> Option<MutexGuard<'_, ()>> {
        let mut guard = std::pin::pin!(async {
            tokio::time::sleep_until(at).await;
            self.server.freeing.lock().await
        });
        loop {
            let guard = timeout(FULL_LOOK_EVERY, &mut guard).await.ok();
            let slabs = &self.shared.store.disk().slabs;
            if guard.is_some() || slabs.full() || slabs.needs_ending_slots() {
                return guard;
            }
        }
    }
}
