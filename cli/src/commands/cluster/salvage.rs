//! `spline cluster salvage`

use crate::mds_connection::Caller;
use crate::ui::output::{counted, table};
use spline_admin::salvage::{Salvage, VolumeVerdict};
use spline_admin::states::{Verdict, VolumeState};
use spline_types::ByteSize;

/// What is to be salvaged.
#[derive(clap::Args, Debug)]
pub(crate) struct SalvageFlags {
    /// The chunkservers whose data is lost for good: their ids, or the names of their hosts
    #[arg(value_name = "ID|HOST")]
    chunkservers: Vec<String>,
    /// Do it. The chunkservers are banned: their data is never used again, even if they return
    #[arg(long, short)]
    yes: bool,
}

/// Prints the plan, or executes it.
///
/// # Errors
/// The metadata server's refusal, or that it does not answer.
pub(crate) async fn run(flags: &SalvageFlags, caller: &Caller) -> anyhow::Result<()> {
    let client = caller.connect().await?;
    let mut ids = Vec::new();
    for what in &flags.chunkservers {
        match what.parse() {
            Ok(id) => ids.push(id),
            Err(_) => ids
                .extend(client.disks(Some(what), None).await?.chunkservers.iter().map(|it| it.id)),
        }
    }

    let salvage = client.salvage(&ids, flags.yes).await?;
    caller.output.print(&salvage, |salvage| human(salvage, &ids))
}

/// The verdict of each volume.
pub(super) fn verdicts(volumes: &[VolumeVerdict]) -> String {
    if volumes.is_empty() {
        return "no volume has data in the copysets without a quorum\n".to_owned();
    }
    table(&["volume", "verdict", "missing"], &[], volumes.iter().map(row))
}

fn human(salvage: &Salvage, chunkservers: &[u32]) -> String {
    let Salvage { done, copysets, empty_copysets, volumes, .. } = salvage;
    let restarted = copysets - salvage.copysets_with_quorum;
    if *copysets == 0 {
        return "nothing to salvage: no copyset has lost its quorum with these chunkservers; see \
                spline cluster status"
            .to_owned();
    }

    let mut text = verdicts(volumes);
    let restart = if *done { "restart" } else { "would restart" };
    text.push('\n');
    if restarted > 0 {
        text += &format!(
            "copysets that {restart} from their last replica: {}; empty: {empty_copysets}\n",
            restarted - empty_copysets
        );
    }
    if let count @ 1.. = salvage.copysets_without_shards {
        text += &format!("copysets with too few shards for their coded data: {count}\n");
    }

    let ids = String::from_iter(chunkservers.iter().map(|id| format!(" {id}")));
    if !done {
        return format!(
            "{text}This is a plan. If one of the disks can be brought back, do that instead: it \
             loses nothing.\nTo ban them for good, and salvage: spline cluster salvage{ids} --yes"
        );
    }
    if volumes.iter().any(|volume| volume.verdict != Verdict::Intact) {
        text += "Volumes that are not intact are read-only now, and their guests get errors. For \
                 each: spline volume losses NAME\n";
    }
    if restarted > 0 {
        text += "Their data has one replica until it is rebuilt. ";
    }
    text + "Add disks if some are lacking, and watch: spline cluster status"
}

fn row(volume: &VolumeVerdict) -> Vec<String> {
    let name = match &volume.state {
        VolumeState::Trash => format!("{} (in the trash)", volume.name),
        VolumeState::Deleted => format!("{} (deleted, its snapshots)", volume.name),
        _ => volume.name.clone(),
    };
    let ranges = format!("{}, {}", counted(volume.ranges, "range"), ByteSize(volume.bytes));
    let missing = match &volume.verdict {
        Verdict::Intact => String::new(),
        Verdict::Lost => format!("data within {ranges}"),
        _ => format!("perhaps writes within {ranges}"),
    };
    vec![name, volume.verdict.to_string(), missing]
}
