//! `spline fs tier`

use super::server;
use crate::flags::value;
use crate::ui::confirmation;
use crate::ui::output::{Output, counted, pairs};
use crate::ui::progress::{Interrupt, Progress, ProgressFlags, Unit};
use crate::ui::wait;
use anyhow::{Context, ensure};
use spline_admin::MdsClient;
use spline_admin::file_systems::FileSystem;
use spline_admin::states::TierMode;
use spline_admin::tiers::{Tier, TierChange};
use spline_types::{ByteSize, VolumeName, duration};
use std::time::Duration;

/// Which tier to show or change.
#[derive(clap::Args, Debug)]
pub(crate) struct TierFlags {
    /// The file system
    #[arg(value_parser = value::volume)]
    name: VolumeName,
    /// The backup store for its cold data [default: the only one]
    #[arg(long)]
    store: Option<String>,
    /// Data is cold when it was neither written nor fetched for so long. The oldest data leaves
    /// sooner if the volume is 80 % full [default: 7d]
    #[arg(long, value_name = "TIME", value_parser = seconds)]
    after: Option<Duration>,
    /// Dead objects stay for so long, which keeps backups valid. It can never be lowered
    /// [default: 7d]
    #[arg(long, value_name = "TIME", value_parser = seconds)]
    keep: Option<Duration>,
    /// Make the objects its own, after a restore from a cluster that is gone for good
    #[arg(long)]
    take_over: bool,
    /// Fetch all cold data, and end the tier
    #[arg(long, conflicts_with_all = ["store", "after", "keep", "take_over"])]
    off: bool,
    /// With --off: return at once, while the data comes back
    #[arg(long, requires = "off")]
    no_wait: bool,
    /// Do not ask
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    progress: ProgressFlags,
}

fn seconds(text: &str) -> Result<Duration, String> {
    let time = if text == "0" { Duration::ZERO } else { duration::parse(text)? };
    (time.subsec_nanos() == 0).then_some(time).ok_or_else(|| "write whole seconds".into())
}

pub(super) async fn run(
    client: &MdsClient,
    flags: TierFlags,
    output: Output,
) -> anyhow::Result<()> {
    let TierFlags { name, store, after, keep, take_over, off, no_wait, yes, progress } = flags;
    let before = client.file_system(&name).await?;
    let is_change = store.is_some() || after.or(keep).is_some() || take_over;

    let after = if off {
        server::ensure_running(client).await?;
        let begun = client.turn_tier_off(&name).await?;
        if no_wait { begun } else { await_fetch(client, &name, progress, output).await? }
    } else if is_change {
        let change = TierChange { store, after, keep, take_over };
        explain(&before, &change, yes, output)?;
        client.set_tier(&name, change).await?
    } else {
        before
    };
    output.print(&after, human)
}

/// Says what a new tier means, and asks a person.
fn explain(
    before: &FileSystem,
    change: &TierChange,
    yes: bool,
    output: Output,
) -> anyhow::Result<()> {
    if before.tier.as_ref().is_some_and(|tier| tier.mode == TierMode::On) {
        return Ok(());
    }
    let old_keep = before.tier.as_ref().map(|tier| Duration::from_secs(tier.keep_seconds));
    let keep = change.keep.or(old_keep).map_or("7d".to_owned(), duration::format);

    let mut notice = format!(
        "with a tier, the store has the only copy of the cold data of {}.\n\
         - The file system and its new snapshots can not be cloned or saved to a file.\n\
         - Its backups hold only the volume: names, attributes and hot data. Each is valid for \
         {keep}, and can be restored only in place of the original.\n\
         - While the store is away, cold files can not be read, and a full volume takes no writes.",
        before.name
    );
    if change.take_over {
        notice.push_str(
            "\n- If the original file system still exists anywhere, it will lose its cold data.",
        );
    }
    output.warn(&notice);

    confirmation::ask(yes, "Go on?")
}

/// Returns when the volume has all data.
async fn await_fetch(
    client: &MdsClient,
    name: &VolumeName,
    flags: ProgressFlags,
    output: Output,
) -> anyhow::Result<FileSystem> {
    let mut progress = Progress::new(format!("fetching {name}"), Unit::Bytes, flags, output);
    let (mut total, mut obstacle) = (0, String::new());
    let wait = async {
        loop {
            let file_system = client.file_system(name).await?;
            let Some(tier) = file_system.tier.as_ref().filter(|tier| tier.mode != TierMode::Off)
            else {
                return Ok(file_system);
            };
            ensure!(tier.mode == TierMode::Leaving, "the tier was turned on again: name={name}");

            let cold_bytes = tier.usage.as_ref().map_or(0, |usage| usage.cold_bytes);
            total = total.max(cold_bytes);
            progress.show(total - cold_bytes, Some(total));
            let now = if file_system.obstacle.is_empty() {
                &tier.obstacle
            } else {
                &file_system.obstacle
            };
            if !now.is_empty() && *now != obstacle {
                progress.clear();
                output.warn(&format!("the fetch waits: {now}"));
            }
            obstacle.clone_from(now);
            wait::pause().await;
        }
    };
    let ended = Interrupt::catch()?.or(wait).await;
    ended.with_context(|| format!("interrupted; the fetch goes on, see spline fs tier {name}"))?
}

fn human(FileSystem { name, tier, .. }: &FileSystem) -> String {
    match tier {
        Some(tier) => pairs(&rows(tier)),
        None => format!("no tier; add one with: spline fs tier {name} --store STORE"),
    }
}

/// The lines about a tier, also in `spline fs info`.
pub(super) fn rows(tier: &Tier) -> Vec<(&'static str, String)> {
    let time = |seconds| duration::format(Duration::from_secs(seconds));
    let Tier { store, after_seconds, keep_seconds, .. } = tier;
    let mut rows = vec![match &tier.mode {
        TierMode::On => (
            "tier",
            format!(
                "{store}, after {}; dead objects stay for {}",
                time(*after_seconds),
                time(*keep_seconds)
            ),
        ),
        TierMode::Leaving => ("tier", format!("{store}, ending: its data comes back")),
        _ => {
            ("tier", format!("{store}, off: the volume has all data, and the rest goes by itself"))
        }
    }];

    if tier.foreign {
        rows.push(("foreign", "the objects belong to the original, which may delete them".into()));
    }
    if let Some(usage) = &tier.usage {
        rows.push(("hot", ByteSize(usage.hot_bytes).to_string()));
        rows.push(("cold", ByteSize(usage.cold_bytes).to_string()));
        rows.push(("dead", ByteSize(usage.dead_bytes).to_string()));
        let objects = counted(usage.objects, "object");
        rows.push(("stored", format!("{} in {objects}", ByteSize(usage.stored_bytes))));
    }
    if !tier.obstacle.is_empty() {
        rows.push(("hindered", tier.obstacle.clone()));
    }
    rows
}
