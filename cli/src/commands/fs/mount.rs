//! `spline fs mount`: runs `spline-mount`, as `mount` does for a line of `/etc/fstab`.

use super::server;
use crate::exports::nebd::binary;
use crate::flags::{Global, MDS};
use crate::mds_connection;
use crate::ui::output::{Output, WrongUsage};
use crate::ui::shell_quoting::quoted;
use anyhow::{Context, ensure};
use spline_admin::MdsClient;
use spline_files::DirectoryPath;
use spline_process::config::path;
use spline_types::VolumeName;
use std::path::PathBuf;
use std::process::Stdio;
use tokio::process::Command;

const PROGRAM: &str = "spline-mount";

/// What to mount where.
#[derive(clap::Args, Debug)]
pub(crate) struct MountFlags {
    /// The file system, or NAME@SNAPSHOT
    name: VolumeName,
    /// A directory that exists
    #[arg(value_parser = path::parser())]
    dir: PathBuf,
    /// Refuse changes, as a snapshot always does
    #[arg(long)]
    read_only: bool,
    /// Mount only this directory of the file system
    #[arg(long, value_name = "DIR")]
    path: Option<DirectoryPath>,
    /// Options as in /etc/fstab, separated by commas; see spline-mount --help
    #[arg(long, short, value_name = "OPTIONS")]
    options: Vec<String>,
}

pub(super) async fn run(
    client: &MdsClient,
    flags: MountFlags,
    global: &Global,
    output: Output,
) -> anyhow::Result<()> {
    let MountFlags { name, dir, read_only, path, mut options } = flags;
    ensure!(
        !path.iter().any(|path| path.to_string().contains(',')),
        WrongUsage("--path can not have a comma, which separates mount options".into())
    );
    if name.snapshot().is_none() {
        client.file_system(&name).await?;
    }
    server::ensure_running(client).await?;
    if !mds_connection::is_confined() {
        mds_connection::prepare_data_path(client).await?;
    }

    options.extend(path.map(|path| format!("path={path}")));
    options.extend(read_only.then(|| "ro".to_owned()));
    options.push(format!("trust_dir={}", std::path::absolute(&global.trust_dir)?.display()));
    // Otherwise the mount follows the host's record, which changes with the metadata servers.
    if global.mds != MDS {
        options.extend(global.mds.iter().map(|address| format!("mds={address}")));
    }

    let dir = std::path::absolute(dir)?;
    let mut command = Command::new(binary(PROGRAM)?);
    command.arg(name.as_str()).arg(&dir).args(["-o", &options.join(",")]).stdin(Stdio::null());
    // People see at once what it waits for.
    command.stderr(if output.json { Stdio::piped() } else { Stdio::inherit() });
    let child = command.spawn().with_context(|| format!("can not run {PROGRAM}"))?;
    let ended = child.wait_with_output().await?;

    let said = String::from_utf8_lossy(&ended.stderr);
    if !ended.status.success() {
        ensure!(said.is_empty(), "{}", said.trim());
        anyhow::bail!("{name} is not mounted: {}", ended.status);
    }
    said.lines().for_each(|warning| output.warn(warning));

    let path = dir.to_string_lossy();
    let unmount = if rustix::process::geteuid().is_root() { "umount" } else { "fusermount3 -u" };
    output.print(&serde_json::json!({ "name": name.as_str(), "path": path }), |_| {
        format!("mounted {name}; to end that: {unmount} {}", quoted(&path))
    })
}
