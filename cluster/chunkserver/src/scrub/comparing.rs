//! Compares a chunk with another replica while both go on applying the log.
//!
//! Called by [`super::Scrub`], which limits the time. Must not know: what follows from a difference.
//!
//! Two replicas can be compared only at one log position. So a difference counts only if the chunk did not change here between a position
//! that the peer had reached before it looked, and one that the peer had not passed after that (`replicas_identical`).

use crate::copyset::Copyset;
use crate::mend::Peek;
use crate::store::MapId;
use spline_raft::NodeId;
use std::time::Duration;

/// How often to check during the comparison whether the replicas can be compared.
const LOOK_AGAIN: Duration = Duration::from_millis(20);

/// Whether a peer has other data at the same log position. Waits until both can tell.
pub(super) async fn differs(copyset: &Copyset, chunk: MapId, peer: NodeId) -> bool {
    loop {
        let before = until_known(|| copyset.look(chunk)).await;
        let theirs = loop {
            let theirs = until_known(|| copyset.peek(peer, chunk)).await;
            if theirs.digest == before.digest {
                return false;
            }
            if theirs.progress.applied >= before.progress.begun {
                break theirs;
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        };
        let after = loop {
            let after = until_known(|| copyset.look(chunk)).await;
            if after.progress.applied >= theirs.progress.begun {
                break after;
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        };
        // Else it was written meanwhile.
        if after.digest == before.digest {
            return true;
        }
    }
}

async fn until_known<F: Future<Output = Option<Peek>>>(look: impl Fn() -> F) -> Peek {
    loop {
        match look().await {
            Some(peek) => return peek,
            None => tokio::time::sleep(LOOK_AGAIN).await,
        }
    }
}
