//! Keeps the flusher behind the log. A leader may apply a change that only its followers have
//! synced, but must not write it yet (`log_before_chunk`).

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::Notify;

/// The holds of one disk.
#[derive(Default)]
pub(super) struct Holds {
    open: Mutex<OpenHolds>,
    dropped: Notify,
}

#[derive(Default)]
struct OpenHolds {
    numbers: BTreeSet<u64>,
    last: u64,
}

/// Until it is dropped, nothing that is put into the write buffer or the checksums is written.
pub struct Hold(Arc<Holds>, u64);

impl Drop for Hold {
    fn drop(&mut self) {
        self.0.open().numbers.remove(&self.1);
        self.0.dropped.notify_waiters();
    }
}

impl Holds {
    pub(super) fn add(self: &Arc<Self>) -> Hold {
        let mut open = self.open();
        open.last += 1;
        let number = open.last;
        open.numbers.insert(number);
        Hold(Arc::clone(self), number)
    }

    /// Waits for the holds that exist now, but not for later ones. Must be called between taking
    /// data from memory and writing it.
    pub(super) async fn released(&self) {
        let last = self.open().last;
        loop {
            // Made before the check, so that no drop is missed.
            let dropped = self.dropped.notified();
            if self.open().numbers.first().is_none_or(|first| *first > last) {
                return;
            }
            dropped.await;
        }
    }

    fn open(&self) -> MutexGuard<'_, OpenHolds> {
        self.open.lock().expect("no panic under the lock")
    }
}
