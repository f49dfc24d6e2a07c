//! Tells the metadata server what requests wait for, and which chunkservers are reached only
//! through a relay. Called by gateways and file servers. With nothing to tell, no call is made.

use crate::client::ClusterClient;
use crate::waiting_requests::VolumeWait;
use spline_rpc::activity_reporter::{WAIT_MIN, report_waits};
use spline_rpc::mds as pb;
use std::time::Duration;

/// How often the client looks, and reports if there is something.
const PERIOD: Duration = Duration::from_millis(500);
/// Most volumes, and most chunkservers, in a report. The status names fewer.
const NAMED_MAX: usize = 512;

impl ClusterClient {
    /// Reports for as long as it is polled. `refused` lists the volumes that `holder` can not open.
    pub async fn report_waits(&self, holder: &str, refused: impl Fn() -> Vec<pb::RefusedVolume>) {
        let mut is_listed = false;
        loop {
            tokio::time::sleep(PERIOD).await;
            let waits =
                self.waits().by_volume().into_iter().take_while(|wait| wait.time >= WAIT_MIN);
            let relayed = self.relayed().into_iter().map(|(target, relay)| pb::Relayed {
                chunkserver_id: target.get(),
                relay_id: relay.get(),
            });
            let report = pb::GatewayWaits {
                gateway: holder.to_owned(),
                waits: waits.take(NAMED_MAX).map(wait).collect(),
                relayed: relayed.take(NAMED_MAX).collect(),
                refused: refused(),
            };

            let has_any = !(report.waits.is_empty()
                && report.relayed.is_empty()
                && report.refused.is_empty());
            if std::mem::replace(&mut is_listed, has_any) || has_any {
                report_waits(&self.metadata_leader(), self.cluster_id().as_ref(), report).await;
            }
        }
    }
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
