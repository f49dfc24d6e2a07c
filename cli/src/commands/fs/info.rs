//! `spline fs info`: what the metadata leader knows, and what only the file server does.

use super::{server, tier};
use crate::ui::output::{Output, ago, or_dash, pairs, table};
use serde::Serialize;
use spline_admin::MdsClient;
use spline_admin::file_systems::{FileLock, FileSystem, FileSystemDetails, FileSystemMount};
use spline_types::{ByteSize, VolumeName};

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    file_system: FileSystem,
    /// Missing if no file server answers.
    details: Option<FileSystemDetails>,
}

pub(super) async fn run(
    client: &MdsClient,
    name: &VolumeName,
    output: Output,
) -> anyhow::Result<()> {
    let file_system = client.file_system(name).await?;
    let report = match server::inspect(client, name).await {
        // The request may have opened or formatted it.
        Ok(details) => Report::new(client.file_system(name).await?, details),
        Err(error) => {
            output.warn(&format!("this is only what the metadata server knows: {error:#}"));
            Report { file_system, details: None }
        }
    };
    output.print(&report, Report::human)
}

impl Report {
    fn new(mut file_system: FileSystem, details: FileSystemDetails) -> Self {
        // The server's figures are newer than its last report.
        file_system.mounts = details.mounts.len() as u32;
        file_system.usage = Some(details.usage.clone());
        if let Some(tier) = &mut file_system.tier {
            tier.usage.clone_from(&details.tier_usage);
        }
        Self { file_system, details: Some(details) }
    }

    fn human(&self) -> String {
        let Self { file_system, details } = self;
        let mut rows = vec![
            ("name", file_system.name.clone()),
            ("size", ByteSize(file_system.size_bytes).to_string()),
            ("pool", file_system.pool.clone()),
            ("state", file_system.state.to_string()),
            ("server", or_dash(&file_system.server)),
            ("mounts", file_system.mounts.to_string()),
        ];
        if !file_system.obstacle.is_empty() {
            rows.push(("not served", file_system.obstacle.clone()));
        }
        rows.extend(file_system.waiting_mounts.iter().map(|it| {
            ("waiting", format!("{}:{} for {} s", legible(&it.host), legible(&it.path), it.seconds))
        }));
        if let Some(usage) = &file_system.usage {
            rows.push(("files", usage.files.to_string()));
            rows.push(("used", ByteSize(usage.used_bytes).to_string()));
        }
        rows.extend(file_system.tier.iter().flat_map(tier::rows));

        let Some(details) = details else { return pairs(&rows) };
        rows.push(("metadata", ByteSize(details.metadata_bytes).to_string()));
        rows.push(("locks", details.lock_count.to_string()));

        let mut parts = vec![pairs(&rows)];
        if !details.mounts.is_empty() {
            let header = ["mount", "host", "path", "state", "open files", "waiting locks"];
            parts.push(table(&header, &[4, 5], details.mounts.iter().map(mount_cells)));
        }
        if !details.locks.is_empty() {
            let header = ["inode", "lock", "bytes", "mount", "pid"];
            parts.push(table(&header, &[0, 4], details.locks.iter().map(lock_cells)));
        }
        parts.join("\n")
    }
}

fn mount_cells(mount: &FileSystemMount) -> Vec<String> {
    let heard = ago(mount.silent_seconds.saturating_mul(1000));
    vec![
        mount.id.clone(),
        legible(&mount.host),
        legible(&mount.path),
        if mount.connected { "connected".into() } else { format!("heard {heard}") },
        mount.open_files.to_string(),
        mount.waiting_locks.to_string(),
    ]
}

fn lock_cells(lock: &FileLock) -> Vec<String> {
    let last = lock.last.map_or_else(|| "end".into(), |last| last.to_string());
    vec![
        lock.inode.to_string(),
        format!("{} {}", if lock.exclusive { "exclusive" } else { "shared" }, lock.family),
        format!("{}-{last}", lock.first),
        lock.mount.clone(),
        lock.pid.to_string(),
    ]
}

/// Hosts and paths come from other machines, and must not control the terminal.
fn legible(text: &str) -> String {
    text.replace(char::is_control, "?")
}
