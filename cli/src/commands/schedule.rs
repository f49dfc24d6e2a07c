//! `spline snapshot schedule` and `spline backup schedule`.
//!
//! Called by those commands. Must not know what a rule means: the metadata server reads it.

use crate::flags::attributes::SelectorFlags;
use crate::flags::value;
use crate::ui::output::{self, Output, WrongUsage, ago, or_dash, since_date, table, unix_ms};
use spline_admin::MdsClient;
use spline_admin::tasks::{GroupSchedule, Schedule};

/// Which schedule to set, or which ones to show.
#[derive(clap::Args, Debug)]
pub(crate) struct ScheduleFlags {
    /// The volume, unless --all, --prefix or --label is given. Without it, all schedules are shown
    volume: Option<String>,
    /// When to run and what to keep, such as `daily at 02:00 Europe/Berlin keep 7`,
    /// `mon-fri at 22:00 keep 10` or `monthly keep 12`; or `off`. Times without a zone are in UTC.
    /// Without a rule, the volume's schedule is shown
    rule: Vec<String>,
    /// For all volumes that have no such schedule of their own, also later ones
    #[arg(long, conflicts_with_all = ["prefix", "selectors"])]
    all: bool,
    /// As --all, but only for those whose names begin like this
    #[arg(long)]
    prefix: Option<String>,
    #[command(flatten)]
    labels: SelectorFlags,
}

/// `store` is `None` for snapshots, and empty for backups to a store that is not named.
pub(crate) async fn run(
    client: &MdsClient,
    args: ScheduleFlags,
    store: Option<String>,
    output: Output,
) -> anyhow::Result<()> {
    if args.all || args.prefix.is_some() || !args.labels.selectors.is_empty() {
        return run_for_group(client, args, store, output).await;
    }

    let volume = args.volume.as_deref().map(value::volume).transpose().map_err(WrongUsage)?;
    let volume = volume.map(|name| name.to_string()).unwrap_or_default();
    if args.rule.is_empty() {
        let mut found = client.schedules(volume.clone(), store.is_some()).await?;
        found.retain(|it| is_meant(&store, &it.store));
        let groups = if volume.is_empty() { groups(client, &store).await? } else { Vec::new() };
        return output.print(&found, |found| match &groups[..] {
            [] => list(found, unix_ms()),
            groups => format!("{}\n{}", list_groups(groups), list(found, unix_ms())),
        });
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

async fn run_for_group(
    client: &MdsClient,
    args: ScheduleFlags,
    store: Option<String>,
    output: Output,
) -> anyhow::Result<()> {
    let rule = Vec::from_iter(args.volume.into_iter().chain(args.rule)).join(" ");
    let (prefix, selectors) = (args.prefix.unwrap_or_default(), args.labels.selectors);
    if rule.is_empty() {
        let mut found = groups(client, &store).await?;
        let is_selected = |it: &GroupSchedule| {
            selectors.iter().all(|one| it.selectors.contains(&one.to_string()))
        };
        found.retain(|it| it.prefix.starts_with(&prefix) && is_selected(it));
        return output.print(&found, |found| list_groups(found));
    }

    let set = client.set_group_schedule(prefix, &selectors, store, rule).await?;
    output.print(&set, |set| match set {
        Some(_) => list_groups(set.as_slice()),
        None => "the group's schedule is off; what it has made stays".into(),
    })
}

fn is_meant(asked: &Option<String>, store: &str) -> bool {
    asked.as_ref().is_none_or(|asked| asked.is_empty() || asked == store)
}

async fn groups(client: &MdsClient, store: &Option<String>) -> anyhow::Result<Vec<GroupSchedule>> {
    let mut all = client.group_schedules(store.is_some()).await?;
    all.retain(|it| is_meant(store, &it.store));
    Ok(all)
}

fn makes(store: &str) -> String {
    if store.is_empty() { "snapshots".into() } else { format!("backups to {store}") }
}

fn list_groups(groups: &[GroupSchedule]) -> String {
    if groups.is_empty() {
        return "no group schedules".into();
    }
    let row = |it: &GroupSchedule| {
        let mut volumes = match it.uncovered {
            0 => it.volumes.to_string(),
            count => format!("{}, {count} still without a schedule", it.volumes),
        };
        if it.overridden > 0 {
            volumes += &format!(", without {} that follow another rule", it.overridden);
        }
        let labels = output::list(&it.selectors);
        vec![or_dash(&it.prefix), labels, makes(&it.store), it.rule.clone(), volumes]
    };
    table(&["prefix", "labels", "makes", "rule", "volumes"], &[], groups.iter().map(row))
}

fn list(schedules: &[Schedule], now_ms: u64) -> String {
    if schedules.is_empty() {
        return "no schedules".into();
    }
    let row = |it: &Schedule| {
        let rule = match it {
            Schedule { of_group: true, .. } => format!("{} (of a group)", it.rule),
            Schedule { of_operator: true, .. } => format!("{} (of an operator)", it.rule),
            _ => it.rule.clone(),
        };
        let next = match it.next_unix_ms.checked_sub(now_ms) {
            Some(ms) => format!("in {}", ago(ms).trim_end_matches(" ago")),
            None => "now".into(),
        };
        let next = if it.next_time.is_empty() { next } else { format!("{}, {next}", it.next_time) };
        let last =
            if it.last_unix_ms == 0 { "never".into() } else { since_date(it.last_unix_ms, now_ms) };
        let failed = if it.error.is_empty() { "" } else { ", failed: " };
        vec![it.volume.clone(), makes(&it.store), rule, next, last + failed + &it.error]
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
