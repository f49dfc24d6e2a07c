//! The tasks that store the large data of `pending_blobs`, and then queue the records that waited.
//!
//! Knows the blob store, no file. Several tasks store data at the same time, because each waits for
//! the disk to empty its cache.

use std::sync::Arc;

use super::state::Shared;
use crate::blob_store::BlobStore;

/// Tasks that store data.
pub(super) const TASKS: usize = 3;

/// Stores data until the log is closed and nothing waits any more, or the log has failed.
pub(super) async fn run(shared: Arc<Shared>, blob_store: Arc<dyn BlobStore>) {
    loop {
        // Made before the check, so that the end of the log is not missed.
        let more = shared.blob.notified();
        let (work, is_over) = {
            let mut state = shared.lock();
            (state.pending_blobs.take_work(), state.closing || state.failure.is_some())
        };
        if work.is_empty() {
            if is_over {
                return;
            }
            more.await;
            continue;
        }
        if shared.lock().pending_blobs.has_work() {
            shared.blob.notify_one();
        }

        let parts: Vec<_> = work
            .iter()
            .filter_map(|(_, command)| Some((command, command.blob_ref.range()?.clone())))
            .collect();
        for ((command, _), stored) in parts.iter().zip(blob_store.place(&parts).await) {
            command.blob_ref.settle(stored);
        }

        let mut state = shared.lock();
        for (group, _) in &work {
            for op in state.pending_blobs.leave(*group) {
                state.queue.push(op);
            }
        }
        shared.queued(state);
    }
}
