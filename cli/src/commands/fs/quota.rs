//! `spline fs quota`

use super::server;
use crate::flags::{size, value};
use crate::ui::exit_status::Refusal;
use crate::ui::output::{Output, table};
use crate::ui::progress::{Progress, ProgressFlags, Unit};
use anyhow::{Context, ensure};
use spline_admin::file_systems::{DirectoryLimits, DirectoryQuota};
use spline_admin::{Error, MdsClient};
use spline_files::DirectoryPath;
use spline_types::{ByteSize, VolumeName};
use std::time::{Duration, Instant};

/// What the servers take for no limit.
const NO_LIMIT: u64 = 0;
/// Time between two questions about a count. Each opens a connection to the file server.
const ASK_EVERY: Duration = Duration::from_millis(250);
/// Longest wait for a count to advance: several changes of the file server.
const STALL_LIMIT: Duration = Duration::from_secs(120);

/// Which quota to show or change.
#[derive(clap::Args, Debug)]
pub(crate) struct QuotaFlags {
    /// The file system
    #[arg(value_parser = value::volume)]
    name: VolumeName,
    /// A directory, as a path from the file system's root. Without it, all quotas are listed
    path: Option<DirectoryPath>,
    /// Most space that its files may take; or none
    #[arg(long, requires = "path", value_parser = bytes)]
    size: Option<u64>,
    /// Most files, directories and links below it; or none
    #[arg(long, requires = "path", value_name = "COUNT", value_parser = count)]
    files: Option<u64>,
    /// Return while the file server still counts the directory's files
    #[arg(long, requires = "path")]
    no_wait: bool,
    #[command(flatten)]
    progress: ProgressFlags,
}

fn bytes(text: &str) -> Result<u64, String> {
    if text == "none" { Ok(NO_LIMIT) } else { above_zero(size::total(text)?.0) }
}

fn count(text: &str) -> Result<u64, String> {
    match text.parse() {
        _ if text == "none" => Ok(NO_LIMIT),
        Ok(count) if !text.starts_with('+') => above_zero(count),
        _ => Err("write the total as a whole number, or none".into()),
    }
}

fn above_zero(limit: u64) -> Result<u64, String> {
    (limit != NO_LIMIT).then_some(limit).ok_or_else(|| "write more than 0, or none".into())
}

pub(super) async fn run(
    client: &MdsClient,
    QuotaFlags { name, path, size, files, no_wait, progress }: QuotaFlags,
    output: Output,
) -> anyhow::Result<()> {
    client.file_system(&name).await?;
    server::ensure_running(client).await?;
    let Some(path) = path.map(|path| path.to_string()) else {
        return output.print(&client.directory_quotas(&name).await?, |all| list(&name, all));
    };

    let quota = if size.or(files).is_some() {
        let limits = DirectoryLimits { bytes_max: size, files_max: files };
        let quota = client.set_directory_quota(&name, &path, limits).await?;
        if no_wait {
            quota
        } else {
            let what = format!("counting {path}");
            let progress = Progress::new(what, Unit::Things("files"), progress, output);
            wait_until_counted(client, &name, quota, progress).await?
        }
    } else {
        let mut all = client.directory_quotas(&name).await?;
        all.retain(|quota| quota.path == path && !quota.moved);
        ensure!(
            !all.is_empty(),
            Refusal::NotFound(format!(
                "no quota was set at this path, see spline fs quota {name}: path={path:?}"
            ))
        );
        all.remove(0)
    };

    if quota.bytes_max.is_some_and(|limit| quota.bytes > limit)
        || quota.files_max.is_some_and(|limit| quota.files > limit)
    {
        output.warn("the directory exceeds this quota already; its files stay, but can not grow");
    }
    if quota.waits_for_space {
        output.warn(
            "the file system or its pool is full, so the count waits; until it ends, the quota \
             covers only some files; see spline df",
        );
    }
    if quota.bytes_max.or(quota.files_max).is_none() && quota.files > 0 {
        output.warn(
            "renames across this directory's border still fail; to end that, repeat --size none \
             after spline cluster upgrade",
        );
    }
    output.print(&quota, |quota| list(&name, std::slice::from_ref(quota)))
}

async fn wait_until_counted(
    client: &MdsClient,
    name: &VolumeName,
    mut quota: DirectoryQuota,
    mut progress: Progress,
) -> anyhow::Result<DirectoryQuota> {
    let mut advanced_at = Instant::now();
    while quota.counting && !quota.waits_for_space {
        ensure!(
            advanced_at.elapsed() < STALL_LIMIT,
            "the quota is set, but its count does not advance; see spline status and spline fs \
             check {name}: path={:?} counted={}",
            quota.path,
            quota.files
        );
        progress.show(quota.files, None);
        tokio::time::sleep(ASK_EVERY).await;

        let found = match client.directory_quota(name, quota.inode).await {
            Ok(found) => found,
            Err(error @ Error::NotFound(_)) => return Err(error.into()),
            // The next file server goes on with the count.
            Err(_) if advanced_at.elapsed() < STALL_LIMIT / 2 => continue,
            Err(error) => {
                return Err(error).context("the quota is set, but may not be counted yet");
            }
        };
        let next = found.with_context(|| {
            format!("the quota or its directory was removed meanwhile: path={:?}", quota.path)
        })?;
        if next.files != quota.files {
            advanced_at = Instant::now();
        }
        quota = next;
    }
    Ok(quota)
}

fn list(name: &VolumeName, quotas: &[DirectoryQuota]) -> String {
    if quotas.is_empty() {
        return format!("no quotas; set one with: spline fs quota {name} PATH --size SIZE");
    }
    let row = |quota: &DirectoryQuota| {
        let moved =
            if quota.moved { format!(" (moved, inode {})", quota.inode) } else { "".into() };
        let counting = match (quota.counting, quota.waits_for_space) {
            (false, _) => "",
            (true, false) => " (being counted)",
            (true, true) => " (its count waits for space)",
        };
        vec![
            format!("{}{moved}{counting}", quota.path),
            ByteSize(quota.bytes).to_string(),
            quota.bytes_max.map_or_else(|| "none".into(), |limit| ByteSize(limit).to_string()),
            quota.files.to_string(),
            quota.files_max.map_or_else(|| "none".into(), |limit| limit.to_string()),
        ]
    };
    table(&["path", "used", "size", "files", "most files"], &[1, 2, 3, 4], quotas.iter().map(row))
}
