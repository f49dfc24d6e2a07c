//! Relays the connection of a gateway or a worker to a chunkserver that it can not reach itself.
//!
//! Called by the service. The caller gains no rights: the target authenticates it as if it had
//! connected directly. Invariants: `bounded`.

use crate::metrics::Metrics;
use crate::replica::copyset::host_of;
use crate::replica::registry::Copysets;
use crate::service::rights::Rights;
use spline_types::{ChunkserverId, TenantId};
use spline_wire::{Frame, FrameReceiver, FrameSender, WireError, relay};
use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Most connections that are relayed at once. Each takes two file descriptors.
const RELAYS_MAX: i64 = 512;
/// Most of them for one tenant.
const TENANT_RELAYS_MAX: usize = RELAYS_MAX as usize / 4;

/// The relays that each tenant has left.
#[derive(Default)]
pub(crate) struct TenantRelays(Mutex<HashMap<TenantId, Arc<Semaphore>>>);

impl TenantRelays {
    fn take(&self, tenant: TenantId) -> Option<OwnedSemaphorePermit> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let left = all.entry(tenant).or_insert_with(|| Arc::new(Semaphore::new(TENANT_RELAYS_MAX)));
        Arc::clone(left).try_acquire_owned().ok()
    }
}

/// Answers a request for a relay, and relays until either side ends.
///
/// # Errors
/// As [`relay::serve`].
pub(crate) async fn serve(
    request: &Frame,
    (sender, receiver): (&FrameSender, FrameReceiver),
    (caller, rights): (IpAddr, Rights),
    copysets: &Copysets,
    metrics: &Metrics,
    tenants: &TenantRelays,
) -> Result<(), WireError> {
    let share = if let Rights::Tenant(tenant) = rights { Some(tenants.take(tenant)) } else { None };
    let target = if metrics.relays.inc() < RELAYS_MAX && !matches!(share, Some(None)) {
        target(request, rights, copysets)
    } else {
        Err(format!(
            "it relays too many connections: limit={RELAYS_MAX} tenant_limit={TENANT_RELAYS_MAX}"
        ))
    };
    let ended =
        relay::serve(sender, receiver, target, (rights != Rights::All).then_some(caller)).await;
    metrics.relays.dec();
    ended
}

fn target(request: &Frame, rights: Rights, copysets: &Copysets) -> Result<SocketAddr, String> {
    if matches!(rights, Rights::Chunkserver(_) | Rights::Mds) {
        return Err("only gateways and workers are relayed".to_owned());
    }
    let id = ChunkserverId::new(relay::target_of(request).unwrap_or_default());
    let server = copysets.server();
    let is_peer = id.get() != server.identity.party.id
        && copysets.all().iter().any(|(_, copyset)| copyset.is_shared_with(id));
    let address = server.book.load().get(&host_of(id)).map(|address| address.socket);
    address
        .filter(|_| is_peer)
        .ok_or_else(|| format!("it shares no copyset with that one: chunkserver={id}"))
}
