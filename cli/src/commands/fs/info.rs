//! `spline fs info`: what the metadata leader knows, and what only the file server does.

use super::server;
use crate::ui::output::{Output, ago, or_dash, pairs, table};
use serde::Serialize;
use spline_admin::MdsClient;
use spline_admin::file_systems::{FileSystem, FileSystemUsage};
use spline_files::{Info, LockFamily, LockInfo, LockType, MountId, MountInfo};
use spline_types::{ByteSize, VolumeName};

/// The last byte of a lock that has no end.
const NO_END: u64 = i64::MAX as u64;

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    file_system: FileSystem,
    /// Missing if no file server answers.
    details: Option<Details>,
}

#[derive(Serialize)]
struct Details {
    metadata_bytes: u64,
    mounts: Vec<MountRow>,
    /// The first of `lock_count`.
    locks: Vec<LockRow>,
    lock_count: u64,
}

#[derive(Serialize)]
struct MountRow {
    id: String,
    host: String,
    path: String,
    connected: bool,
    silent_seconds: u64,
    open_files: u32,
    waiting_locks: u32,
}

#[derive(Serialize)]
struct LockRow {
    inode: u64,
    mount: String,
    pid: u32,
    family: &'static str,
    exclusive: bool,
    first: u64,
    last: Option<u64>,
}

pub(super) async fn run(
    client: &MdsClient,
    name: &VolumeName,
    output: Output,
) -> anyhow::Result<()> {
    let file_system = client.file_system(name).await?;
    let report = match server::info(client, name).await {
        // The request may have opened or formatted it.
        Ok(info) => Report::new(client.file_system(name).await?, info),
        Err(error) => {
            output.warn(&format!("this is only what the metadata server knows: {error:#}"));
            Report { file_system, details: None }
        }
    };
    output.print(&report, Report::human)
}

impl Report {
    fn new(mut file_system: FileSystem, Info { usage, mounts, locks, lock_count }: Info) -> Self {
        // The server's figures are newer than its last report.
        file_system.mounts = mounts.len() as u32;
        file_system.usage = Some(FileSystemUsage {
            used_bytes: usage.total_bytes.saturating_sub(usage.free_bytes),
            total_bytes: usage.total_bytes,
            files: usage.inodes,
        });

        let details = Details {
            metadata_bytes: usage.metadata_bytes,
            mounts: mounts.into_iter().map(MountRow::new).collect(),
            locks: locks.into_iter().map(LockRow::new).collect(),
            lock_count,
        };
        Self { file_system, details: Some(details) }
    }

    fn human(&self) -> String {
        let Self { file_system, details } = self;
        let mut rows = vec![
            ("name", file_system.name.clone()),
            ("size", ByteSize(file_system.size_bytes).to_string()),
            ("pool", file_system.pool.clone()),
            ("state", file_system.state.clone()),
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

        let Some(details) = details else { return pairs(&rows) };
        rows.push(("metadata", ByteSize(details.metadata_bytes).to_string()));
        rows.push(("locks", details.lock_count.to_string()));

        let mut parts = vec![pairs(&rows)];
        if !details.mounts.is_empty() {
            let header = ["mount", "host", "path", "state", "open files", "waiting locks"];
            parts.push(table(&header, &[4, 5], details.mounts.iter().map(MountRow::cells)));
        }
        if !details.locks.is_empty() {
            let header = ["inode", "lock", "bytes", "mount", "pid"];
            parts.push(table(&header, &[0, 4], details.locks.iter().map(LockRow::cells)));
        }
        parts.join("\n")
    }
}

impl MountRow {
    fn new(mount: MountInfo) -> Self {
        Self {
            id: hex(mount.id),
            host: mount.host,
            path: mount.path,
            connected: mount.is_connected,
            silent_seconds: mount.silent_seconds,
            open_files: mount.open_files,
            waiting_locks: mount.waiting_locks,
        }
    }

    fn cells(&self) -> Vec<String> {
        let heard = ago(self.silent_seconds.saturating_mul(1000));
        vec![
            self.id.clone(),
            legible(&self.host),
            legible(&self.path),
            if self.connected { "connected".into() } else { format!("heard {heard}") },
            self.open_files.to_string(),
            self.waiting_locks.to_string(),
        ]
    }
}

impl LockRow {
    fn new(LockInfo { ino, mount, lock }: LockInfo) -> Self {
        Self {
            inode: ino.0,
            mount: hex(mount),
            pid: lock.pid,
            family: match lock.owner.family {
                LockFamily::Fcntl => "fcntl",
                LockFamily::Flock => "flock",
            },
            exclusive: lock.lock_type == LockType::Exclusive,
            first: lock.first,
            last: (lock.last < NO_END).then_some(lock.last),
        }
    }

    fn cells(&self) -> Vec<String> {
        let last = self.last.map_or_else(|| "end".into(), |last| last.to_string());
        vec![
            self.inode.to_string(),
            format!("{} {}", if self.exclusive { "exclusive" } else { "shared" }, self.family),
            format!("{}-{last}", self.first),
            self.mount.clone(),
            self.pid.to_string(),
        ]
    }
}

fn hex(id: MountId) -> String {
    format!("{:016x}", id.0)
}

/// Hosts and paths come from other machines, and must not control the terminal.
fn legible(text: &str) -> String {
    text.replace(char::is_control, "?")
}
