//! `spline volume losses` and `accept-loss`

use crate::ui::output::{Output, table};
use spline_admin::MdsClient;
use spline_admin::salvage::Losses;
use spline_types::VolumeName;

pub(super) async fn show(
    client: &MdsClient,
    name: &VolumeName,
    output: Output,
) -> anyhow::Result<()> {
    output.print(&client.losses(name).await?, |losses| human(name, losses))
}

pub(super) async fn accept(
    client: &MdsClient,
    name: &VolumeName,
    output: Output,
) -> anyhow::Result<()> {
    let next = if client.get(name).await.is_ok_and(|volume| volume.is_file_system()) {
        format!("before you use it, run spline fs check {name}")
    } else {
        "restart its exports, and check its file systems first".to_owned()
    };
    output.print(&client.accept_volume_loss(name).await?, |_| {
        format!("{name} can be written; {next}")
    })
}

fn human(name: &VolumeName, Losses { verdict, accepted, ranges }: &Losses) -> String {
    let lack = match verdict.as_str() {
        "intact" => return format!("no salvage has cost {name} any data"),
        "lost" => "lack",
        _ => "may lack",
    };
    let rows = ranges.iter().map(|range| vec![range.offset.to_string(), range.length.to_string()]);
    let next = if *accepted {
        "This loss was accepted.".to_owned()
    } else {
        format!("Restore a backup, or go on with what is there: spline volume accept-loss {name}")
    };
    format!(
        "{}\nThese bytes of {name} and its snapshots {lack} acknowledged writes, and read as older \
         data or zeros.\n{next}",
        table(&["offset", "length"], &[0, 1], rows)
    )
}
