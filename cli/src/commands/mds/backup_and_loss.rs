//! `spline mds backup` and `spline mds accept-loss`.
//!
//! Must not know: generated types, what a backup contains.

use crate::ui::confirmation;
use crate::ui::output::{Output, pairs, unix_ms, utc};
use anyhow::{Context, bail, ensure};
use clap::Subcommand;
use spline_admin::MdsClient;
use spline_admin::metadata_backup::Loss;
use spline_atomic_file::links;
use spline_atomic_file::{Mode, Options, replace_durably};
use std::fmt::Display;
use std::path::{Path, PathBuf};

/// The commands.
#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Write all metadata to a file, while the cluster works on. `spline-mds restore` reads it. The
    /// authority's key, a secret, goes to FILE.key
    #[command(after_help = "Examples:\n  \
                            spline mds backup /backup/today\n  \
                            spline mds backup /backup --keep 14")]
    Backup {
        /// An existing file is replaced once the new one is complete
        file: PathBuf,
        /// FILE is a directory: write a file with the date in its name, and keep only so many
        #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
        keep: Option<u16>,
    },
    /// After a restore, stop waiting for chunkservers whose disks are lost. Names the volumes that
    /// this hurts
    #[command(after_help = "Example:\n  spline mds accept-loss")]
    AcceptLoss {
        /// Do not ask. Without this flag and without a terminal, only the volumes are named
        #[arg(long, short)]
        yes: bool,
    },
}

/// Runs a command.
///
/// # Errors
/// Those of the server and of the file; or that a loss was not confirmed.
pub(crate) async fn run(
    command: BackupCommand,
    mds: &MdsClient,
    output: Output,
) -> anyhow::Result<()> {
    match command {
        BackupCommand::Backup { file, keep: None } => back_up(&file, mds, output).await,
        BackupCommand::Backup { file: dir, keep: Some(keep) } => {
            ensure!(dir.is_dir(), "with --keep, name a directory: path={}", dir.display());
            let name = format!("{DATED}{}", utc(unix_ms()).replace(':', ""));
            back_up(&dir.join(&name), mds, output).await?;
            delete_oldest(&dir, &name, keep.into())
                .with_context(|| format!("can not delete old backups: path={}", dir.display()))
        }
        BackupCommand::AcceptLoss { yes } => {
            let loss = mds.accept_loss(yes).await?;
            output.print(&loss, describe)?;
            if !yes {
                if output.json
                    || !confirmation::can_ask()
                    || !confirmation::confirmed("Go on without them?")?
                {
                    bail!(
                        "nothing has changed; if those disks are lost for good, repeat with --yes"
                    );
                }
                ensure!(
                    mds.accept_loss(false).await? == loss,
                    "the loss is another one by now, and was not accepted: repeat the command"
                );
                output.print(&mds.accept_loss(true).await?, |_| ACCEPTED.to_owned())?;
            }
            Ok(())
        }
    }
}

async fn back_up(file: &Path, mds: &MdsClient, output: Output) -> anyhow::Result<()> {
    let path = file.display().to_string();
    ensure!(file.is_file() || !file.exists(), "not a regular file, name one: path={path}");
    let (bytes, keys) = mds.backup().await?;
    replace(
        &links::follow(file).with_context(|| format!("can not write the backup: path={path}"))?,
        &bytes,
    )
    .with_context(|| format!("can not write the backup: path={path}"))?;
    let key_path = (!keys.is_empty()).then(|| format!("{path}.key"));
    if key_path.is_some() {
        replace(&file.with_added_extension("key"), &keys)
            .with_context(|| format!("can not write the authority's key: path={path}.key"))?;
    }
    output.print(
        &serde_json::json!({ "path": path, "bytes": bytes.len(), "key_path": key_path }),
        |_| {
            let key = match &key_path {
                Some(path) => format!("wrote the authority's key to {path}; keep it secret"),
                None => "got no key of an authority: the leader has none, or this host has not \
                         joined"
                    .into(),
            };
            format!("wrote {} bytes of metadata to {path}\n{key}", bytes.len())
        },
    )
}

/// How the names of backups begin that have a date.
const DATED: &str = "metadata-";

/// Keeps `newest` whatever the dates of the others are: the clock may have been wrong.
fn delete_oldest(dir: &Path, newest: &str, keep: usize) -> std::io::Result<()> {
    let is_dated = |name: &String| {
        let date = name.strip_prefix(DATED).unwrap_or_default();
        jiff::civil::DateTime::strptime("%Y-%m-%dT%H%M%SZ", date).is_ok()
    };
    let names =
        std::fs::read_dir(dir)?.flatten().filter_map(|it| it.file_name().into_string().ok());
    let mut older = Vec::from_iter(names.filter(|name| is_dated(name) && name != newest));
    older.sort();

    for path in older.iter().rev().skip(keep - 1).map(|name| dir.join(name)) {
        let key = path.with_added_extension("key");
        if key.exists() {
            links::remove_file(&key)?;
        }
        links::remove_file(&path)?;
    }
    Ok(())
}

/// Most copysets that are named to people. `--json` has all.
const COPYSETS_MAX: usize = 12;
const ACCEPTED: &str = "the loss is accepted, volumes open again; spline status names the next step if copysets \
     are unavailable";

fn describe(loss: &Loss) -> String {
    fn list(items: &[impl Display]) -> String {
        let all: Vec<_> = items.iter().map(ToString::to_string).collect();
        if all.is_empty() { "-".to_owned() } else { all.join(", ") }
    }
    let copysets = match loss.copysets.len() {
        ..=COPYSETS_MAX => list(&loss.copysets),
        all => format!("{} and {} more", list(&loss.copysets[..COPYSETS_MAX]), all - COPYSETS_MAX),
    };
    let rows = pairs(&[
        ("silent copysets", copysets),
        ("silent chunkservers", list(&loss.chunkservers)),
        ("volumes with data there", list(&loss.hurt)),
        ("volumes that may lose writes", list(&loss.at_risk)),
    ]);
    rows + if loss.accepted { ACCEPTED } else { "" }
}

/// Writes a file durably. If that fails, an older one stays as it is. Only its owner may read it:
/// the metadata has the secrets of NVMe hosts, and the audit log.
fn replace(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let temporary = path.with_added_extension(format!("{}.new", std::process::id()));
    let options = Options { mode: Mode::PRIVATE, owner: None, temporary: Some(&temporary) };
    replace_durably(path, bytes, options)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_oldest_dated_backups_are_deleted() -> std::io::Result<()> {
        let dir = tempfile::tempdir()?;
        let day = |day: u8| format!("metadata-2027-01-0{day}T000000Z");
        let others = ["metadata-before-upgrade".to_owned(), day(2) + ".key"];
        for name in (1..=4).map(day).chain(others) {
            std::fs::write(dir.path().join(name), "")?;
        }

        delete_oldest(dir.path(), &day(1), 2)?;
        let mut left = Vec::from_iter(std::fs::read_dir(&dir)?.flatten().map(|it| it.file_name()));
        left.sort();
        assert_eq!(left, [&*day(1), &day(4), "metadata-before-upgrade"]);
        Ok(())
    }
}
