//! Refuses to give up or erase disks that a quorum needs, and names the volumes that wait.

use crate::ui::output::list;
use anyhow::{bail, ensure};
use spline_admin::MdsClient;
use spline_admin::cluster::{ClusterStatus, Copyset};
use spline_admin::volumes::Filter;

/// Most volumes in a message.
const NAMED_MAX: usize = 10;

/// Before chunkservers are given up. Copysets in which no volume has data are no reason to refuse.
///
/// # Errors
/// If that would leave half of a copyset's members given up, while volumes are unavailable.
pub(crate) async fn ensure_quorums_stay(client: &MdsClient, ids: &[u32]) -> anyhow::Result<()> {
    let status = client.status().await?;
    let gone = status.chunkservers.iter().filter(|it| it.state == "gone").map(|it| it.id);
    let before = Vec::from_iter(gone);
    let after = [&before, ids].concat();

    let ends = |copyset: &&Copyset| has_quorum(copyset, &before) && !has_quorum(copyset, &after);
    let count = status.copysets.iter().filter(ends).count();
    if count > 0
        && let Some(volumes) = unavailable_volumes(client).await?
    {
        bail!(
            "{count} copysets would lose their quorum, and are then not rebuilt; bring a disk back, \
             or see what going on without them costs with spline cluster salvage, or add --force: \
             unavailable={volumes}"
        );
    }
    Ok(())
}

/// Before the stores of chunkservers are erased.
///
/// # Errors
/// If they have replicas of copysets that are unavailable.
pub(crate) async fn ensure_unneeded(
    client: &MdsClient,
    status: &ClusterStatus,
    ids: &[u32],
) -> anyhow::Result<()> {
    let waits = |copyset: &&Copyset| {
        copyset.state == "unavailable" && copyset.members.iter().any(|id| ids.contains(id))
    };
    let count = status.copysets.iter().filter(waits).count();
    ensure!(
        count == 0,
        "{count} copysets without a quorum wait for this disk; leave --wipe out to start it with \
         its data, or add --force to erase it: chunkservers={} unavailable={}",
        list(ids),
        unavailable_volumes(client).await?.as_deref().unwrap_or("none")
    );
    Ok(())
}

fn has_quorum(copyset: &Copyset, gone: &[u32]) -> bool {
    2 * copyset.members.iter().filter(|id| !gone.contains(id)).count() > copyset.members.len()
}

/// The names of the first ones; `None` if there is none.
async fn unavailable_volumes(client: &MdsClient) -> anyhow::Result<Option<String>> {
    let mut volumes = client.list(&Filter::default()).await?;
    volumes.retain(|volume| matches!(&*volume.health, "unavailable" | "unknown"));

    let named = list(&Vec::from_iter(volumes.iter().take(NAMED_MAX).map(|it| &it.name)));
    Ok(match volumes.len() {
        0 => None,
        1..=NAMED_MAX => Some(named),
        count => Some(format!("{named} and {} more", count - NAMED_MAX)),
    })
}
