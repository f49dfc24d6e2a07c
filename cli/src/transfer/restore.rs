//! `spline backup restore --in-place`: writes to a volume where it differs from a backup.
//!
//! Invariant: nothing is overwritten before a snapshot has it.

use super::changed_blocks::Eighths;
use super::load::target::{self, Target};
use super::snapshot_image::Image;
use super::{Cluster, provisional_name, snapshot_of, unique};
use crate::ui::exit_status::Refusal;
use crate::ui::output::Output;
use crate::ui::progress::{Interrupt, Progress, ProgressFlags, Unit};
use anyhow::{Context, bail, ensure};
use futures_util::TryStreamExt;
use serde_json::json;
use spline_admin::snapshots::Snapshot;
use spline_admin::volumes::{Attributes, SnapshotDisposal, Volume};
use spline_client::SnapshotReader;
use spline_types::limits::CHUNK_PART_BYTES;
use spline_types::{SnapshotName, VolumeName};

/// How the name of the snapshot with the former content begins.
const KEPT: &str = "before-restore-";

/// The backup to restore.
pub(crate) struct Backup<'a> {
    pub(crate) id: &'a str,
    pub(crate) store: Option<String>,
}

/// Gives a volume the content of a backup.
///
/// # Errors
/// Why nothing was changed, or how to go on or back.
pub(crate) async fn restore_in_place(
    cluster: &Cluster,
    backup: Backup<'_>,
    name: &VolumeName,
    progress: ProgressFlags,
    output: Output,
) -> anyhow::Result<()> {
    let (id, volume) = (backup.id, cluster.mds.get(name).await?);
    ensure_may_overwrite(&volume)?;
    target::until_free(cluster, name).await?;

    let earlier = cluster.mds.snapshots(Some(name), false).await?;
    for earlier in earlier.iter().map(Snapshot::full_name).filter(|it| it.contains(KEPT)) {
        output.warn(&format!(
            "{earlier} is from an earlier restore; if that was interrupted, it has the volume's last \
             whole content"
        ));
    }

    let mut interrupt = Interrupt::catch()?;
    let kept: SnapshotName = format!("{KEPT}{}", unique()).parse().map_err(anyhow::Error::msg)?;
    let snapshot = snapshot_of(name, &kept)?;
    let source = open(cluster, backup, name, &volume).await?;

    let progress = Progress::new(format!("restoring {name}"), Unit::Bytes, progress, output);
    let work = async {
        let mut target = Target::open(cluster, name).await?;
        let copied = async {
            target.cut(&kept).await?;
            let before = cluster.open(&snapshot).await?;
            let copied = interrupt.or(copy(&source, &before, &mut target, progress)).await;
            before.close().await;
            copied.context("interrupted").flatten().with_context(|| {
                format!(
                    "the volume has only a part of the backup; repeat this command, or run `spline \
                     snapshot rollback {snapshot}`"
                )
            })
        };
        let copied = copied.await;
        copied.and(target.close().await)
    };
    let written = work.await;
    source.close().await;
    let written = written?;

    let (volume, snapshot) = (cluster.mds.get(name).await?, snapshot.as_str());
    output.print(&json!({ "volume": volume, "snapshot": snapshot, "written_bytes": written.0 }), |_| {
        format!(
            "restored {name} from backup {id}, {written} written\nits former content stays until: \
             spline snapshot rm {snapshot}"
        )
    })
}

fn ensure_may_overwrite(volume: &Volume) -> anyhow::Result<()> {
    let name = &volume.name;
    ensure!(
        !volume.is_file_system(),
        "a file system can not be restored in place; restore it under a new name: volume={name}"
    );
    ensure!(
        !volume.protected,
        "the volume is protected; to overwrite it, first run: spline volume set {name} \
         protected=false"
    );
    ensure!(
        volume.loss.is_empty(),
        "the volume is read-only after a salvage; stop its guest, and first run: spline volume \
         accept-loss {name}"
    );
    Ok(())
}

/// Opens a backup by a volume that is deleted at once, so that nothing outlives the reader.
async fn open(
    cluster: &Cluster,
    Backup { id, store }: Backup<'_>,
    name: &VolumeName,
    volume: &Volume,
) -> anyhow::Result<SnapshotReader> {
    let (mds, temporary) = (&cluster.mds, provisional_name(name, "restoring")?);
    let attributes = Attributes { pool: volume.pool.parse().ok(), ..Attributes::default() };
    let restored = mds.restore_backup(id, store, &temporary, true, None, &attributes).await?.volume;

    let opened = async {
        let difference = if restored.kind != volume.kind {
            "is that of a file system"
        } else if restored.block_size != volume.block_size {
            "has another block size"
        } else if !restored.key.is_empty() && volume.key.is_empty() {
            "is encrypted, and the volume is not"
        } else {
            return cluster.open(&temporary).await;
        };
        bail!(Refusal::Differs(format!("the backup {difference}; restore it under a new name")))
    };
    let opened = opened.await;

    let deleted = mds.delete(&temporary, false, Some(SnapshotDisposal::Delete), true).await;
    deleted.with_context(|| {
        format!("a temporary volume is left, run `spline volume rm {temporary}`")
    })?;
    opened
}

async fn copy(
    source: &SnapshotReader,
    before: &SnapshotReader,
    target: &mut Target<'_>,
    mut progress: Progress,
) -> anyhow::Result<()> {
    let (source, before) = (Image::of(source).await?, Image::of(before).await?);
    let mut filled = source.filled.0.clone();
    before.filled.0.iter().for_each(|(chunk, bits)| *filled.entry(*chunk).or_default() |= bits);
    let (filled, size) = (Eighths(filled), source.size().max(before.size()));

    let total = filled.within(0..size).map(|part| part.end - part.start).sum();
    let (mut parts, mut done) = (source.read_beside(Some(&before), filled.within(0..size)), 0);
    while let Some((wanted, found)) = parts.try_next().await? {
        for run in wanted.runs(CHUNK_PART_BYTES, Some(&found)) {
            target.write(run, size).await?;
        }
        done += wanted.range.end - wanted.range.start;
        progress.show(done, Some(total));
    }
    target.finish(size).await
}
