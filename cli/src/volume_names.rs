//! Names of volumes and snapshots, as people type them.

use crate::ui::output::Output;
use crate::ui::output::WrongUsage;
use spline_admin::MdsClient;
use spline_admin::volumes::{Filter, Volume};
use spline_types::{SnapshotName, VolumeName};

/// The volume that a name means, or whose snapshot it means.
pub(crate) fn volume_of(name: &VolumeName) -> VolumeName {
    name.snapshot().map_or_else(|| name.clone(), |(volume, _)| volume)
}

/// Reads `SNAPSHOT` or `VOLUME@SNAPSHOT`, which must belong to the same volume as `name`.
///
/// # Errors
/// What is wrong with the text.
pub(crate) fn sibling(name: &VolumeName, text: &str) -> Result<SnapshotName, WrongUsage> {
    let volume = volume_of(name);
    match text.split_once('@').unwrap_or(("", text)) {
        (of, snapshot) if of.is_empty() || of == volume.as_str() => {
            snapshot.parse().map_err(WrongUsage)
        }
        (_, snapshot) => Err(WrongUsage(format!(
            "both must belong to one volume, write {volume}@{snapshot}: value={text}"
        ))),
    }
}

/// Says that a name chooses no pool, if a new volume is the first whose name looks as if it did.
pub(crate) async fn warn_of_pool(client: &MdsClient, volume: &Volume, output: Output) {
    let Volume { name, pool, tenant, .. } = volume;
    // The names of a tenant's volumes must begin with its own.
    let is_chosen = |prefix: &str| prefix != pool.as_str() && prefix != tenant.as_str();
    let Some((prefix, _)) = name.split_once('/').filter(|(prefix, _)| is_chosen(prefix)) else {
        return;
    };
    // The volume is there, so a failure to list others only repeats the warning.
    let (next, _) = client.page(&Filter::default(), prefix.to_owned()).await.unwrap_or_default();
    if next.iter().filter(|volume| volume.name.starts_with(&format!("{prefix}/"))).count() < 2 {
        output.warn(&format!(
            "{prefix}/ is only a part of the volume's name, --pool chooses a pool: volume={name} \
             pool={pool}"
        ));
    }
}
