//! `spline backup …`: backups of volumes. For those of the metadata see
//! [`crate::commands::mds::backup_and_loss`].
//!
//! Called by `main`. Must not know how a store is laid out, or its keys: a worker does all that
//! needs the store.

mod list;
mod restore;
mod restore_all;
mod store;

use crate::commands::schedule;
use crate::commands::task::{self, WaitFlags};
use crate::mds_connection::Caller;
use crate::ui::confirmation;
use crate::ui::output::Output;
use anyhow::ensure;
use clap::builder::NonEmptyStringValueParser;
use serde_json::json;
use spline_admin::MdsClient;
use spline_types::{SnapshotName, VolumeName};

/// Commands on backups of volumes.
#[derive(clap::Subcommand, Debug)]
pub(crate) enum VolumeBackupCommand {
    /// Back up a volume, also while its guest writes, or a snapshot. Only what has changed since
    /// the last backup is read and sent
    #[command(after_help = "Examples:\n  \
                            spline backup create vm1 --to offsite\n  \
                            spline backup create vm1@monday --no-wait")]
    Create(Create),
    /// List the backups in the stores, also those of other clusters, the oldest first
    #[command(
        alias = "list",
        after_help = "Examples:\n  spline backup ls vm1\n  spline backup ls --latest"
    )]
    Ls(list::ListFlags),
    /// Make a new volume from a backup, which can be used at once while a worker copies its data;
    /// or give an existing volume the backup's content
    #[command(after_help = "Examples:\n  \
                            spline backup restore 5f3a9c01d2e4b678 vm1-again --wait\n  \
                            spline backup restore 5f3a9c01d2e4b678 vm1 --in-place\n  \
                            spline backup restore --all --dry-run    for a lost cluster")]
    Restore(restore::RestoreFlags),
    /// Delete a backup. Other backups and restored volumes do not suffer. The next sweep frees its
    /// space
    #[command(after_help = "Example:\n  spline backup rm 5f3a9c01d2e4b678 --yes")]
    Rm(RemovalFlags),
    /// Read backups and compare their hashes. Fails if any is damaged
    #[command(after_help = "Examples:\n  \
                            spline backup verify 5f3a9c01d2e4b678\n  \
                            spline backup verify --store offsite --part 5%")]
    Verify(Verify),
    /// Free the space of deleted backups now. That also happens once a day
    #[command(after_help = "Example:\n  spline backup sweep offsite")]
    Sweep(Sweep),
    /// Remove a pin that a lost cluster has left behind. If a volume still reads the backup, a
    /// sweep may then take its data
    #[command(after_help = "Example:\n  spline backup unpin 5f3a9c01d2e4b678 PIN --yes")]
    Unpin {
        /// The backup.
        #[command(flatten)]
        of: RemovalFlags,
        /// The pin, as `backup ls` shows it
        // An empty one would mean the backup itself.
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        pin: String,
    },
    /// Back a volume up regularly, and delete the old ones of these backups; or show such schedules
    #[command(after_help = "Examples:\n  \
                            spline backup schedule vm1 every day at 02:00 keep 7 daily 4 \
                            weekly\n  \
                            spline backup schedule --label env=prod daily keep 14\n  \
                            spline backup schedule vm1 off\n  \
                            spline backup schedule")]
    Schedule {
        /// The schedule.
        #[command(flatten)]
        args: schedule::ScheduleFlags,
        /// The store, if there are several
        #[arg(long, alias = "store", value_name = "STORE")]
        to: Option<String>,
    },
    /// Add, list and remove the places where backups lie
    #[command(
        subcommand,
        after_help = "Example:\n  spline backup store add local /var/lib/spline/backups"
    )]
    Store(store::StoreCommand),
}

/// What to back up.
#[derive(clap::Args, Debug)]
pub(crate) struct Create {
    /// The volume, or VOLUME@SNAPSHOT
    source: VolumeName,
    /// The store, if there are several
    #[arg(long, alias = "store", value_name = "STORE")]
    to: Option<String>,
    /// Name the backup. The command can then be repeated without making a second one (default: the
    /// snapshot's name)
    #[arg(long)]
    name: Option<SnapshotName>,
    /// Send all data, and share none with earlier backups
    #[arg(long)]
    full: bool,
    #[command(flatten)]
    waiting: WaitFlags,
}

/// One backup.
#[derive(clap::Args, Debug)]
struct BackupSelector {
    /// The backup, as `backup ls` shows it
    #[arg(value_parser = backup_id)]
    id: String,
    /// Look only in this store
    #[arg(long)]
    store: Option<String>,
}

/// What to remove.
#[derive(clap::Args, Debug)]
pub(crate) struct RemovalFlags {
    #[command(flatten)]
    backup: BackupSelector,
    /// Do not ask for confirmation. Scripts need this
    #[arg(long, short)]
    yes: bool,
}

/// What to verify.
#[derive(clap::Args, Debug)]
pub(crate) struct Verify {
    /// Only this backup
    #[arg(value_parser = backup_id)]
    id: Option<String>,
    /// The store, if there are several
    #[arg(long)]
    store: Option<String>,
    /// Read only this part of the data, chosen at random
    #[arg(long, default_value = "100%", value_parser = percent)]
    part: u32,
    #[command(flatten)]
    waiting: WaitFlags,
}

/// What to sweep.
#[derive(clap::Args, Debug)]
pub(crate) struct Sweep {
    /// The store, if there are several
    store: Option<String>,
    /// Also sweep what other clusters have written, such as one that is lost
    #[arg(long)]
    all_clusters: bool,
    #[command(flatten)]
    waiting: WaitFlags,
}

fn backup_id(text: &str) -> Result<String, &'static str> {
    let fits = text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    fits.then(|| text.to_ascii_lowercase())
        .ok_or("a backup's id has 16 hex digits, see `spline backup ls`")
}

fn percent(text: &str) -> Result<u32, &'static str> {
    let number = text.strip_suffix('%').unwrap_or(text).parse().ok();
    number.filter(|number| (1..=100).contains(number)).ok_or("write a whole number from 1% to 100%")
}

/// Executes one command on backups.
///
/// # Errors
/// What the metadata server or the store says, or what has become of the task.
pub(crate) async fn run(command: VolumeBackupCommand, caller: &Caller) -> anyhow::Result<()> {
    let (client, output) = (&caller.connect().await?, caller.output);
    match command {
        VolumeBackupCommand::Create(args) => create(client, args, output).await,
        VolumeBackupCommand::Ls(args) => list::run(client, args, output).await,
        VolumeBackupCommand::Restore(args) if args.all => {
            restore_all::run(client, args, output).await
        }
        VolumeBackupCommand::Restore(args) => restore::run(client, args, output).await,
        VolumeBackupCommand::Rm(args) => remove(client, args, None, output).await,
        VolumeBackupCommand::Unpin { of, pin } => remove(client, of, Some(pin), output).await,
        VolumeBackupCommand::Verify(args) => verify(client, args, output).await,
        VolumeBackupCommand::Sweep(Sweep { store, all_clusters, waiting }) => {
            waiting
                .conclude(client, client.sweep_store(store, all_clusters).await?, json!({}), output)
                .await
        }
        VolumeBackupCommand::Schedule { args, to } => {
            schedule::run(client, args, Some(to.unwrap_or_default()), output).await
        }
        VolumeBackupCommand::Store(command) => store::run(client, command, output).await,
    }
}

async fn create(client: &MdsClient, args: Create, output: Output) -> anyhow::Result<()> {
    let Create { source, to, name, full, waiting } = args;
    let begun = client.create_backup(&source, to, name.map(|name| name.to_string()), full).await?;
    let own = json!({ "id": begun.id, "store": begun.store, "existed": begun.existed });
    match begun.task {
        Some(task) => waiting.conclude(client, task, own, output).await,
        None => task::was_done(own, format!("backup {} of {source} exists", begun.id), output),
    }
}

async fn verify(client: &MdsClient, args: Verify, output: Output) -> anyhow::Result<()> {
    let Verify { id, store, part, waiting } = args;
    let task = client.verify_backups(store, id.clone(), part).await?;
    let store = task.store.clone();
    waiting.conclude(client, task, json!({}), output).await?;
    if waiting.no_wait {
        return Ok(());
    }

    // The verification stands, whether or not the store answers once more.
    let (mut backups, _) = client.backups(Some(store), None).await.unwrap_or_default();
    backups.retain(|it| it.expires_unix_ms > 0 && !it.deleted);
    backups.retain(|it| id.as_ref().is_none_or(|id| *id == it.id));
    let expired = backups.iter().filter(|it| it.expired).count();
    if !backups.is_empty() {
        output.warn(&format!(
            "some backups lack their cold data, see `spline backup ls`. Their tiers were read, but \
             not for those that have expired, and a lost object shows only while the original file \
             system exists in this cluster: backups={} expired={expired}",
            backups.len()
        ));
    }
    Ok(())
}

async fn remove(
    client: &MdsClient,
    args: RemovalFlags,
    pin: Option<String>,
    output: Output,
) -> anyhow::Result<()> {
    let RemovalFlags { backup: BackupSelector { id, store }, yes } = args;
    let what =
        pin.as_ref().map(|pin| format!("pin {pin} of ")).unwrap_or_default() + "backup " + &id;
    if !yes {
        confirmation::ensure_can_ask(&format!("add --yes to delete {what}"))?;
        ensure!(
            confirmation::confirmed(&format!("delete {what}?"))?,
            "not confirmed, nothing has changed"
        );
    }
    let existed = client.delete_backup(&id, store, pin).await?;
    let text = if existed { format!("deleted {what}") } else { format!("{what} does not exist") };
    output.print(&json!({ "id": id, "existed": existed }), |_| text)
}
