//! `spline fs check`. This process reads the snapshot itself, so only `--data` needs a file server.

use super::walk::{Tree, ensure_readable, unreadable_lines};
use crate::transfer::Cluster;
use crate::ui::output::{Output, counted};
use crate::ui::progress::{Interrupt, Progress, ProgressFlags, Unit};
use anyhow::{Context, ensure};
use spline_admin::tiers::WalkAction;
use spline_client::SnapshotReader;
use spline_types::{ByteSize, VolumeName};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Time between two looks at the checker's progress.
const LOOK_EVERY: Duration = Duration::from_millis(100);

pub(super) async fn run(
    cluster: &Cluster,
    name: &VolumeName,
    reads_data: bool,
    flags: ProgressFlags,
    output: Output,
) -> anyhow::Result<()> {
    if name.snapshot().is_none() {
        // Refuses a block volume.
        cluster.mds.file_system(name).await?;
    }

    let check = async |reader| {
        let mut progress =
            Progress::new(format!("checking {name}"), Unit::Things("inodes"), flags, output);
        let done = Arc::new(AtomicU64::new(0));
        let mut checking = pin!(spline_fileserver::check_snapshot(reader, done.clone()));
        loop {
            progress.show(done.load(Ordering::Relaxed), None);
            if let Ok(report) = tokio::time::timeout(LOOK_EVERY, &mut checking).await {
                return report.with_context(|| format!("can not check {name}"));
            }
        }
    };
    let report = read_snapshot(cluster, name, check).await?;

    let mut unreadable = Vec::new();
    if reads_data {
        let tree = Tree { client: &cluster.mds, name, path: "/".into(), flags, output };
        let total_bytes = tree.measure().await?.bytes;
        unreadable = tree.walk(WalkAction::Verify, "reading", Some(total_bytes)).await?.unreadable;
    }

    let json = serde_json::json!({
        "name": name.as_str(),
        "inodes": report.inodes,
        "directories": report.directories,
        "data_bytes": report.data_bytes,
        "cold_bytes": report.cold_bytes,
        "unreadable": reads_data.then_some(&unreadable),
        "problem_count": report.problem_count,
        "problems": report.problems,
    });
    output.print(&json, |_| {
        format!(
            "{}{}{name}: {}, {} of data, {}",
            String::from_iter(report.problems.iter().map(|problem| format!("! {problem}\n"))),
            unreadable_lines(&unreadable),
            counted(report.inodes, "inode"),
            ByteSize(report.data_bytes + report.cold_bytes),
            counted(report.problem_count + unreadable.len() as u64, "problem")
        )
    })?;
    ensure!(
        report.problem_count == 0,
        "the file system is damaged; copy its files to a new one, or check an older snapshot: \
         name={name}"
    );
    ensure_readable(name, &unreadable)
}

/// Gives `read` a snapshot. For a volume that is a temporary one, which also Ctrl-C deletes.
pub(super) async fn read_snapshot<T>(
    cluster: &Cluster,
    name: &VolumeName,
    read: impl AsyncFnOnce(SnapshotReader) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let mut interrupt = Interrupt::catch()?;
    let reader = cluster.open(name).await?;
    let outcome = interrupt.or(read(reader.clone())).await;
    reader.close().await;
    outcome.context("interrupted")?
}
