//! Gives a volume to the export that waits for it.
//!
//! Called by `spline export take-over` and by libvirt's hook. Must not know where the guest runs:
//! the caller does.

use super::systemd_unit::Unit;
use crate::exports::nebd::status::Kind;
use crate::flags::GatewayAddress;
use crate::gateway_admin::{GatewayAdmin, TakeoverReport, TryAgain};
use crate::ui::output::Output;
use crate::ui::wait::Wait;
use std::path::Path;
use std::time::Duration;

/// How long a takeover is tried again: enough for a restart of the gateway, an election and a
/// lease.
const LIMIT: Duration = Duration::from_secs(60);

/// Takes the volume over, unless this host has it already, and prints the result.
///
/// # Errors
/// If no export waits here, a third host has the volume, or the gateway does not succeed in time.
pub(crate) async fn run(
    volume: &str,
    force: bool,
    at: &GatewayAddress,
    runtime_dir: &Path,
    output: Output,
) -> anyhow::Result<()> {
    let admin = GatewayAdmin::connect(&at.admin).await?;
    let wait = Wait::at_most(LIMIT);
    let taken = loop {
        match admin.take_over(volume, force).await {
            Err(error) if error.is::<TryAgain>() && wait.goes_on().await => {}
            outcome => break outcome?,
        }
    };
    for unit in [Kind::Nbd, Kind::Vhost]
        .into_iter()
        .filter_map(|kind| Unit::started(kind, volume, runtime_dir))
    {
        if let Err(error) = unit.end_migration() {
            output.warn(&format!("the export waits again if its service is restarted: {error:#}"));
        }
    }
    output.print(&taken, |TakeoverReport { volume, taken, epoch }| {
        let what = if *taken { "volume taken over" } else { "this host has the volume already" };
        format!("{what}: volume={volume} epoch={epoch}")
    })
}
