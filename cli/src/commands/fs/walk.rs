//! The commands that go through the data of files: `spline fs warm`, and the second half of
//! `spline fs check --data`. A file server does the work, step by step.

use super::server;
use crate::flags::value;
use crate::ui::output::{Output, counted};
use crate::ui::progress::{Progress, ProgressFlags, Unit};
use anyhow::{bail, ensure};
use spline_admin::MdsClient;
use spline_admin::tiers::{FileWalk, UnreadableFile, WalkAction};
use spline_files::DirectoryPath;
use spline_types::{ByteSize, VolumeName};

/// Beyond this share of a volume, a tier takes hot data away again.
const HOT_PERCENT_MAX: u64 = 80;

/// What to fetch.
#[derive(clap::Args, Debug)]
pub(crate) struct WarmFlags {
    /// The file system
    #[arg(value_parser = value::volume)]
    name: VolumeName,
    /// A directory or a file, as a path from the file system's root
    #[arg(default_value = "/")]
    path: DirectoryPath,
    #[command(flatten)]
    progress: ProgressFlags,
}

/// A tree of files, and how to show the way through it.
pub(super) struct Tree<'a> {
    pub(super) client: &'a MdsClient,
    pub(super) name: &'a VolumeName,
    pub(super) path: String,
    pub(super) flags: ProgressFlags,
    pub(super) output: Output,
}

impl Tree<'_> {
    pub(super) async fn measure(&self) -> anyhow::Result<FileWalk> {
        server::ensure_running(self.client).await?;
        self.walk(WalkAction::Measure, "measuring", None).await
    }

    /// `total_bytes` are those of a measurement.
    pub(super) async fn walk(
        &self,
        action: WalkAction,
        doing: &str,
        total_bytes: Option<u64>,
    ) -> anyhow::Result<FileWalk> {
        let what = format!("{doing} {}", self.name);
        let mut progress = Progress::new(what, Unit::Bytes, self.flags, self.output);
        let mut walk = FileWalk::new(self.name, &self.path, action);
        loop {
            progress.show(walk.bytes.min(total_bytes.unwrap_or(u64::MAX)), total_bytes);
            if !self.client.advance_walk(&mut walk).await? {
                return Ok(walk);
            }
        }
    }
}

pub(super) async fn warm(
    client: &MdsClient,
    flags: WarmFlags,
    output: Output,
) -> anyhow::Result<()> {
    let WarmFlags { name, path, progress } = flags;
    let file_system = client.file_system(&name).await?;
    let tree = Tree { client, name: &name, path: path.to_string(), flags: progress, output };
    let measured = tree.measure().await?;

    let used_bytes = client.inspect_file_system(&name).await?.metadata_bytes + measured.bytes;
    let needed_bytes = used_bytes.saturating_mul(100) / HOT_PERCENT_MAX;
    if measured.cold_bytes > 0 && needed_bytes > file_system.size_bytes {
        let needed = ByteSize(needed_bytes).advised();
        bail!(
            "the files would not stay in the volume; warm fewer, or run spline volume resize \
             {name} {needed}: path={:?} bytes={}",
            tree.path,
            ByteSize(measured.bytes)
        );
    }

    let warmed = tree.walk(WalkAction::Warm, "warming", Some(measured.bytes)).await?;
    let json = serde_json::json!({
        "name": name.as_str(),
        "path": tree.path,
        "files": measured.files,
        "bytes": measured.bytes,
        "fetched_bytes": warmed.cold_bytes,
        "unreadable": warmed.unreadable,
    });
    output.print(&json, |_| {
        format!(
            "{}{}: {} with {}, of which {} were fetched",
            unreadable_lines(&warmed.unreadable),
            tree.path,
            counted(measured.files, "file"),
            ByteSize(measured.bytes),
            ByteSize(warmed.cold_bytes)
        )
    })?;
    ensure_readable(&name, &warmed.unreadable)
}

pub(super) fn unreadable_lines(files: &[UnreadableFile]) -> String {
    files.iter().map(|file| format!("! {}: {}\n", file.path, file.reason)).collect()
}

pub(super) fn ensure_readable(
    name: &VolumeName,
    unreadable: &[UnreadableFile],
) -> anyhow::Result<()> {
    ensure!(
        unreadable.is_empty(),
        "files can not be read whole; put their objects back in the store, or replace the files: \
         name={name} files={}",
        unreadable.len()
    );
    Ok(())
}
