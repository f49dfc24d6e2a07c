//! `spline backup restore`

use super::backup_id;
use super::list::is_sound;
use crate::commands::task::{self, WaitFlags};
use crate::commands::volume::named_move::until_encrypted;
use crate::flags::attributes::AttributeFlags;
use crate::flags::value;
use crate::ui::confirmation;
use crate::ui::output::{Output, WrongUsage, list, since_date, unix_ms};
use crate::ui::progress::ProgressFlags;
use crate::ui::shell_quoting::quoted;
use anyhow::{Context, bail};
use serde_json::json;
use spline_admin::MdsClient;
use spline_admin::backups::{RestoredVolume, VolumeBackup};
use spline_admin::states::TaskState;
use spline_admin::volumes::{Attributes, Volume};
use spline_types::{ByteSize, VolumeName};

/// What to restore.
#[derive(clap::Args, Debug)]
pub(crate) struct RestoreFlags {
    /// The backup, as `backup ls` shows it
    #[arg(value_name = "ID", value_parser = source, required_unless_present = "all")]
    source: Option<Source>,
    /// Look only in this store
    #[arg(long)]
    pub(super) store: Option<String>,
    /// The name of the new volume, or with --in-place of an existing one
    #[arg(value_parser = value::new_volume, required_unless_present = "all")]
    volume: Option<VolumeName>,
    /// Restore every volume of a lost cluster from its newest sound backup, under its own name.
    /// Volumes that exist are not touched
    #[arg(long, conflicts_with_all = ["source", "volume", "size"])]
    pub(super) all: bool,
    /// With --all: the cluster whose id begins like this (default: the only other one in the
    /// stores)
    #[arg(
        long,
        value_name = "ID",
        conflicts_with = "source",
        value_parser = clap::builder::NonEmptyStringValueParser::new()
    )]
    pub(super) cluster: Option<String>,
    /// With --all: leave out these volumes, separated by commas
    #[arg(
        long,
        value_name = "VOLUME",
        conflicts_with = "source",
        value_delimiter = ',',
        value_parser = value::volume
    )]
    pub(super) except: Vec<VolumeName>,
    /// With --all: show the backups, but restore none
    #[arg(long, conflicts_with = "source")]
    pub(super) dry_run: bool,
    /// Overwrite the volume, which must not be exported. It keeps its settings, schedules and
    /// snapshots, and a new snapshot keeps its present content. A task does this, and the volume is
    /// not served until that has ended
    #[arg(long, conflicts_with_all = ["all", "size", "lazy", "pool", "labels", "encrypt"])]
    in_place: bool,
    /// With --in-place: do not ask if it is the backup of another volume
    #[arg(long, short, requires = "in_place")]
    yes: bool,
    /// With --in-place: also if a gateway that has stopped reporting has not closed the volume
    #[arg(long, requires = "in_place")]
    force: bool,
    /// Has no effect: a restore needs no key
    #[arg(long, value_name = "DIR")]
    #[expect(dead_code, reason = "scripts of released versions pass it")]
    key_dir: Option<String>,
    /// Make the volume larger than the backup
    #[arg(long, value_parser = crate::flags::size::total)]
    size: Option<ByteSize>,
    #[command(flatten)]
    pub(super) attributes: AttributeFlags,
    /// Copy nothing. The volume needs a worker and the store until `spline flatten`
    #[arg(long)]
    pub(super) lazy: bool,
    /// Return only when all data is in the cluster. Ctrl-C ends only the wait
    #[arg(long, conflicts_with_all = ["lazy", "no_wait"])]
    pub(super) wait: bool,
    /// Return as soon as the volume can be used, which is the default. With --in-place: do not wait
    /// for the task
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    pub(super) progress: ProgressFlags,
}

/// What was given as the backup.
#[derive(Clone, Debug)]
enum Source {
    Id(String),
    /// `VOLUME` or `VOLUME@NAME`. Several backups may fit, so it only leads to advice.
    Name(VolumeName),
}

fn source(text: &str) -> Result<Source, &'static str> {
    backup_id(text).map(Source::Id).or_else(|why| text.parse().map(Source::Name).map_err(|_| why))
}

pub(super) async fn run(
    client: &MdsClient,
    args: RestoreFlags,
    output: Output,
) -> anyhow::Result<()> {
    let (source, name) =
        args.source.as_ref().zip(args.volume.as_ref()).context("name a backup and a volume")?;
    let id = match source {
        Source::Id(id) => id,
        Source::Name(name) => {
            let volume = name.as_str().split('@').next().and_then(|volume| volume.parse().ok());
            let listed = client.backups(args.store.clone(), volume).await;
            let (backups, failures) = listed.with_context(|| {
                format!("{name} is not the id of a backup, and none can be listed")
            })?;
            failures.iter().for_each(|failure| output.warn(failure));
            bail!(WrongUsage(advice(&args, name, &backups, unix_ms())));
        }
    };

    if args.in_place {
        return in_place(client, id, name, &args, output).await;
    }

    let RestoreFlags { store, size, lazy, wait, progress, .. } = &args;
    let mut restored = client
        .restore_backup(id, store.clone(), name, *lazy, *size, &args.attributes.get())
        .await?;
    warn_of_store(&restored, id, output);
    restored.volume = until_encrypted(client, name, restored.volume, *progress, output).await?;
    let waiting = WaitFlags { no_wait: !wait, progress: *progress };
    if let Some(task) = restored.task {
        task::ensure_succeeded(&waiting.follow(client, client.task(task).await?, output).await?)?;
        restored.volume = client.get(name).await?;
    }
    crate::commands::fs::follow_restore(client, &restored.volume, waiting, output).await?;

    let state = if restored.existed { "exists already" } else { "can be used" };
    let text = match restored.task {
        _ if restored.volume.layers == 0 && restored.existed => {
            format!("{name} exists already, and was not touched; it was made from backup {id}")
        }
        _ if restored.volume.layers == 0 => format!("restored {name} from backup {id}"),
        Some(task) => format!("{name} {state}; task {task} copies its data from backup {id}"),
        None => format!("{name} {state}; it reads from backup {id} until `spline flatten {name}`"),
    };
    output.print(&restored, |it| text + &crate::commands::fs::mount_hint(&it.volume))
}

/// Orders the task that overwrites a volume, and waits for it.
async fn in_place(
    client: &MdsClient,
    id: &str,
    name: &VolumeName,
    args: &RestoreFlags,
    output: Output,
) -> anyhow::Result<()> {
    let order = |yes| client.restore_in_place(id, args.store.clone(), name, yes, args.force);
    let mut reply = order(args.yes).await?;
    if reply.task.is_none() {
        let question = reply.question;
        confirmation::ensure_can_ask(&format!("add --yes if this is meant: {question}"))?;
        confirmation::ask(false, &format!("{question}; go on?"))?;
        reply = order(true).await?;
    }
    if reply.unpinned {
        output.warn(&format!(
            "the store is read-only or full, and took no pin: let no other cluster delete backup \
             {id} until the restore has ended"
        ));
    }

    let waiting = WaitFlags { no_wait: args.no_wait, progress: args.progress };
    let task = waiting.follow(client, reply.task.context("no task was ordered")?, output).await?;
    let volume = client.get(name).await;
    task::ensure_succeeded(&task).with_context(|| match &volume {
        Ok(Volume { overwrite: Some(_), .. }) => {
            format!("{name} is incomplete, and is not served; spline status says how to go on")
        }
        Ok(_) if task.state == TaskState::Failed => format!("{name} is unchanged"),
        _ => format!("{name} was not restored"),
    })?;

    let report = json!({
        "volume": volume?,
        "task": task.id,
        "snapshot": task.outcome.as_ref().map(|outcome| &outcome.base),
        "written_bytes": task.progress.as_ref().map_or(0, |progress| progress.sent_bytes),
    });
    output.print(&report, |_| task::describe(&task))
}

pub(super) fn warn_of_store(restored: &RestoredVolume, id: &str, output: Output) {
    let name = &restored.volume.name;
    if restored.archived {
        output.warn(&format!(
            "backup {id} needs archived objects; {name} can not be read in full until the store \
             has made them readable again"
        ));
    }
    if restored.unpinned {
        output.warn(&format!(
            "the store is read-only or full, and took no pin: let no other cluster delete backup \
             {id} until {name} is flattened"
        ));
    }
}

/// Names the command that restores the newest sound one of a volume's `backups`, which are sorted
/// by age.
fn advice(
    args: &RestoreFlags,
    source: &VolumeName,
    backups: &[VolumeBackup],
    now_ms: u64,
) -> String {
    let name = source.as_str().split_once('@').map(|(_, name)| name);
    let fits =
        |it: &&VolumeBackup| !it.deleted && is_sound(it) && name.is_none_or(|name| name == it.name);
    let Some(newest) = backups.iter().rfind(fits) else {
        return format!(
            "{source} is not the id of a backup, which has 16 hex digits, and has no sound \
             backup; see `spline backup ls`"
        );
    };

    let Attributes { pool, labels, encrypt } = args.attributes.get();
    let flags = [
        pool.map(|pool| format!(" --pool {pool}")),
        (!labels.is_empty()).then(|| format!(" --label {}", quoted(&list(&labels)))),
        args.store.as_ref().map(|store| format!(" --store {}", quoted(store))),
        args.size.map(|size| format!(" --size {}", size.0)),
        encrypt.then(|| " --encrypt".to_owned()),
        args.in_place.then(|| " --in-place".to_owned()),
        args.lazy.then(|| " --lazy".to_owned()),
        args.wait.then(|| " --wait".to_owned()),
    ];
    format!(
        "a restore takes the id of a backup, which `spline backup ls` shows. The newest sound one \
         of {source} was made {} by cluster {:.8}; to restore it, run: spline backup restore {} \
         {}{}",
        since_date(newest.created_unix_ms, now_ms),
        newest.cluster,
        newest.id,
        quoted(args.volume.as_ref().map_or("NAME", VolumeName::as_str)),
        String::from_iter(flags.into_iter().flatten())
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: RestoreFlags,
    }

    #[test]
    fn a_volume_in_place_of_an_id_leads_to_the_command_for_its_newest_sound_backup() {
        let of = |id: &str, name: &str| VolumeBackup {
            id: id.into(),
            name: name.into(),
            ..Default::default()
        };
        let damaged = VolumeBackup { damaged_objects: 1, ..of("3", "") };
        let backups = [
            of("1", "monday"),
            of("2", ""),
            damaged,
            VolumeBackup { deleted: true, ..of("4", "") },
        ];

        for (line, end) in [
            ("db new", "run: spline backup restore 2 new"),
            (
                "db@monday new --store s --size 1M --wait",
                "run: spline backup restore 1 new --store s --size 1048576 --wait",
            ),
            ("db@friday new", "has no sound backup; see `spline backup ls`"),
        ] {
            let args = Line::parse_from(["restore"].into_iter().chain(line.split(' '))).args;
            let Some(Source::Name(name)) = &args.source else { panic!("{line}") };
            let said = advice(&args, name, &backups, 0);
            assert!(said.ends_with(end), "{said}");
        }
    }
}
