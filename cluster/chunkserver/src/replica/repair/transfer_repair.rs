//! Repairs the damaged blocks that a replica transfer is about to send.
//!
//! A new replica would get the damage. After two such transfers, the damage of one disk would be on
//! all three. A receiver that has the blocks keeps them, and the sender repairs from it later.

use super::{LOOK_EVERY, RepairFailure, is_replayed, repair_range};
use crate::replica::server_state::ServerState;
use crate::state_machine::Shared;
use crate::state_machine::transfer::{DamagedPiece, RepairOutcome};
use spline_raft::Group;
use spline_types::ChunkId;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

/// How long transfers to new replicas wait for a peer that may have the blocks and restarts.
const PEER_WAIT: Duration = Duration::from_secs(30);
/// A transfer that waits asks again within this time. Later damage gets a wait of its own.
const ASK_AGAIN_LIMIT: Duration = Duration::from_secs(120);
/// How long a transfer waits for a replay that stands still. Its receiver may be needed for the
/// quorum that lets it go on.
const REPLAY_WAIT: Duration = Duration::from_secs(1);

/// Serves the transfers of a replica, for as long as it runs.
pub async fn repair_outgoing(shared: Arc<Shared>, group: Group, server: Arc<ServerState>) {
    let (orders, mut pieces) = mpsc::channel(1);
    shared.repairer.get_or_init(|| orders);
    shared.unapplied.get_or_init(|| group.unapplied_log());

    let mut waits_since = None;
    loop {
        let Ok(Some(piece)) = timeout(ASK_AGAIN_LIMIT, pieces.recv()).await else {
            waits_since = None;
            continue;
        };
        let DamagedPiece { chunk, blocks, outcome } = piece;
        let mut may_wait = || {
            // Of two voters, the other one is the receiver, or needed to add it. Guests may need a
            // receiver that votes.
            let voters = group.status().voters;
            voters.len() > 2
                && !group.awaiting_snapshot().iter().any(|receiver| voters.contains(receiver))
                && waits_since.get_or_insert_with(|| announce_wait(&shared)).elapsed() < PEER_WAIT
        };

        let found = match repair_piece(&shared, &group, &server, chunk, blocks).await {
            Ok(()) => RepairOutcome::Repaired,
            Err(RepairFailure::NotYet | RepairFailure::Unreachable) if may_wait() => {
                RepairOutcome::Postponed
            }
            Err(_) => {
                tracing::warn!(
                    copyset = %shared.copyset,
                    %chunk,
                    "a replica transfer sends damaged blocks, which no peer can repair now"
                );
                RepairOutcome::Failed
            }
        };
        // The transfer may have ended.
        let _ = outcome.send(found);
    }
}

fn announce_wait(shared: &Shared) -> Instant {
    tracing::warn!(
        copyset = %shared.copyset,
        limit = ?PEER_WAIT,
        "damaged blocks are not copied to a peer until they are repaired; start the chunkservers \
         that are down"
    );
    Instant::now()
}

/// Repairs these blocks in all maps of a chunk, because a transfer sends their shared slots once.
async fn repair_piece(
    shared: &Arc<Shared>,
    group: &Group,
    server: &ServerState,
    chunk: ChunkId,
    blocks: Range<u32>,
) -> Result<(), RepairFailure> {
    // Until then blocks may only be torn.
    if !wait_for_replay(shared, group).await {
        tracing::warn!(
            copyset = %shared.copyset,
            %chunk,
            "blocks are copied before the log is replayed, and may arrive damaged: run spline \
             cluster scrub"
        );
        return Err(RepairFailure::NoSource);
    }

    let mut failure = None;
    for key in shared.store.keys_of(chunk) {
        failure = failure.max(repair_range(shared, group, server, key, blocks.clone()).await.err());
    }
    failure.map_or(Ok(()), Err)
}

/// Waits as long as the replay of the log makes progress. Returns whether it has ended.
async fn wait_for_replay(shared: &Shared, group: &Group) -> bool {
    let mut last = (None, Instant::now());
    loop {
        let status = group.status();
        if is_replayed(shared, group) {
            return true;
        }
        if status.applied != last.0 {
            last = (status.applied, Instant::now());
        } else if last.1.elapsed() > REPLAY_WAIT {
            return false;
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}
