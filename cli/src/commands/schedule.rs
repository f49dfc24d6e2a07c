//! `spline snapshot schedule` and `spline backup schedule`.
//!
//! Called by those commands. Must not know what a rule means: the metadata server reads it.

use crate::flags::value;
use crate::ui::output::{Output, ago, since_date, table, unix_ms};
use spline_admin::MdsClient;
use spline_admin::tasks::Schedule;
use spline_types::VolumeName;

/// Which schedule to set, or which ones to show.
#[derive(clap::Args, Debug)]
pub(crate) struct ScheduleFlags {
    /// The volume. Without it, the schedules of all volumes are shown
    #[arg(value_parser = value::volume)]
    volume: Option<VolumeName>,
    /// When to run and what to keep, such as `daily at 02:00 Europe/Berlin keep 7`,
    /// `mon-fri at 22:00 keep 10` or `monthly keep 12`; or `off`. Times without a zone are in UTC.
    /// Without a rule, the volume's schedule is shown
    rule: Vec<String>,
}

/// `store` is `None` for snapshots, and empty for backups to a store that is not named.
pub(crate) async fn run(
    client: &MdsClient,
    args: ScheduleFlags,
    store: Option<String>,
    output: Output,
) -> anyhow::Result<()> {
    let volume = args.volume.map(|name| name.to_string()).unwrap_or_default();
    if args.rule.is_empty() {
        let mut found = client.schedules(volume, store.is_some()).await?;
        found
            .retain(|it| store.as_ref().is_none_or(|store| store.is_empty() || *store == it.store));
        return output.print(&found, |found| list(found, unix_ms()));
    }
    let is_every_store = store.as_deref() == Some("");
    let set = client.set_schedule(volume.clone(), store, args.rule.join(" ")).await?;
    output.print(&set, |set| match set {
        Some(_) => list(set.as_slice(), unix_ms()),
        None if is_every_store => {
            format!("the schedules of {volume} are off for all stores; what they have made stays")
        }
        None => format!("the schedule of {volume} is off; what it has made stays"),
    })
}

fn list(schedules: &[Schedule], now_ms: u64) -> String {
    if schedules.is_empty() {
        return "no schedules".into();
    }
    let row = |it: &Schedule| {
        let makes = if it.store.is_empty() {
            "snapshots".into()
        } else {
            format!("backups to {}", it.store)
        };
        let next = match it.next_unix_ms.checked_sub(now_ms) {
            Some(ms) => format!("in {}", ago(ms).trim_end_matches(" ago")),
            None => "now".into(),
        };
        let next = if it.next_time.is_empty() { next } else { format!("{}, {next}", it.next_time) };
        let last =
            if it.last_unix_ms == 0 { "never".into() } else { since_date(it.last_unix_ms, now_ms) };
        let failed = if it.error.is_empty() { "" } else { ", failed: " };
        vec![it.volume.clone(), makes, it.rule.clone(), next, last + failed + &it.error]
    };
    let mut text =
        table(&["volume", "makes", "rule", "next", "last"], &[], schedules.iter().map(row));

    let stale: Vec<_> =
        schedules.iter().filter(|it| it.stale).map(|it| it.volume.as_str()).collect();
    if !stale.is_empty() {
        text += &format!(
            "\n\
             these rules come from a copy of the metadata, and delete nothing from before its \
             restore until you set them again: {}",
            stale.join(", ")
        );
    }
    text
}
