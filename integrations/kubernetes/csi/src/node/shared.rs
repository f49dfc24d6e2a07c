//! One shared volume on this node: a file system of Spline, mounted through FUSE. This pod mounts
//! it, and hands the mount to [other pods](crate::pods::MountSupervisor).

use super::NodeSettings;
use super::group::{self, Reach};
use super::mount_table::{self, Entry};
use super::statistics::{condition, replicas, usage};
use super::volume::{
    KUBELET_MOUNT_POINT, detach_copies, ensure_shared_with_kubelet, failed_at, taken,
};
use crate::busy::Busy;
use crate::pods::pair_dir;
use crate::program::{self, run};
use crate::status::{internal, of_cluster};
use rustix::process::Gid;
use spline_rpc::csi as pb;
use spline_types::{Level, VolumeName};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::process::Command;
use tonic::Status;

const TYPES: [&str; 2] = ["fuse.spline", "fuseblk.spline"];
/// Below this level a node may go back to a driver that knows only the first of those types.
const BLOCK_MOUNTS: Level = Level::READ_POSITIONS;
/// Where the chart gives the data pod the wrapping keys.
const KEY_DIR: &str = "/etc/spline-keys";
/// A mount that takes longer to tell its usage is waiting for something.
const ANSWER_LIMIT: Duration = Duration::from_secs(5);

/// What a mount says when it is asked for its usage.
enum Answer {
    Usage(Vec<pb::VolumeUsage>),
    Silent,
    /// Both its processes have died, or the volume was rolled back.
    Failed(Status),
}

pub(super) struct SharedVolume {
    node: Arc<NodeSettings>,
    name: VolumeName,
    /// The paths whose mounts are being asked for their usage.
    questions: Busy,
}

impl SharedVolume {
    pub(super) fn new(node: Arc<NodeSettings>, name: VolumeName, questions: Busy) -> Self {
        Self { node, name, questions }
    }

    /// Calls that have no volume context tell the kinds of volume apart by this.
    pub(super) fn is_at(at: &Path) -> Result<bool, Status> {
        Ok(mount_at(at)?.is_some_and(|mount| is_shared(&mount)))
    }

    /// The mounts of shared volumes that the kubelet has staged.
    pub(super) fn staged() -> Result<Vec<Entry>, Status> {
        let mut mounts = mount_table::read()?;
        mounts.retain(|mount| is_shared(mount) && mount.path.ends_with(KUBELET_MOUNT_POINT));
        Ok(mounts)
    }

    pub(super) async fn has_failed(&self, at: &Path) -> bool {
        matches!(self.ask(at).await, Answer::Failed(_))
    }

    /// Pods that have the mount keep it until they end.
    pub(super) async fn detach_if_failed(&self, at: &Path) -> Result<(), Status> {
        if self.own_mount_at(at)?.is_some()
            && let Answer::Failed(why) = self.ask(at).await
        {
            tracing::warn!(volume = %self.name, error = why.message(), "detaching a failed mount");
            self.unmount(at).await?;
        }
        Ok(())
    }

    /// Also replaces a mount that has failed.
    pub(super) async fn stage(&self, at: &Path, flags: &[String]) -> Result<(), Status> {
        self.detach_if_failed(at).await?;
        if self.own_mount_at(at)?.is_some() {
            return Ok(());
        }
        ensure_shared_with_kubelet(at)?;

        // This pod has no key, so the gateway asks. A file server opens the file system for that.
        let mds = &self.node.mds;
        mds.inspect_file_system(&self.name).await.map_err(of_cluster)?;
        let id = mds.get(&self.name).await.map_err(of_cluster)?.id;
        let cluster = mds.cluster_id().await.map_err(of_cluster)?;

        let pair_dir = pair_dir(&self.node.runtime_dir);
        let own = format!(
            "key_dir={KEY_DIR},pair_dir={},cluster={cluster},volume_id={id}",
            pair_dir.display()
        );
        let mut mount = Command::new("spline-mount");
        mount.args(flags.iter().chain([&own]).flat_map(|options| ["-o", options]));
        if mds.status().await.is_ok_and(|status| Level::new(status.level) < BLOCK_MOUNTS) {
            mount.args(["-o", "no_loop_device"]);
        }
        run(mount.arg(self.name.as_str()).arg(at)).await.map(drop)
    }

    pub(super) async fn unstage(&self, at: &Path) -> Result<(), Status> {
        self.unmount(at).await?;
        // The last copy waits for the commit too.
        let at = at.to_owned();
        tokio::task::spawn_blocking(move || detach_copies(&at)).await.map_err(internal)
    }

    /// `read_only` is of the pod's mount alone.
    pub(super) async fn publish(
        &self,
        staging: &Path,
        flags: &[String],
        group: Option<Gid>,
        at: &Path,
        read_only: bool,
    ) -> Result<(), Status> {
        if self.own_mount_at(at)?.is_none() {
            // The kubelet does not stage again while it has the volume for an earlier pod.
            self.stage(staging, flags).await?;
            ensure_shared_with_kubelet(at.parent().unwrap_or(at))?;
            if let Some(group) = group.filter(|_| !read_only) {
                group::give(staging, group, Reach::Root).await?;
            }
            std::fs::create_dir_all(at).map_err(failed_at(at))?;
            self.node.mounter.bind(staging, at).await?;
        }

        if read_only { self.node.mounter.make_read_only(at).await } else { Ok(()) }
    }

    /// The last one waits for the commit, but only a minute for a missing data pod or cluster. It
    /// is lazy, because a question for the usage may still wait in the mount. Other nodes can use
    /// the volume meanwhile.
    pub(super) async fn unmount(&self, at: &Path) -> Result<(), Status> {
        while self.own_mount_at(at)?.is_some() {
            let flags = ["--no-mtab", "--no-canonicalize", "--lazy"];
            run(Command::new("umount").args(flags).arg(at)).await?;
        }
        Ok(())
    }

    pub(super) async fn stats(&self, at: &Path) -> Result<pb::VolumeStats, Status> {
        self.own_mount_at(at)?;
        let (usage, problem) = match self.ask(at).await {
            Answer::Usage(usage) => (usage, ""),
            Answer::Silent => (
                Vec::new(),
                "calls wait for the client or a file server: see the log of this node's data pod",
            ),
            Answer::Failed(_) => {
                (Vec::new(), "the mount has ended, and calls fail: delete the pod")
            }
        };

        let replicas = replicas(&self.node, &self.name).await;
        let volume_condition = Some(condition(problem.into(), replicas));
        Ok(pb::VolumeStats { usage, volume_condition })
    }

    /// A question that waits can not be ended, so a path has one at a time.
    async fn ask(&self, at: &Path) -> Answer {
        let Ok(busy) = self.questions.enter(&at.to_string_lossy()) else { return Answer::Silent };
        let asked = usage_at(at.to_owned());
        let question = tokio::spawn(async move {
            let _busy = busy;
            asked.await
        });

        match tokio::time::timeout(ANSWER_LIMIT, question).await {
            Ok(Ok(answer)) => answer,
            _ => Answer::Silent,
        }
    }

    /// Fails if something else is there.
    fn own_mount_at(&self, at: &Path) -> Result<Option<Entry>, Status> {
        match mount_at(at)? {
            Some(other) if !is_shared(&other) || other.source != self.name.as_str() => {
                Err(taken(at))
            }
            own => Ok(own),
        }
    }
}

fn is_shared(mount: &Entry) -> bool {
    TYPES.contains(&mount.kind.as_str())
}

fn mount_at(at: &Path) -> Result<Option<Entry>, Status> {
    Ok(mount_table::read()?.into_iter().rfind(|mount| mount.path == at))
}

async fn usage_at(at: PathBuf) -> Answer {
    // In a thread, a call that waits for the cluster would keep this process from ending.
    let format = ["--file-system", "--format=%S %b %f %a %c %d"];
    let mut stat = Command::new("stat");
    let ended = program::output(stat.args(format).arg(at)).await;

    // A program that could not start, or was killed, has learned nothing about the mount.
    let Some(output) = ended.ok().filter(|it| it.status.code().is_some()) else {
        return Answer::Silent;
    };
    let told = program::text(&stat, &output).and_then(|line| usage_in(&line));
    told.map_or_else(Answer::Failed, Answer::Usage)
}

fn usage_in(line: &str) -> Result<Vec<pb::VolumeUsage>, Status> {
    let numbers: Vec<u64> = line.split(' ').filter_map(|word| word.parse().ok()).collect();
    let [block, total, free, available, files, free_files] = numbers[..] else {
        return Err(internal(format!("stat has printed {line:?}")));
    };
    Ok(vec![
        usage(pb::Unit::Bytes, total * block, free * block, available * block),
        usage(pb::Unit::Inodes, files, free_files, free_files),
    ])
}
