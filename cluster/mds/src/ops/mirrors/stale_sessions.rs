//! Ends the sessions that keep a side from changing its role although no guest is left: the gateway
//! or its host has restarted, and no export has returned.
//!
//! Called when an operator asks for another role. Rounds do not need it.

use crate::ops::leadership::Leadership;
use crate::ops::soft_state::gateway_registry::GatewayRegistry;
use spline_metadata::record::mirrors::Mirror;
use spline_metadata::record::{Gateway, Volume};
use spline_metadata::refusal::Refusal;
use std::time::Instant;

/// Ends all sessions of a mirror's volumes if all are stale, and otherwise none. If a gateway does
/// not report, the other side is told the remedy.
pub(super) async fn end(leadership: &Leadership, mirror: &Mirror) -> Result<(), Refusal> {
    let (context, now) = (&leadership.context, Instant::now());
    let (open, is_exported) = context.meta_log.peek(|state| {
        let open = state.volumes_in(mirror).filter(|volume| volume.session.is_some());
        let is_exported = mirror.volumes.iter().any(|id| state.nvme().get(*id).is_some());
        (Vec::from_iter(open.cloned()), is_exported)
    });
    let is_expired = |volume: &Volume| {
        !volume.is_file_system() && context.leases().left(volume.id, volume.epoch, now).is_zero()
    };
    if open.is_empty() || is_exported || !open.iter().all(is_expired) {
        return Ok(());
    }

    let away = open.iter().find_map(|volume| {
        let gateway = &volume.session.as_ref()?.gateway;
        (!is_back(&context.gateways(), gateway, now)).then(|| {
            format!(
                "gateway {} does not report, and may still write {1}; start it, or if its host is \
                 gone for good, run at the primary: spline snapshot create {1}@last --force",
                gateway.id, volume.name
            )
        })
    });
    if let Some(why) = away {
        context.mirrors().of(mirror.id).obstacle = Some((why, now));
        return Ok(());
    }
    leadership.snapshots.take_if_silent(&open).await.map(drop)
}

/// Whether a gateway reports again. A reboot changes its place, so only its id and its host count.
fn is_back(registry: &GatewayRegistry, gateway: &Gateway, now: Instant) -> bool {
    let Some(live) = registry.live(now).find(|it| it.gateway.id == gateway.id) else {
        return false;
    };
    registry.recent(now).all(|it| it.gateway.id != gateway.id || it.location == live.location)
}
