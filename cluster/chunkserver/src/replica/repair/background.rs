//! Repairs the known damaged blocks of a replica, and forgets those that were overwritten,
//! discarded or deleted. It keeps their list in a file.
//!
//! Started by the copyset. Must not know: who has found a block, who reads the list. Invariants:
//! `one_bad_block_is_one`.

use super::{Progress, REPLAY_LOOK_EVERY, RepairFailure, is_replayed, repair_once};
use crate::blocking::blocking;
use crate::replica::server_state::ServerState;
use crate::state_machine::Shared;
use crate::state_machine::findings_files::save_damage;
use crate::store::MapId;
use crate::store::chunk::PIECE_BLOCKS;
use crate::store::known_damage::{BlockState, BlockStates};
use spline_raft::Group;
use spline_types::{ChunkId, Level};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How often to look whether the chunks with damage have changed. That needs no disk.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Least time between two looks. A guest may write parts of damaged blocks all the time.
const LOOK_PAUSE: Duration = Duration::from_millis(20);
/// How often the peers are asked for blocks that one of them may have.
const RETRY: Duration = Duration::from_secs(2);
/// How often they are asked for blocks that none of them had. Reading a bad sector is slow.
const LOST_RETRY: Duration = Duration::from_secs(60);
/// Least time between two checkpoints for repairs. A lost slab needs a thousand repairs.
const SAVE_PAUSE: Duration = Duration::from_secs(1);

/// A chunk when its damaged blocks were last looked at.
struct Look {
    /// The last entry that was applied before.
    applied: u64,
    maps: Vec<MapId>,
    blocks: Vec<u32>,
    /// When to ask the peers again.
    retry_at: Instant,
}

struct Background {
    shared: Arc<Shared>,
    group: Group,
    server: Arc<ServerState>,
    looks: BTreeMap<ChunkId, Look>,
    /// What the file has.
    saved: BlockStates,
}

/// Runs for as long as the replica does.
pub async fn repair_known(shared: Arc<Shared>, group: Group, server: Arc<ServerState>) {
    let saved = shared.store.damage().all();
    let mut task = Background { shared, group, server, looks: BTreeMap::new(), saved };
    loop {
        let has_damage = task.look().await;
        task.save().await;

        let noted = task.shared.store.damage().noted();
        if has_damage {
            sleep(LOOK_PAUSE).await;
            let _ = timeout(LOOK_EVERY, noted).await;
        } else {
            noted.await;
        }
    }
}

/// Makes repairs durable. A restart would otherwise bring the damage back, and by then the peers
/// may lag. Runs until the replica has stopped.
pub async fn save_repairs(shared: Arc<Shared>, group: Group) {
    loop {
        shared.restored.notified().await;
        // The first call may only wait for a checkpoint that began before the repair.
        if group.save().await.is_err() || group.save().await.is_err() {
            return;
        }
        sleep(SAVE_PAUSE).await;
    }
}

impl Background {
    /// Returns whether there was anything to look at.
    async fn look(&mut self) -> bool {
        let mut chunks = BTreeMap::<ChunkId, BTreeMap<u32, BlockState>>::new();
        for ((chunk, block), state) in self.shared.store.damage().all() {
            chunks.entry(chunk).or_default().insert(block, state);
        }
        self.looks.retain(|chunk, _| chunks.contains_key(chunk));

        // Until then a later entry may explain a mismatch.
        while !chunks.is_empty() && !is_replayed(&self.shared, &self.group) {
            sleep(REPLAY_LOOK_EVERY).await;
        }
        for (chunk, blocks) in &chunks {
            self.look_at(*chunk, blocks).await;
        }
        !chunks.is_empty()
    }

    async fn look_at(&mut self, chunk: ChunkId, blocks: &BTreeMap<u32, BlockState>) {
        let shared = &self.shared;
        let applied = Progress::of(shared, &self.group.status()).applied;
        let installs = shared.installs.load(Ordering::Acquire);
        let changed = shared.changed(chunk);
        let mut maps = shared.store.keys_of(chunk);
        maps.retain(|map| shared.keeps(*map));

        let last = self.looks.remove(&chunk).filter(|last| Instant::now() < last.retry_at);
        let mut left = Vec::new();
        let mut pause = LOST_RETRY;
        for (&block, &known) in blocks {
            let seen = last.as_ref().filter(|last| last.blocks.binary_search(&block).is_ok());
            let is_as_seen = seen.is_some_and(|last| {
                last.maps == maps && changed[(block / PIECE_BLOCKS) as usize] <= last.applied
            });

            let mut state = Some(known);
            if !is_as_seen {
                state = self.settle(&maps, block, seen.is_some() && known.is_lost()).await;
                // A replica transfer may have brought other maps, with damage.
                if shared.installs.load(Ordering::Acquire) != installs || installs % 2 == 1 {
                    return;
                }
                shared.store.damage().update(chunk, block, state);
            }

            if let Some(state) = state {
                left.push(block);
                pause = if state.is_lost() { pause } else { RETRY };
            }
        }

        let retry_at = Instant::now() + pause;
        let retry_at = last.map_or(retry_at, |last| last.retry_at.min(retry_at));
        self.looks.insert(chunk, Look { applied, maps, blocks: left, retry_at });
    }

    /// Repairs a block in all maps, unless it `is_lost`. Returns `None` if all have it sound.
    async fn settle(&self, maps: &[MapId], block: u32, is_lost: bool) -> Option<BlockState> {
        let Self { shared, group, server, .. } = self;
        let mut worst = None;
        for &key in maps {
            let Some(map) = shared.store.get(key) else { continue };
            let outcome = match map.verify(block..block + 1).await {
                Ok(damaged) if damaged.is_empty() => Ok(()),
                Ok(_) if is_lost => Err(RepairFailure::NoSource),
                Ok(_) => repair_once(shared, group, server, key, block).await,
                Err(_) => Err(RepairFailure::NotYet),
            };
            worst = worst.max(outcome.err().map(|failure| failure.state_in(key)));
        }
        worst
    }

    async fn save(&mut self) {
        let blocks = self.shared.store.damage().all();
        if blocks == self.saved || self.shared.level() < Level::MAJORITY_REPAIR {
            return;
        }

        let dir = self.shared.dir.clone();
        match blocking(move || save_damage(&dir, &blocks).map(|()| blocks)).await {
            Ok(blocks) => self.saved = blocks,
            // The next look tries again, and the blocks stay marked without the file.
            Err(error) => tracing::debug!(%error, "cannot save the list of damaged blocks"),
        }
    }
}
