//! The long poll by which a portal reports, and gets its orders.

use crate::ops::context::Context;
use crate::ops::soft_state::portal_registry::Poll;
use spline_metadata::MetaState;
use spline_metadata::record::Volume;
use spline_metadata::record::nvme::NvmeExport;
use spline_metadata::refusal::Refusal;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// How long a poll waits for news. Nothing wakes it for a maintenance or the silence of another
/// portal, so those take up to this long.
const HOLD: Duration = Duration::from_secs(1);
/// The same for a portal that waits to leave.
const HOLD_LEAVING: Duration = Duration::from_millis(100);

/// The answer to a poll.
pub(crate) struct Orders {
    /// A hash of the orders, so that the next leader need not send them again. Never 0.
    pub version: u64,
    /// Each export, and whether to serve it. Empty if the portal knows this version.
    pub exports: Vec<(Volume, NvmeExport, bool)>,
    pub may_leave: bool,
}

/// Notes what a portal says, and waits for its orders to change.
///
/// # Errors
/// `Unavailable` while the rows may be out of date. The portal then keeps what it has.
pub(crate) async fn poll(context: &Context, at: SocketAddr, poll: Poll) -> Result<Orders, Refusal> {
    let (known, start) = (poll.known_version, Instant::now());
    let hold = if poll.is_leaving { HOLD_LEAVING } else { HOLD };
    let wake = context.portals().hear(at, poll, start)?;
    context.may_decide().await?;

    loop {
        // A stall of this server must not count as the silence of portals.
        let (woken, now) = (wake.notified(), Instant::now().min(start + hold));
        let orders =
            context.meta_log.read(|state| orders(context, state, at, known, now)).await??;
        let left = hold.saturating_sub(start.elapsed());
        if orders.version != known || left.is_zero() {
            return Ok(orders);
        }
        let _ = tokio::time::timeout(left, woken).await;
    }
}

fn orders(
    context: &Context,
    state: &MetaState,
    at: SocketAddr,
    known: u64,
    now: Instant,
) -> Result<Orders, Refusal> {
    state.require_recovered()?;
    let mut portals = context.portals();
    portals.decide(state, at, now, context.clock.read().steady_ms);

    let order = |(id, export)| Some((state.volume(id)?, export, portals.ordered(id) == Some(at)));
    let all: Vec<(_, &NvmeExport, _)> = state.nvme().at(at).filter_map(order).collect();
    let mut hasher = DefaultHasher::new();
    for (volume, export, serve) in &all {
        (volume.name.as_str(), volume.size, export, serve).hash(&mut hasher);
    }
    let version = hasher.finish().max(1);
    portals.offer(at, version, now);

    let news = all.into_iter().filter(|_| version != known);
    let exports = news.map(|(volume, export, serve)| (volume.clone(), export.clone(), serve));
    Ok(Orders { version, exports: exports.collect(), may_leave: portals.may_leave(state, at, now) })
}
