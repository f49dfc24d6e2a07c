//! Takes space away from the transfers of a replica when guests or other transfers need it.
//!
//! Started by the list of copysets. Must not know: the network. It does not depend on items that
//! come or go, because the peer may hang. Invariants: `background_never_fills`,
//! `space_comes_back`.

use super::comparison::count_slots;
use super::pins::Pins;
use super::receiver::IncomingChunks;
use crate::state_machine::Shared;
use crate::store::slab::SLOT_BYTES;
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// Pause between two looks at a replica without transfers,
const IDLE_PAUSE: Duration = Duration::from_secs(1);
/// and at one with transfers.
const BUSY_PAUSE: Duration = Duration::from_millis(100);
/// Counting pinned slots takes at most one in so many parts of the time.
const COUNT_SHARE: u32 = 10;
/// A sender on a full disk lets writes wait until it has sent for this long. So each attempt gets
/// further.
const SENDING_MIN: Duration = Duration::from_secs(2);

/// Runs until the replica has stopped.
pub async fn supervise(shared: Arc<Shared>) {
    let work = async {
        loop {
            let is_receiving = look_at_incoming(&shared).await.unwrap_or_else(|error| {
                let copyset = shared.copyset;
                tracing::warn!(%copyset, %error, "could not drop the data of a transfer");
                false
            });

            let begun = Instant::now();
            let is_sending = look_at_outgoing(&shared).await;
            let pause = if is_receiving || is_sending { BUSY_PAUSE } else { IDLE_PAUSE };
            tokio::time::sleep(pause.max(begun.elapsed() * COUNT_SHARE)).await;
        }
    };
    let _: Option<()> = shared.stop.run_until_cancelled(work).await;
    shared.account.clear();
}

/// Returns whether the replica holds data of a transfer.
pub(super) async fn look_at_incoming(shared: &Shared) -> io::Result<bool> {
    let (account, number) = (&shared.account, shared.account.number);
    let has_queue = account.queue().has_queue(Instant::now());
    if has_queue && shared.store.ending() > 0 {
        shared.freed.notify_one();
    }

    // While it is held, a manifest is compared or adopted, or an item arrives and looks by itself.
    let Ok(mut incoming) = shared.incoming.try_lock() else { return Ok(true) };
    let is_admitted = account.queue().is_admitted(number);
    if !is_admitted {
        if incoming.is_empty() {
            return Ok(false);
        }
        let need = count_slots(&shared.store, &incoming).await;
        account.queue().note_leftovers(number, need, Instant::now());
    } else if incoming.is_empty() && incoming.position().is_none() {
        // The log has overtaken it.
        account.clear();
        return Ok(false);
    }

    let fill = shared.fill();
    let must_give_way = account.queue().must_give_way(number, fill, Instant::now());
    if must_give_way {
        give_way(shared, &mut incoming).await?;
    }
    Ok(!must_give_way)
}

/// Ends the transfer to a replica, and drops what has arrived.
pub(super) async fn give_way(shared: &Shared, incoming: &mut IncomingChunks) -> io::Result<()> {
    let account = &shared.account;
    let bytes = account.space().held;
    incoming.clear(&shared.store, &shared.dir).await?;
    account.queue().give_way(account.number, Instant::now());

    account.admission.dropped.inc();
    tracing::info!(
        copyset = %shared.copyset,
        bytes,
        "the data of an unfinished transfer is dropped, because its space is needed or its sender \
         is gone"
    );
    Ok(())
}

/// Returns whether the replica sends a transfer.
pub(super) async fn look_at_outgoing(shared: &Shared) -> bool {
    let transfers: Vec<Arc<Pins>> = shared.outgoing().iter().filter_map(Weak::upgrade).collect();
    let has_waiting_writes = shared.write_waits.swap(false, Ordering::Relaxed);

    for pins in &transfers {
        let has_sent = pins.sends_since.get().is_some_and(|at| at.elapsed() >= SENDING_MIN);
        let must_give_way = shared.starved.load(Ordering::Acquire)
            || (has_waiting_writes && has_sent)
            || holds_too_much(shared, pins).await;
        if must_give_way && !pins.is_empty() {
            pins.release();
            shared.account.admission.unpinned.inc();
        }
    }
    !transfers.is_empty()
}

/// Whether the disk is critical, and a sender keeps more old content than there is room left. One
/// that gave way for any old content would never end on such a disk.
async fn holds_too_much(shared: &Shared, pins: &Pins) -> bool {
    let fill = shared.fill();
    fill.is_critical() && pins.count_unshared().await * SLOT_BYTES > fill.room()
}
