//! Notifies systemd's watchdog as long as the gateway makes progress.
//!
//! Started by the gateway. A hanging gateway would block its guests' requests for ever. So systemd
//! kills it after the limit, and nebds send their requests again to the next one. Must not know:
//! what a request is.

use crate::session::Order;
use crate::session::registry::Registry;
use futures_util::FutureExt;
use spline_process::watchdog::Watchdog;
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

/// Notifies `watchdog` until `gone`, as often as it needs and as long as there is [`progress`].
pub(crate) async fn feed(watchdog: Watchdog, registry: Arc<Registry>, gone: CancellationToken) {
    info!(limit = ?watchdog.limit(), "systemd's watchdog is active");
    // The first tick comes after one period, because systemd does not listen yet to a process that
    // is still receiving the handover.
    let mut ticks = interval_at(Instant::now() + watchdog.period(), watchdog.period());
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = gone.cancelled() => return,
            _ = ticks.tick() => {}
        }
        match timeout(watchdog.period(), progress(&registry)).await {
            Ok(()) => watchdog.feed(),
            Err(_) => {
                warn!(
                    period = ?watchdog.period(), "no progress, systemd's watchdog is not notified"
                )
            }
        }
    }
}

/// Returns when everything that a request needs has run since the call, and hangs if a part of it
/// hangs. This function defines progress: the runtime runs new tasks, and each link's task answers.
/// Requests that wait for the cluster or a disk do not count, because another gateway could not
/// answer them sooner.
pub(crate) async fn progress(registry: &Registry) {
    let _ = tokio::spawn(async {}.boxed()).await;
    for session in registry.sessions() {
        for orders in session.links_orders() {
            let (probe, answered) = oneshot::channel();
            if orders.send(Order::Probe(probe)).is_ok() {
                // A link that ends in the meantime does not answer, and need not.
                let _ = answered.await;
            }
        }
    }
}
