//! Reports what the open file systems do, for `spline top`. Queries count as reads, and changes as
//! writes. A server without a file system makes no call.

use super::assignments::Assignments;
use crate::file_system::Status;
use spline_client::ClusterClient;
use spline_rpc::activity_reporter::{OFTEN, report_volumes};
use spline_rpc::mds as pb;
use std::time::{Duration, Instant};

/// Reports for as long as it is polled.
pub(super) async fn report(client: &ClusterClient, holder: &str, assignments: &Assignments) {
    let (mut previous, mut since) = (assignments.statuses(), Instant::now());
    let mut pause = OFTEN;
    loop {
        tokio::time::sleep(pause).await;
        let (statuses, now) = (assignments.statuses(), Instant::now());
        let volumes = Vec::from_iter(statuses.iter().map(|(name, status)| pb::VolumeActivity {
            name: name.clone(),
            ..between(previous.get(name), status, now - since)
        }));
        (previous, since) = (statuses, now);

        pause = if volumes.is_empty() {
            OFTEN
        } else {
            let report = pb::VolumesActivity { gateway: holder.to_owned(), volumes };
            report_volumes(&client.metadata_leader(), client.cluster_id().as_ref(), report).await
        };
    }
}

fn between(before: Option<&Status>, now: &Status, period: Duration) -> pb::VolumeActivity {
    let rate = |counter: fn(&Status) -> u64| {
        counter(now).saturating_sub(before.map_or(0, counter)) as f64 / period.as_secs_f64()
    };
    pb::VolumeActivity {
        iops: rate(|it| it.queries + it.changes),
        read_iops: rate(|it| it.queries),
        write_iops: rate(|it| it.changes),
        read_bytes_per_second: rate(|it| it.read_bytes) as u64,
        write_bytes_per_second: rate(|it| it.written_bytes) as u64,
        ..Default::default()
    }
}
