//! `spline snapshot …`
//!
//! Called by `main`. Must not know generated types, or how a snapshot is cut.

mod diff;

use crate::flags::attributes::{LabelFlags, SelectorFlags};
use crate::flags::value;
use crate::mds_connection::Caller;
use crate::ui::confirmation::ask;
use crate::ui::exit_status;
use crate::ui::output::{Output, labels, since_date, table, unix_ms};
use crate::ui::progress::{Interrupt, Progress, ProgressFlags, Unit};
use crate::ui::wait;
use crate::volume_names::{sibling, volume_of};
use anyhow::Context;
use spline_admin::MdsClient;
use spline_admin::snapshots::{Cut, DeletedSnapshot, Snapshot};
use spline_admin::volumes::Volume;
use spline_types::{ByteSize, LabelChange, VolumeName};
use std::time::{Duration, Instant};

/// A rollback that takes longer is held up by more than an election.
const SLOW: Duration = Duration::from_secs(15);

/// Commands on snapshots.
#[derive(clap::Subcommand, Debug)]
pub(crate) enum SnapshotCommand {
    /// Keep the content that volumes have now, also while guests write. Several volumes are cut at
    /// one point, or not at all
    #[command(after_help = "Examples:\n  \
                            spline snapshot create vm1@monday\n  \
                            spline snapshot create db-data@a db-log@a")]
    Create {
        /// The new snapshots
        #[arg(required = true, value_name = "VOLUME@SNAPSHOT", value_parser = value::snapshot)]
        names: Vec<VolumeName>,
        /// Take a volume from a gateway that does not respond; only if that host is gone for good
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        labels: LabelFlags,
        /// Changes nothing: it is ready when the command returns
        #[arg(long)]
        no_wait: bool,
    },
    /// List snapshots, the oldest of each volume first
    #[command(alias = "list", after_help = "Example:\n  spline snapshot ls vm1")]
    Ls {
        /// Only those of this volume
        #[arg(value_parser = value::volume)]
        volume: Option<VolumeName>,
        /// Also hidden ones, which live only as long as a clone, a task or an export needs them
        #[arg(long, short)]
        all: bool,
        #[command(flatten)]
        labels: SelectorFlags,
    },
    /// List the ranges in which a snapshot may differ from an older one, and their sum. No data is
    /// read
    #[command(after_help = "Examples:\n  \
                            spline snapshot diff vm1@tuesday --from monday\n  \
                            spline snapshot diff vm1@tuesday --from monday --json | jq .changed_bytes")]
    Diff(diff::Diff),
    /// Set and remove labels of a snapshot
    #[command(after_help = "Example:\n  spline snapshot label vm1@monday checked=yes ticket-")]
    Label {
        /// The snapshot
        #[arg(value_name = "VOLUME@SNAPSHOT", value_parser = value::snapshot)]
        name: VolumeName,
        /// KEY=VALUE sets a label, KEY- removes it
        #[arg(required = true, value_name = "CHANGE", value_delimiter = ',')]
        changes: Vec<LabelChange>,
    },
    /// Delete snapshots. Their clones and exports go on working, and keep the space until they end
    #[command(after_help = "Example:\n  spline snapshot rm vm1@monday")]
    Rm {
        /// The snapshots
        #[arg(required = true, value_name = "VOLUME@SNAPSHOT", value_parser = value::snapshot)]
        names: Vec<VolumeName>,
        /// Do not ask for confirmation at a terminal
        #[arg(long, short)]
        yes: bool,
    },
    /// Delete all snapshots of a volume
    #[command(after_help = "Example:\n  spline snapshot purge vm1")]
    Purge {
        /// The volume
        #[arg(value_parser = value::volume)]
        volume: VolumeName,
        /// Do not ask for confirmation at a terminal
        #[arg(long, short)]
        yes: bool,
    },
    /// Rename a snapshot
    #[command(after_help = "Example:\n  spline snapshot rename vm1@monday vm1@golden")]
    Rename {
        /// The snapshot
        #[arg(value_name = "VOLUME@SNAPSHOT", value_parser = value::snapshot)]
        name: VolumeName,
        /// Its new name, with or without VOLUME@
        new_name: String,
    },
    /// Give a volume the content of one of its snapshots. The volume must not be exported or
    /// mounted. Its size and its newer snapshots stay
    #[command(after_help = "Example:\n  spline snapshot rollback vm1@monday")]
    Rollback(RollBack),
    /// Make snapshots of a volume regularly, and delete the old ones of these; or show such
    /// schedules
    #[command(after_help = "Examples:\n  \
                      spline snapshot schedule vm1 every 1h keep 24 hourly 7 daily\n  \
                      spline snapshot schedule --prefix prod/ daily keep 7\n  \
                      spline snapshot schedule vm1 off\n  \
                      spline snapshot schedule")]
    Schedule(crate::commands::schedule::ScheduleFlags),
}

/// What to roll back, and whether to wait for it.
#[derive(clap::Args, Debug)]
pub(crate) struct RollBack {
    /// The snapshot
    #[arg(value_name = "VOLUME@SNAPSHOT", value_parser = value::snapshot)]
    name: VolumeName,
    /// Do not ask for confirmation at a terminal
    #[arg(long, short)]
    yes: bool,
    /// Do it even if the gateway that has the volume open does not respond; only if that host is
    /// gone for good
    #[arg(long)]
    force: bool,
    /// Return at once. The volume can not be opened until the rollback is done, which `volume info`
    /// shows
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    progress: ProgressFlags,
}

/// Executes one command on snapshots.
///
/// # Errors
/// What the metadata server says, or that it does not answer.
pub(crate) async fn run(command: SnapshotCommand, caller: &Caller) -> anyhow::Result<()> {
    let (client, output) = (caller.connect().await?, caller.output);
    match command {
        SnapshotCommand::Create { names, force, labels, .. } => {
            output.print(&client.cut(&names, force, &labels.labels).await?, created)
        }
        SnapshotCommand::Ls { volume, all, labels } => {
            let mut found = client.snapshots_with(volume.as_ref(), all, &labels.selectors).await?;
            found.sort_by(|a, b| a.volume.cmp(&b.volume));
            output.print(&found, |found| list(found, unix_ms()))
        }
        SnapshotCommand::Diff(args) => diff::run(&client, args, output).await,
        SnapshotCommand::Label { name, changes } => {
            let snapshot = client.label_snapshot(&name, &changes).await?;
            output.print(&snapshot, |it| format!("{name}  labels: {}", labels(&it.labels)))
        }
        SnapshotCommand::Rm { names, yes } => {
            let names: Vec<_> = names.iter().map(ToString::to_string).collect();
            ask(yes, &format!("delete {}?", names.join(", ")))?;
            delete(&client, &names, output).await
        }
        SnapshotCommand::Purge { volume, yes } => {
            let found = exit_status::if_found(client.snapshots(Some(&volume), false).await)?;
            let names: Vec<_> = found.iter().flatten().map(Snapshot::full_name).collect();
            ask(
                yes || names.is_empty(),
                &format!("delete all snapshots of {volume} ({})?", names.len()),
            )?;
            delete(&client, &names, output).await
        }
        SnapshotCommand::Rename { name, new_name } => {
            let renamed = client.rename_snapshot(&name, &sibling(&name, &new_name)?).await?;
            output.print(&renamed, |renamed| format!("renamed {name} to {}", renamed.full_name()))
        }
        SnapshotCommand::Schedule(args) => {
            crate::commands::schedule::run(&client, args, None, output).await
        }
        SnapshotCommand::Rollback(args) => roll_back(&client, args, output).await,
    }
}

async fn delete(client: &MdsClient, names: &[String], output: Output) -> anyhow::Result<()> {
    let mut all = Vec::new();
    for name in names {
        let done = client.delete_snapshot(name).await.map_err(anyhow::Error::from);
        all.push(if all.is_empty() {
            done
        } else {
            done.with_context(|| format!("deleted only those before {name}"))
        }?);
    }
    output.print(&all, |all| {
        if all.is_empty() { "no snapshots".into() } else { all.iter().map(deleted).collect() }
    })
}

async fn roll_back(client: &MdsClient, args: RollBack, output: Output) -> anyhow::Result<()> {
    let (name, of) = (&args.name, volume_of(&args.name));
    ask(args.yes, &format!("roll back to {name}, and lose the present content of {of}?"))?;
    let mut volume = client.roll_back(name, args.force).await?;
    if !args.no_wait {
        let progress = Progress::new(
            format!("rolling back to {name}"),
            Unit::Things("copysets"),
            args.progress,
            output,
        );
        let done = Interrupt::catch()?.or(until_rolled_back(client, &of, progress, output)).await;
        volume = (done.context("interrupted").flatten())
            .with_context(|| format!("the rollback goes on, see `spline volume info {of}`"))?;
    }
    output.print(&volume, |volume| match volume.rollback {
        Some(_) => format!("rolling back to {name}; `spline volume info {of}` shows how far it is"),
        None => format!("rolled back to {name}"),
    })
}

/// Waits for as long as the copysets need.
async fn until_rolled_back(
    client: &MdsClient,
    name: &VolumeName,
    mut progress: Progress,
    output: Output,
) -> anyhow::Result<Volume> {
    let mut warn_at = Some(Instant::now() + SLOW);
    loop {
        let volume = client.get(name).await?;
        let Some(rollback) = &volume.rollback else { return Ok(volume) };
        if warn_at.take_if(|at| *at <= Instant::now()).is_some() {
            progress.clear();
            output.warn(
                "the rollback waits for copysets, see `spline cluster status`; Ctrl-C ends only \
                 the wait",
            );
        }
        progress.show(
            rollback.copysets.saturating_sub(rollback.copysets_left).into(),
            Some(rollback.copysets.into()),
        );
        wait::pause().await;
    }
}

fn created(cut: &Cut) -> String {
    let line = |it: &Snapshot| {
        if cut.existed {
            format!(
                "{} exists, it was created {}\n",
                it.full_name(),
                since_date(it.created_unix_ms, unix_ms())
            )
        } else {
            format!("created {}\n", it.full_name())
        }
    };
    cut.snapshots.iter().map(line).collect()
}

fn deleted(DeletedSnapshot { name, existed, needed_by }: &DeletedSnapshot) -> String {
    match (existed, needed_by.is_empty()) {
        (false, _) => format!("{name} does not exist\n"),
        (true, true) => format!("deleted {name}\n"),
        (true, false) => {
            format!("deleted {name}; its space is still needed by {}\n", needed_by.join(", "))
        }
    }
}

fn list(snapshots: &[Snapshot], now_ms: u64) -> String {
    if snapshots.is_empty() {
        return "no snapshots; create one with: spline snapshot create VOLUME@NAME".into();
    }
    let row = |it: &Snapshot| {
        let kept = match it {
            Snapshot { hidden: true, .. } => "while needed",
            Snapshot { scheduled: true, .. } => "by schedule",
            _ => "until deleted",
        };
        let created = since_date(it.created_unix_ms, now_ms);
        vec![
            it.full_name(),
            ByteSize(it.size_bytes).to_string(),
            created,
            it.children.to_string(),
            kept.into(),
            labels(&it.labels),
        ]
    };
    table(
        &["name", "size", "created", "clones", "kept", "labels"],
        &[1, 3],
        snapshots.iter().map(row),
    )
}
