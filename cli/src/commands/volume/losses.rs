//! `spline volume losses` and `accept-loss`

use crate::ui::output::{Output, table};
use spline_admin::MdsClient;
use spline_admin::mirrors::Mirror;
use spline_admin::salvage::Losses;
use spline_admin::states::{MirrorRole, MirrorState, Verdict};
use spline_admin::volumes::Volume;
use spline_types::VolumeName;

pub(super) async fn show(
    client: &MdsClient,
    name: &VolumeName,
    output: Output,
) -> anyhow::Result<()> {
    let is_file_system = is_file_system(client, name).await;
    let losses = client.losses(name).await?;
    if losses.verdict != Verdict::Intact {
        warn_of_standby(client, name, losses.accepted, output).await;
    }
    output.print(&losses, |losses| human(name, losses, is_file_system))
}

pub(super) async fn accept(
    client: &MdsClient,
    names: &[VolumeName],
    output: Output,
) -> anyhow::Result<()> {
    // So that a mistyped name changes nothing.
    for name in names {
        client.losses(name).await?;
    }

    let mut volumes = Vec::new();
    for name in names {
        if client.get(name).await?.overwrite.is_some_and(|mark| mark.in_doubt) {
            client.end_overwrite(name, None).await?;
        }
        volumes.push(client.accept_volume_loss(name).await?);
        warn_of_standby(client, name, true, output).await;
    }

    let text = String::from_iter(volumes.iter().map(accepted));
    match &volumes[..] {
        [only] => output.print(only, |_| text),
        all => output.print(&all, |_| text),
    }
}

fn accepted(volume: &Volume) -> String {
    let name = &volume.name;
    if !volume.is_file_system() {
        return format!(
            "{name} can be written; restart its exports, and check its file systems first\n"
        );
    }
    format!(
        "{name} can be written; its old mounts are stale: unmount them, mount it again if spline fs \
         check {name} finds no problem, and verify its files before you use them\n"
    )
}

/// Names the standby of a volume, unless rounds have gone on since its loss was accepted.
async fn warn_of_standby(
    client: &MdsClient,
    volume: &VolumeName,
    is_accepted: bool,
    output: Output,
) {
    let Some(Mirror { name, site, role, state, .. }) = client.mirror_of(volume).await else {
        return;
    };
    if role != MirrorRole::Standby && (!is_accepted || state == MirrorState::Paused) {
        output.warn(&format!(
            "the standby of {volume} at site {site} may be the better copy: look at it there with \
             spline mirror test {name} PREFIX; once the loss is accepted, the mirror stays paused \
             until spline mirror resume {name}, which replaces the standby"
        ));
    }
}

async fn is_file_system(client: &MdsClient, name: &VolumeName) -> bool {
    client.get(name).await.is_ok_and(|volume| volume.is_file_system())
}

fn human(name: &VolumeName, losses: &Losses, is_file_system: bool) -> String {
    let Losses { verdict, accepted, ranges } = losses;
    let lack = match verdict {
        Verdict::Intact => return format!("no salvage has cost {name} any data"),
        Verdict::Lost => "have lost",
        _ => "may have lost",
    };
    let rows = ranges.iter().map(|range| vec![range.offset.to_string(), range.length.to_string()]);
    let next = if *accepted {
        "This loss was accepted.".to_owned()
    } else if is_file_system {
        // Once the loss is accepted, any connection makes a server write to the volume.
        format!(
            "End its mounts with umount -f, and restore a backup. Or, if spline fs check {name} \
             finds no problem, go on with what is there: spline volume accept-loss {name}\n\
             That check proves only the metadata: any file may have such bytes."
        )
    } else {
        format!("Restore a backup, or go on with what is there: spline volume accept-loss {name}")
    };
    format!(
        "{}\nWithin these ranges, {name} and its snapshots {lack} acknowledged writes. Reads of \
         lost coded or damaged blocks fail; other lost bytes read as older data or zeros.\n{next}",
        table(&["offset", "length"], &[0, 1], rows)
    )
}
