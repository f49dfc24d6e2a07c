//! Whether a file server runs. Requests to one go by way of the metadata leader.

use crate::mds_connection::is_confined;
use crate::ui::wait::Wait;
use anyhow::ensure;
use spline_admin::MdsClient;
use spline_admin::file_systems::FileSystemDetails;
use spline_admin::states::ServerState;
use spline_types::VolumeName;
use std::time::Duration;

pub(super) const NO_SERVER: &str =
    "no file server runs; start one with: systemctl enable --now spline-fileserver";
/// Time in which a new metadata leader hears of the file servers that run.
const REPORT_LIMIT: Duration = Duration::from_secs(3);

pub(super) async fn inspect(
    client: &MdsClient,
    name: &VolumeName,
) -> anyhow::Result<FileSystemDetails> {
    ensure_running(client).await?;
    Ok(client.inspect_file_system(name).await?)
}

/// Refuses what would otherwise wait in vain.
pub(super) async fn ensure_running(client: &MdsClient) -> anyhow::Result<()> {
    if is_confined() {
        return Ok(());
    }
    let wait = Wait::at_most(REPORT_LIMIT);
    while !client.file_systems().await?.servers.iter().any(|server| server.state == ServerState::Up)
    {
        ensure!(wait.goes_on().await, NO_SERVER);
    }
    Ok(())
}
