//! Asks the metadata server whether this process may run the replicas of its directory.
//!
//! An old copy of a directory has forgotten what its replicas have acknowledged, and a second
//! process with the same id would vote twice (`acked_is_durable`). Only the metadata server can
//! tell. A refusal that holds for later starts too is kept as a file in the directory.

use super::admission_messages::{Announcement, BANNED, Process, Refusal};
use super::heartbeat::transport::{MdsClient, MdsError};
use crate::data_dir::{DataDir, OLD_COPY};
use anyhow::{Context, bail};
use spline_atomic_file::sync_directory;
use spline_raft::RaftHost;
use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::Instant;

/// The file with which an operator lets an old copy serve, once.
const ACCEPT_OLD_COPY: &str = "accept-old-copy";

/// Without an answer in this time the replicas start, because guests must outlive the metadata
/// servers. It is enough for these to elect a leader.
const ANSWER_LIMIT: Duration = Duration::from_secs(5);
/// Pause between two calls that nobody has answered.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Pause between two calls after a refusal.
const REFUSED_PAUSE: Duration = Duration::from_millis(500);

/// The directory was an old copy, and its content was set aside. The next start joins the cluster
/// as a new chunkserver.
#[derive(Debug, thiserror::Error)]
#[error(
    "the data directory is an old copy, so it was set aside and is filled again; delete the old \
     data when the cluster is healthy: path={}",
    .0.display()
)]
pub struct SetAside(PathBuf);

/// Waits until this process may start the replicas of `dir`, whose log `host` has just opened.
///
/// # Errors
/// [`SetAside`]; if the chunkserver is banned, or the disk fails.
pub(crate) async fn wait(
    dir: &Path,
    data: &mut DataDir,
    host: &RaftHost,
    address: SocketAddr,
    mds: &MdsClient,
) -> anyhow::Result<Process> {
    if let Ok(why) = fs::read_to_string(dir.join(BANNED)) {
        bail!("{why}: path={}", dir.join(BANNED).display());
    }

    let (id, sequence) = (RandomState::new().hash_one(address), host.log_sequence());
    let process = Process { id, found_sequence: sequence, sequence };
    let give_up_at = Instant::now() + ANSWER_LIMIT;
    let mut last_refusal = None;

    loop {
        let [is_old_copy, accepts_old_copy] =
            [OLD_COPY, ACCEPT_OLD_COPY].map(|name| dir.join(name).exists());
        let announcement = Announcement { data, address, process, is_old_copy, accepts_old_copy };
        let may_go_unanswered = last_refusal.is_none() && (!is_old_copy || accepts_old_copy);

        let refusal = match mds.announce(&announcement).await {
            Ok(None) => return forget_old_copy(dir).map(|()| process),
            Ok(Some(refusal)) => refusal,
            Err(MdsError::Unavailable(_)) if may_go_unanswered && Instant::now() < give_up_at => {
                tokio::time::sleep(RETRY_PAUSE).await;
                continue;
            }
            Err(error) if may_go_unanswered => {
                tracing::warn!(%error, "replicas start unchecked: nobody can tell an old copy");
                return Ok(process);
            }
            Err(_) => Refusal::Wait("waits for a metadata server to allow its start".to_owned()),
        };

        refusal.record(dir).context("could not note the metadata server's refusal")?;
        match &refusal {
            Refusal::Banned(why) => bail!("{why}"),
            Refusal::Refill(_) => {
                host.shutdown().await;
                bail!(SetAside(data.quarantine()?));
            }
            _ if last_refusal.as_ref() == Some(&refusal) => {}
            _ => tracing::error!(data_dir = %dir.display(), "replicas are not started: {refusal}"),
        }
        last_refusal = Some(refusal);
        tokio::time::sleep(REFUSED_PAUSE).await;
    }
}

fn forget_old_copy(dir: &Path) -> anyhow::Result<()> {
    for path in [OLD_COPY, ACCEPT_OLD_COPY].map(|name| dir.join(name)) {
        if path.exists() {
            fs::remove_file(&path).with_context(|| format!("path={}", path.display()))?;
            sync_directory(dir)?;
        }
    }
    Ok(())
}
