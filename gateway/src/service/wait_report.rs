//! Tells the metadata server what guests wait for, and which chunkservers are reached only through
//! a relay. `spline cluster status` shows it.
//!
//! Started by the gateway. A gateway that has nothing to tell makes no call.

use crate::link::Links;
use spline_client::{ClusterClient, VolumeWait};
use spline_rpc::activity_reporter::{WAIT_MIN, report_waits};
use spline_rpc::mds as pb;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often the gateway looks, and reports if there is something.
const PERIOD: Duration = Duration::from_millis(500);
/// Most volumes, and most chunkservers, in a report. The status names fewer.
const NAMED_MAX: usize = 512;

/// Reports for as long as it is polled.
pub(crate) async fn report(gateway: String, client: ClusterClient, links: Arc<Links>) {
    let mut is_listed = false;
    loop {
        tokio::time::sleep(PERIOD).await;
        let waits = client.waits().by_volume().into_iter().take_while(|wait| wait.time >= WAIT_MIN);
        let relayed = client.relayed().into_iter().map(|(target, relay)| pb::Relayed {
            chunkserver_id: target.get(),
            relay_id: relay.get(),
        });
        let report = pb::GatewayWaits {
            gateway: gateway.clone(),
            waits: waits.take(NAMED_MAX).map(wait).collect(),
            relayed: relayed.take(NAMED_MAX).collect(),
            refused: refused(&links, Instant::now()),
        };

        let has_any =
            !(report.waits.is_empty() && report.relayed.is_empty() && report.refused.is_empty());
        if std::mem::replace(&mut is_listed, has_any) || has_any {
            report_waits(&client.metadata_leader(), client.cluster_id().as_ref(), report).await;
        }
    }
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

fn wait(VolumeWait { volume, time, copyset, silent }: VolumeWait) -> pb::VolumeWait {
    pb::VolumeWait {
        volume_id: volume.get(),
        waiting_ms: time.as_millis() as u64,
        copyset: copyset.map(|copyset| copyset.get()),
        chunkserver_id: silent.map_or(0, |silent| silent.chunkserver.get()),
        unreached: silent.is_some_and(|silent| silent.is_unreached),
    }
}
