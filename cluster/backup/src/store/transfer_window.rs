//! Limits the bytes that all tasks have under way in one direction to one store, to what its line
//! carries in a few seconds.
//!
//! More would not be faster. It would only make each transfer longer, and with them the reads of
//! guests, which share the line.

use crate::{Error, Result};
use spline_types::lock::Mutex;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

/// The size at first and after a pause. Four eighths.
const START_BYTES: usize = 8 << 20;
/// At 50 ms for an eighth, this moves more than 1 GiB a second.
const BYTES_MAX: usize = 64 << 20;
/// A round of faster transfers doubles the size.
const FAST: Duration = Duration::from_secs(4);
/// A round of slower transfers halves it.
const SLOW: Duration = Duration::from_secs(12);

pub(super) struct TransferWindow {
    state: Mutex<State>,
    /// Held by the first in the queue, so that transfers start in the order in which they came.
    first: tokio::sync::Mutex<()>,
    freed: Notify,
    /// Ends the wait of the queue. Else each transfer would find out by itself that the store is
    /// away, one after the other.
    outage: watch::Sender<Option<Error>>,
}

struct State {
    size: usize,
    used: usize,
    /// Whether the last that asked for room got none. Only then does a fast transfer say something
    /// about the size.
    is_full: bool,
    last_success: Instant,
}

impl State {
    /// Takes room. A transfer that is alone always gets it.
    fn enter(&mut self, bytes: usize, now: Instant) -> bool {
        if self.used == 0 && now > self.last_success + SLOW {
            self.size = self.size.min(START_BYTES);
        }

        self.is_full = self.used > 0 && self.used + bytes > self.size;
        if !self.is_full {
            self.used += bytes;
        }
        !self.is_full
    }

    fn leave(&mut self, bytes: usize, took: Duration, is_ok: bool) {
        self.used -= bytes;
        if took > SLOW {
            self.size = self.size.saturating_sub(bytes / 2);
        } else if took < FAST && is_ok && self.is_full {
            self.size = (self.size + bytes).min(BYTES_MAX);
        }
    }
}

/// Is given back also if the transfer is dropped.
struct WindowPermit<'a> {
    window: &'a TransferWindow,
    bytes: usize,
    start: Instant,
    is_ok: bool,
}

impl Drop for WindowPermit<'_> {
    fn drop(&mut self) {
        self.window.state.lock().leave(self.bytes, self.start.elapsed(), self.is_ok);
        self.window.freed.notify_one();
    }
}

impl TransferWindow {
    pub(super) fn new() -> Self {
        let state =
            State { size: START_BYTES, used: 0, is_full: false, last_success: Instant::now() };
        Self {
            state: Mutex::new(state),
            first: tokio::sync::Mutex::default(),
            freed: Notify::new(),
            outage: watch::Sender::new(None),
        }
    }

    /// Executes a transfer when there is room for it.
    pub(super) async fn run<T>(
        &self,
        bytes: usize,
        transfer: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let mut outage = self.outage.subscribe();
        let mut room = tokio::select! {
            biased;
            _ = outage.changed() => {
                return Err(outage.borrow().clone().expect("only errors are sent"));
            }
            room = self.enter(bytes) => room,
        };

        let result = transfer.await;
        room.is_ok = result.is_ok();

        match &result {
            Ok(_) => self.state.lock().last_success = Instant::now(),
            Err(error @ Error::Unavailable(_)) if self.state.lock().last_success <= room.start => {
                self.outage.send_replace(Some(error.clone()));
            }
            Err(_) => (),
        }
        result
    }

    async fn enter(&self, bytes: usize) -> WindowPermit<'_> {
        let _first = self.first.lock().await;
        while !self.state.lock().enter(bytes, Instant::now()) {
            self.freed.notified().await;
        }
        WindowPermit { window: self, bytes, start: Instant::now(), is_ok: false }
    }
}
