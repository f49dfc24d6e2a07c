//! Which carriers this process may use: those that the cluster allows, unless they have just failed
//! on the way to a host.
//!
//! The metadata server's word is not stored. Until it comes, a process uses TCP.

mod failures;

use crate::{Carrier, metrics};
use failures::Failures;
use spline_types::lock::Mutex;
use std::net::IpAddr;
use std::sync::LazyLock;
use std::time::Instant;
use tokio::sync::watch;

/// What the cluster allows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Allowed {
    /// Within a host.
    pub shared_memory: bool,
    /// Between hosts.
    pub rdma: bool,
}

impl Allowed {
    /// Whether that includes this carrier.
    pub fn has(self, carrier: Carrier) -> bool {
        match carrier {
            Carrier::Tcp => true,
            Carrier::SharedMemory => self.shared_memory,
            Carrier::Rdma => self.rdma,
        }
    }
}

/// A carrier from this host to another, or to itself.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Path {
    /// The carrier.
    pub carrier: Carrier,
    /// This host's address.
    pub here: IpAddr,
    /// The peer's.
    pub there: IpAddr,
}

static ALLOWED: LazyLock<watch::Sender<Allowed>> = LazyLock::new(watch::Sender::default);
static FAILURES: LazyLock<Mutex<Failures>> = LazyLock::new(Mutex::default);

/// Takes the metadata server's word. Turning a carrier off and on forgets its failures, so an
/// operator need not wait after a repair.
pub fn allow(allowed: Allowed) {
    ALLOWED.send_if_modified(|known| {
        FAILURES.lock().keep(|path| allowed.has(path.carrier));
        std::mem::replace(known, allowed) != allowed
    });
}

/// Whether the cluster allows a carrier.
pub fn is_allowed(carrier: Carrier) -> bool {
    ALLOWED.borrow().has(carrier)
}

/// Waits until it does so no longer.
pub async fn forbidden(carrier: Carrier) {
    // The sender is never dropped.
    let _ = ALLOWED.subscribe().wait_for(|allowed| !allowed.has(carrier)).await;
}

/// Waits until a path may be tried.
pub async fn usable(path: Path) {
    let mut setting = ALLOWED.subscribe();
    loop {
        let _ = setting.wait_for(|allowed| allowed.has(path.carrier)).await;
        let Some(pause) = FAILURES.lock().pause_left(path, Instant::now()) else { return };
        // Any change: it may have been turned off and on before this task runs.
        let _ = tokio::time::timeout(pause, setting.changed()).await;
    }
}

/// Waits until the cluster allows other carriers than now.
pub async fn changed() {
    let _ = ALLOWED.subscribe().changed().await;
}

/// Gives a path up for a while. `reason` names the remedy, if there is one.
pub fn note_failure(path: Path, reason: &str) {
    if !is_allowed(path.carrier) {
        return;
    }
    let Some(pause) = FAILURES.lock().note_failure(path, reason, Instant::now()) else { return };
    metrics::count_failures(path.carrier, 1);
    let (carrier, peer) = (path.carrier.name(), path.there);
    tracing::warn!(carrier, %peer, reason, ?pause, "a carrier can not be used, TCP takes its place");
}

/// Notes that a path works.
pub fn note_success(path: Path) {
    FAILURES.lock().note_success(path, Instant::now());
}

/// The paths that are given up now, each with the reason.
pub fn failures() -> Vec<(Path, String)> {
    FAILURES.lock().current(Instant::now())
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[tokio::test]
    async fn off_and_on_ends_the_pause_of_a_task_that_has_not_seen_it_off() {
        let address = [10, 0, 0, 1].into();
        let path = Path { carrier: Carrier::Rdma, here: address, there: address };
        let on = Allowed { shared_memory: false, rdma: true };
        allow(on);
        note_failure(path, "broken");
        let mut waiting = std::pin::pin!(usable(path));
        assert_eq!(waiting.as_mut().now_or_never(), None);

        allow(Allowed::default());
        allow(on);
        assert_eq!(waiting.now_or_never(), Some(()));
    }
}
