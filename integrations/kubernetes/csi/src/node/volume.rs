//! One block volume on this node. Each step looks at what is there, and does what is missing.

use super::NodeSettings;
use super::allocation::is_unwritten;
use super::format_record::FormatRecord;
use super::group::{self, Reach};
use super::mounter::Mount;
use super::shared::SharedVolume;
use super::statistics::{condition, replicas, usage};
use crate::capability::{Access, Capability, FileSystem};
use crate::status::internal;
use spline_nbd_device::Device;
use spline_rpc::csi::{self as pb, Mode};
use spline_rpc::devices::devices_client::DevicesClient;
use spline_rpc::devices::{DeviceHealth, DeviceRequest, DeviceState};
use spline_types::{ByteSize, VolumeName};
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tonic::{Code, Response, Status};

/// Longest wait for the data pod, which may wait for a lease. The kubelet waits two minutes.
const DATA_POD_LIMIT: Duration = Duration::from_secs(90);
/// Longest wait for a new size to reach the device.
const GROWTH_LIMIT: Duration = Duration::from_secs(30);
const GROWTH_POLL: Duration = Duration::from_millis(100);
/// The name of the directory at which the kubelet stages a file system.
pub(super) const KUBELET_MOUNT_POINT: &str = "globalmount";

/// A device, and its health.
type Mapping = (Device, DeviceHealth);

pub(super) struct NodeVolume {
    node: Arc<NodeSettings>,
    name: VolumeName,
    format: FormatRecord,
    /// The same volume, if it turns out to be a shared one.
    pub(super) shared: SharedVolume,
}

impl NodeVolume {
    pub(super) fn new(node: Arc<NodeSettings>, name: VolumeName, shared: SharedVolume) -> Self {
        Self { format: FormatRecord::new(&node.runtime_dir, &name), node, name, shared }
    }

    pub(super) async fn stage(&self, at: &Path, capability: &Capability) -> Result<(), Status> {
        if matches!(capability.access, Access::Mount { .. }) {
            ensure_shared_with_kubelet(at)?;
        }
        let device = self.map(capability.migrates()).await?;
        let Access::Mount { file_system, flags } = &capability.access else {
            return self.format.remove();
        };

        let mounter = &self.node.mounter;
        let kind = match self.mount_at(at)? {
            Some(mount) if mount.device != device => return Err(taken(at)),
            Some(mount) => self.known_kind(mount.file_system, *file_system)?,
            None => {
                self.format_if_new(device, file_system.unwrap_or_default()).await?;
                let kind = self.known_kind(mounter.probe(device).await?, *file_system)?;
                mounter.mount(device, kind, flags, at).await?;
                kind
            }
        };

        // A clone may be larger than its source. A file system that does not grow is still usable.
        if self.mount_at(at)?.is_some_and(|mount| !mount.is_read_only)
            && let Err(status) = mounter.grow(device, kind, at).await
        {
            tracing::warn!(volume = %self.name, error = status.message(), "could not grow");
        }
        Ok(())
    }

    /// The volume's device. One that is fenced is replaced, once nothing uses it.
    async fn map(&self, migrate: bool) -> Result<Device, Status> {
        match self.inspect().await? {
            Some((device, DeviceHealth::Fenced)) => {
                if let Some(mount) = self.mounts_of(device)?.first() {
                    return Err(Status::failed_precondition(format!(
                        "another node has taken the volume, delete its pods on this one: name={} \
                         path={}",
                        self.name,
                        mount.path.display()
                    )));
                }
                self.unmap().await?;
            }
            Some(_) => {}
            None => self.format.remove()?,
        }

        let mut devices = DevicesClient::new(self.node.devices.clone());
        let mapped = of_data_pod(devices.map(self.request(migrate))).await?;
        Ok(mapped.ok_or_else(|| internal("the data pod names no device"))?.0)
    }

    /// Formats only what the cluster knows to be unwritten. That nothing is recognised on a device
    /// proves nothing: a failed read looks the same. This node has the volume by now, so nobody
    /// writes it between the question and the format.
    async fn format_if_new(&self, device: Device, kind: FileSystem) -> Result<(), Status> {
        if self.format.unfinished().is_none() {
            if !is_unwritten(&self.node.gateway, &self.name).await? {
                return Ok(());
            }
            self.format.begin(kind)?;
        }

        self.node.mounter.format(device, kind).await?;
        tracing::info!(volume = %self.name, %device, file_system = kind.as_str(), "formatted");
        self.format.remove()
    }

    fn known_kind(
        &self,
        found: Option<String>,
        asked: Option<FileSystem>,
    ) -> Result<FileSystem, Status> {
        let Some(found) = found else {
            return Err(Status::failed_precondition(format!(
                "no file system is found on a volume that has been written, so it is not \
                 formatted; look at it with volumeMode Block, or delete the claim if it has never \
                 been used: name={}",
                self.name
            )));
        };
        let kind = found.parse().ok().filter(|kind| asked.is_none_or(|asked| asked == *kind));
        kind.ok_or_else(|| {
            Status::failed_precondition(format!(
                "the volume holds something else than {}; use a class with its file system, or \
                 volumeMode Block: name={} found={found}",
                asked.map_or("ext4 or xfs", FileSystem::as_str),
                self.name
            ))
        })
    }

    pub(super) async fn unstage(&self, at: &Path) -> Result<(), Status> {
        let mapping = self.inspect().await?;
        if let Some((device, _)) = mapping
            && let Some(other) = self.mounts_of(device)?.iter().find(|mount| mount.path != at)
        {
            return Err(Status::failed_precondition(format!(
                "the volume is still mounted, unpublish it first: name={} path={}",
                self.name,
                other.path.display()
            )));
        }
        self.unmount(at).await?;
        detach_copies(at);

        // No other node could tell a half-made file system from a damaged one.
        if let Some((device, DeviceHealth::Serving | DeviceHealth::Waiting)) = mapping
            && let Some(kind) = self.format.unfinished()
            && let Err(status) = self.format_if_new(device, kind).await
        {
            tracing::warn!(volume = %self.name, error = status.message(), "left half formatted");
        }
        self.unmap().await
    }

    pub(super) async fn publish(
        &self,
        staging: &Path,
        at: &Path,
        capability: &Capability,
        read_only: bool,
    ) -> Result<(), Status> {
        let not_staged =
            || Status::failed_precondition(format!("stage the volume first: name={}", self.name));
        let (device, health) = self.inspect().await?.ok_or_else(not_staged)?;
        let device = match (health, &capability.access) {
            // The kubelet does not stage again while it has the volume for an earlier pod.
            (DeviceHealth::Fenced, _) => self.map(capability.migrates()).await?,
            _ => device,
        };

        let mounts = self.mounts_of(device)?;
        let staged = mounts.iter().find(|mount| mount.path == staging);
        let may_be_read_only = read_only || staged.is_some_and(|mount| mount.is_read_only);
        match self.mount_at(at)? {
            Some(mount) if mount.device != device => return Err(taken(at)),
            Some(mount) if mount.is_read_only && !may_be_read_only => return Err(taken(at)),
            Some(_) => {}
            None => {
                let other = mounts.iter().find(|mount| mount.path != staging);
                if let Some(other) =
                    other.filter(|_| capability.mode == Mode::SingleNodeSingleWriter)
                {
                    return Err(Status::failed_precondition(format!(
                        "the volume is for one pod, and another has it: name={} path={}",
                        self.name,
                        other.path.display()
                    )));
                }
                ensure_shared_with_kubelet(at.parent().unwrap_or(at))?;
                let source = match capability.access {
                    Access::Block => create_file(at).map(|()| device.to_string().into()),
                    Access::Mount { .. } | Access::Shared { .. } => {
                        staged.ok_or_else(not_staged)?;
                        if let Some(group) = capability.group.filter(|_| !may_be_read_only) {
                            group::give(staging, group, Reach::AllFiles).await?;
                        }
                        std::fs::create_dir_all(at).map(|()| staging.to_owned())
                    }
                };
                self.node.mounter.bind(&source.map_err(failed_at(at))?, at).await?;
            }
        }

        if read_only { self.node.mounter.make_read_only(at).await } else { Ok(()) }
    }

    /// Needs no data pod, so that pods can end while a node shuts down.
    pub(super) async fn unpublish(&self, at: &Path) -> Result<(), Status> {
        self.unmount(at).await?;

        // Never recursively: what is left in a directory is somebody's data.
        let removed = if at.is_dir() { std::fs::remove_dir(at) } else { std::fs::remove_file(at) };
        match removed {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(failed_at(at)(error)),
            _ => Ok(()),
        }
    }

    pub(super) async fn expand(&self, at: &Path, least: ByteSize) -> Result<ByteSize, Status> {
        let mapping = self.inspect().await?;
        let (device, _) = mapping.ok_or_else(|| self.not_at(at))?;
        let mounts = self.mounts_of(device)?;
        // A device that is only staged has no mount.
        if !mounts.is_empty() && mounts.iter().all(|mount| mount.path != at) {
            return Err(self.not_at(at));
        }

        let (mounter, begun) = (&self.node.mounter, Instant::now());
        while mounter.size(device) < least {
            if begun.elapsed() > GROWTH_LIMIT {
                return Err(Status::unavailable(format!(
                    "the new size has not reached the device yet: name={} size={} wanted={least}",
                    self.name,
                    mounter.size(device)
                )));
            }
            tokio::time::sleep(GROWTH_POLL).await;
        }

        // The pod's own mount may be read-only.
        let writable = mounts.iter().find(|it| it.file_system.is_some() && !it.is_read_only);
        if let Some(mount) = writable {
            let kind = self.known_kind(mount.file_system.clone(), None)?;
            mounter.grow(device, kind, &mount.path).await?;
        }
        Ok(mounter.size(device))
    }

    pub(super) async fn stats(&self, at: &Path) -> Result<pb::VolumeStats, Status> {
        let mount = self.mount_at(at)?.ok_or_else(|| self.not_at(at))?;
        let problem = match self.inspect().await {
            Ok(Some((device, _))) if device != mount.device => return Err(self.not_at(at)),
            Ok(None) => "the device is disconnected: delete the pod".into(),
            Ok(Some((_, DeviceHealth::Fenced))) => {
                "another node has taken the volume, and requests fail: delete the pod".into()
            }
            Ok(Some((_, DeviceHealth::Waiting))) => {
                "requests wait for the gateway: see the log of this node's data pod".into()
            }
            Ok(Some(_)) if mount.is_aborted => {
                "the file system is read-only after an error: see the node's kernel log".into()
            }
            Ok(Some(_)) => String::new(),
            Err(status) => status.message().to_owned(),
        };
        let volume_condition = Some(condition(problem, replicas(&self.node, &self.name).await));

        let usage = if mount.file_system.is_some() {
            let fs = rustix::fs::statvfs(at).map_err(|error| failed_at(at)(error.into()))?;
            let [total, free, available] =
                [fs.f_blocks, fs.f_bfree, fs.f_bavail].map(|blocks| blocks * fs.f_frsize);
            vec![
                usage(pb::Unit::Bytes, total, free, available),
                usage(pb::Unit::Inodes, fs.f_files, fs.f_ffree, fs.f_favail),
            ]
        } else {
            let size = self.node.mounter.size(mount.device).0;
            vec![usage(pb::Unit::Bytes, size, size, 0)]
        };

        Ok(pb::VolumeStats { usage, volume_condition })
    }

    async fn inspect(&self) -> Result<Option<Mapping>, Status> {
        let mut devices = DevicesClient::new(self.node.devices.clone());
        of_data_pod(devices.inspect(self.request(false))).await
    }

    async fn unmap(&self) -> Result<(), Status> {
        self.format.remove()?;
        let mut devices = DevicesClient::new(self.node.devices.clone());
        of_data_pod(devices.unmap(self.request(false))).await.map(drop)
    }

    fn request(&self, migrate: bool) -> DeviceRequest {
        DeviceRequest { volume: self.name.to_string(), migrate }
    }

    async fn unmount(&self, at: &Path) -> Result<(), Status> {
        for _ in self.node.mounter.mounts()?.iter().filter(|mount| mount.path == at) {
            if self.mount_at(at)?.is_some() {
                self.node.mounter.unmount(at).await?;
            }
        }
        Ok(())
    }

    fn mount_at(&self, at: &Path) -> Result<Option<Mount>, Status> {
        Ok(self.node.mounter.mounts()?.into_iter().rfind(|mount| mount.path == at))
    }

    fn mounts_of(&self, device: Device) -> Result<Vec<Mount>, Status> {
        Ok(self.node.mounter.mounts()?.into_iter().filter(|it| it.device == device).collect())
    }

    fn not_at(&self, at: &Path) -> Status {
        let (name, at) = (&self.name, at.display());
        Status::not_found(format!("the volume is not mounted there: name={name} path={at}"))
    }
}

async fn of_data_pod(
    call: impl Future<Output = Result<Response<DeviceState>, Status>>,
) -> Result<Option<Mapping>, Status> {
    let silent = |why: &str| {
        Status::unavailable(format!("this node's data pod does not answer, check it: {why}"))
    };
    let state = match tokio::time::timeout(DATA_POD_LIMIT, call).await {
        Ok(Ok(state)) => state.into_inner(),
        Ok(Err(status)) if matches!(status.code(), Code::Unavailable | Code::Unknown) => {
            return Err(silent(status.message()));
        }
        Ok(Err(status)) => return Err(Status::new(status.code(), status.message())),
        Err(elapsed) => return Err(silent(&elapsed.to_string())),
    };
    Ok(state.path.parse().ok().map(|device| (device, state.health())))
}

/// The kubelet makes this directory. If it is missing, the kubelet's directory is not mounted here,
/// and a mount there would stay in this container, while the pod writes to the node's own disk.
pub(super) fn ensure_shared_with_kubelet(dir: &Path) -> Result<(), Status> {
    if dir.try_exists().is_ok_and(|exists| !exists) {
        return Err(Status::failed_precondition(format!(
            "the driver does not see the kubelet's directory; set the chart's nodes.kubeletDir to \
             the one with which this path begins: path={}",
            dir.display()
        )));
    }
    Ok(())
}

/// A container that mounts the node's directories keeps a copy of the mount, and so keeps the
/// device busy. Removing the mount point ends all copies. The staging directory of a raw device
/// must stay: without it, the kubelet would not repeat an unstage that has failed.
pub(super) fn detach_copies(staging: &Path) {
    if staging.ends_with(KUBELET_MOUNT_POINT)
        && let Err(error) = std::fs::remove_dir(staging)
        && error.kind() != ErrorKind::NotFound
    {
        tracing::warn!(path = %staging.display(), %error, "could not remove the mount point");
    }
}

fn create_file(at: &Path) -> std::io::Result<()> {
    std::fs::File::options().append(true).create(true).open(at).map(drop)
}

pub(super) fn taken(at: &Path) -> Status {
    Status::already_exists(format!(
        "the path has another volume, or this one read-only: path={}",
        at.display()
    ))
}

pub(super) fn failed_at(at: &Path) -> impl Fn(std::io::Error) -> Status {
    move |error| internal(format!("{error}: path={}", at.display()))
}
