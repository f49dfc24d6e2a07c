//! An operator's requests to the server of a file system. Each opens it, if it is closed.

use super::list::NO_SERVER;
use crate::mds_connection;
use anyhow::{Context, ensure};
use spline_admin::MdsClient;
use spline_fileclient::{Admin, Locator};
use spline_files::Info;
use spline_types::VolumeName;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Longer than a change of the server, with its grace period.
const ANSWER_LIMIT: Duration = Duration::from_secs(20);
/// Time in which a new metadata leader hears of the file servers that run.
const REPORT_LIMIT: Duration = Duration::from_secs(3);
/// Time between two calls while waiting for that.
const ASK_EVERY: Duration = Duration::from_millis(100);

pub(super) async fn info(client: &MdsClient, name: &VolumeName) -> anyhow::Result<Info> {
    in_time(name, async { Ok(connect(client, name).await?.info().await?) }).await
}

/// Returns the number of mounts.
pub(super) async fn evict(
    client: &MdsClient,
    name: &VolumeName,
    host: &str,
) -> anyhow::Result<u32> {
    in_time(name, async { Ok(connect(client, name).await?.evict(host).await?) }).await
}

/// Refuses what would otherwise wait in vain.
pub(super) async fn ensure_reachable(client: &MdsClient) -> anyhow::Result<()> {
    let deadline = Instant::now() + REPORT_LIMIT;
    while !client.file_systems().await?.servers.iter().any(|server| server.state == "up") {
        ensure!(Instant::now() < deadline, NO_SERVER);
        sleep(ASK_EVERY).await;
    }
    mds_connection::prepare_data_path(client).await
}

async fn connect(client: &MdsClient, name: &VolumeName) -> anyhow::Result<Admin> {
    ensure_reachable(client).await?;
    let mut locator = Locator::find(client.addresses().to_vec(), name.as_str()).await?;
    Ok(Admin::connect(&mut locator).await?)
}

async fn in_time<T>(
    name: &VolumeName,
    request: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    timeout(ANSWER_LIMIT, request).await.ok().with_context(|| {
        format!("no file server answers, see spline status: name={name} waited={ANSWER_LIMIT:?}")
    })?
}
