//! A pod's part in the mounts of shared volumes. Each mount has a client in the data pod and a
//! holder in the holder pod, and lives while one of them does.

use super::mark_ready;
use super::supervisor::Supervisor;
use std::fs::{DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Longest wait for the other pod. The kubelet waits 30 s for this one.
const TURN_LIMIT: Duration = Duration::from_secs(25);
const TURN_POLL: Duration = Duration::from_millis(100);
/// A process notices the death of the other within this time, and asks for a new one.
const NOTICE_LIMIT: Duration = Duration::from_millis(500);
const LOCK_FILE: &str = "stopping";

/// Starts the processes of one role, with `spline-mount supervise`.
pub struct MountSupervisor {
    dir: PathBuf,
    role: &'static str,
    other_role: &'static str,
}

impl MountSupervisor {
    /// That of the data pod.
    pub(super) fn of_clients(runtime_dir: &Path) -> Self {
        Self { dir: pair_dir(runtime_dir), role: "serve", other_role: "hold" }
    }

    /// That of the holder pod.
    pub fn of_holders(runtime_dir: &Path) -> Self {
        Self { dir: pair_dir(runtime_dir), role: "hold", other_role: "serve" }
    }

    /// Is all that a pod does, until `stop` ends.
    ///
    /// # Errors
    /// If the program is missing.
    pub async fn run(self, stop: impl Future<Output = ()>) -> anyhow::Result<()> {
        let mut supervisor = Supervisor::new(vec![self.command()?]);
        mark_ready();
        tokio::select! {
            ended = supervisor.run() => ended,
            () = async { stop.await; self.wait_for_turn().await } => Ok(()),
        }
    }

    pub(super) fn command(&self) -> std::io::Result<Command> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
        let mut command = Command::new("spline-mount");
        command.args(["supervise", self.role, "--pair-dir"]).arg(&self.dir);
        Ok(command)
    }

    /// Returns when this pod may end: the other is not ending, and has a process for each mount.
    pub(super) async fn wait_for_turn(&self) {
        let wait = async {
            let lock = File::create(self.dir.join(LOCK_FILE))?;
            while lock.try_lock().is_err() {
                tokio::time::sleep(TURN_POLL).await;
            }
            // The other pod must wait until this process is gone.
            std::mem::forget(lock);

            tokio::time::sleep(NOTICE_LIMIT).await;
            while self.is_other_missing()? {
                tokio::time::sleep(TURN_POLL).await;
            }
            std::io::Result::Ok(())
        };
        if !matches!(tokio::time::timeout(TURN_LIMIT, wait).await, Ok(Ok(()))) {
            tracing::warn!("shared volumes may lack their other process, and end with this pod");
        }
    }

    /// For a node that shuts down: its pods need the clients until they have ended. That also gives
    /// a new holder pod time, if this pod was deleted after all.
    pub(super) async fn wait_for_unmounts(&self, limit: Duration) {
        let role = format!("spline-mount\0{}\0", self.role);
        let is_client = |process: std::fs::DirEntry| {
            std::fs::read_to_string(process.path().join("cmdline"))
                .is_ok_and(|it| it.contains(&role))
        };
        let wait = async {
            while std::fs::read_dir("/proc").into_iter().flatten().flatten().any(is_client) {
                tokio::time::sleep(TURN_POLL).await;
            }
        };
        let _ = tokio::time::timeout(limit, wait).await;
    }

    fn is_other_missing(&self) -> std::io::Result<bool> {
        let mut offers = std::fs::read_dir(&self.dir)?.flatten();
        Ok(offers.any(|offer| offer.path().extension() == Some(self.other_role.as_ref())))
    }
}

/// Where the processes of mounts find each other.
pub(crate) fn pair_dir(runtime_dir: &Path) -> PathBuf {
    runtime_dir.join("mounts")
}
