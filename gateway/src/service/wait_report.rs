//! Tells the metadata server what guests wait for, and which chunkservers are reached only through
//! a relay. `spline cluster status` shows it.
//!
//! Started by the gateway. A gateway that has nothing to tell makes no call.

use crate::link::Links;
use spline_client::ClusterClient;
use spline_rpc::activity_reporter::WAIT_MIN;
use spline_rpc::mds as pb;
use std::sync::Arc;
use std::time::Instant;

/// Reports for as long as it is polled.
pub(crate) async fn report(gateway: String, client: ClusterClient, links: Arc<Links>) {
    client.report_waits(&gateway, || refused(&links, Instant::now())).await;
}

fn refused(links: &Links, now: Instant) -> Vec<pb::RefusedVolume> {
    let mut all = links.refusals.all(now);
    all.retain(|name, it| {
        it.last >= it.since + WAIT_MIN && links.registry.engines().is_of_cluster(name)
    });

    let told = all.into_iter().map(|(name, it)| pb::RefusedVolume {
        name: name.to_string(),
        waiting_ms: (now - it.since).as_millis() as u64,
        reason: it.reason,
    });
    told.collect()
}
