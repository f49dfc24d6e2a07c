//! `spline volume losses` and `accept-loss`

use crate::ui::output::{Output, table};
use spline_admin::MdsClient;
use spline_admin::salvage::Losses;
use spline_admin::states::Verdict;
use spline_types::VolumeName;

pub(super) async fn show(
    client: &MdsClient,
    name: &VolumeName,
    output: Output,
) -> anyhow::Result<()> {
    let is_file_system = is_file_system(client, name).await;
    output.print(&client.losses(name).await?, |losses| human(name, losses, is_file_system))
}

pub(super) async fn accept(
    client: &MdsClient,
    name: &VolumeName,
    output: Output,
) -> anyhow::Result<()> {
    let next = if is_file_system(client, name).await {
        format!(
            "its old mounts are stale: unmount them, mount it again if spline fs check {name} \
             finds no problem, and verify its files before you use them"
        )
    } else {
        "restart its exports, and check its file systems first".to_owned()
    };
    output.print(&client.accept_volume_loss(name).await?, |_| {
        format!("{name} can be written; {next}")
    })
}

async fn is_file_system(client: &MdsClient, name: &VolumeName) -> bool {
    client.get(name).await.is_ok_and(|volume| volume.is_file_system())
}

fn human(name: &VolumeName, losses: &Losses, is_file_system: bool) -> String {
    let Losses { verdict, accepted, ranges } = losses;
    let lack = match verdict {
        Verdict::Intact => return format!("no salvage has cost {name} any data"),
        Verdict::Lost => "lack",
        _ => "may lack",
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
        "{}\nThese bytes of {name} and its snapshots {lack} acknowledged writes, and read as older \
         data or zeros.\n{next}",
        table(&["offset", "length"], &[0, 1], rows)
    )
}
