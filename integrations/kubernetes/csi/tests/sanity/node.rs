//! The Node service.

use crate::controller::numbers;
use crate::rig::{GIB, Rig, block, create, files, id, range, refused};
use spline_rpc::csi::{self as pb, Empty, Mode};
use spline_rpc::devices::ReplicaHealth;
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::Path;
use tonic::Code::{AlreadyExists, FailedPrecondition, InvalidArgument, NotFound};
use tonic::Status;

/// One volume, as the kubelet uses it.
#[derive(Clone)]
struct Use<'a> {
    rig: &'a Rig,
    volume: String,
    capability: Option<pb::VolumeCapability>,
    staging: String,
    target: String,
    readonly: bool,
}

impl<'a> Use<'a> {
    async fn new(
        rig: &'a Rig,
        name: &str,
        capability: pb::VolumeCapability,
    ) -> Result<Self, Status> {
        let (staging, target) = (rig.path(&format!("{name} staging")), rig.path(name));
        fs::create_dir_all(&staging).expect("the kubelet makes it");
        let (volume, capability) = (rig.volume(name).await?, Some(capability));
        Ok(Self { rig, volume, capability, staging, target, readonly: false })
    }

    fn at(&self, path: &str) -> pb::PathRequest {
        pb::PathRequest { volume_id: self.volume.clone(), path: path.into() }
    }

    async fn stage(&self) -> Result<(), Status> {
        let request = pb::StageRequest {
            volume_id: self.volume.clone(),
            staging_target_path: self.staging.clone(),
            volume_capability: self.capability.clone(),
            ..Default::default()
        };
        self.rig.node().node_stage_volume(request).await.map(drop)
    }

    async fn publish(&self) -> Result<(), Status> {
        let request = pb::PublishRequest {
            volume_id: self.volume.clone(),
            staging_target_path: self.staging.clone(),
            target_path: self.target.clone(),
            volume_capability: self.capability.clone(),
            readonly: self.readonly,
            ..Default::default()
        };
        self.rig.node().node_publish_volume(request).await.map(drop)
    }

    async fn unpublish(&self) -> Result<(), Status> {
        self.rig.node().node_unpublish_volume(self.at(&self.target)).await.map(drop)
    }

    async fn unstage(&self) -> Result<(), Status> {
        self.rig.node().node_unstage_volume(self.at(&self.staging)).await.map(drop)
    }

    async fn stats(&self) -> Result<pb::VolumeStats, Status> {
        Ok(self.rig.node().node_get_volume_stats(self.at(&self.target)).await?.into_inner())
    }

    async fn expand(&self, at: &str) -> Result<i64, Status> {
        let request = pb::NodeExpandRequest {
            volume_id: self.volume.clone(),
            volume_path: at.into(),
            capacity_range: range(GIB, 0),
            ..Default::default()
        };
        Ok(self.rig.node().node_expand_volume(request).await?.get_ref().capacity_bytes)
    }

    #[track_caller]
    fn assert_nothing_is_left(&self) {
        let state = self.rig.machine.state();
        assert!(state.devices.is_empty() && state.mounts.is_empty(), "{state:?}");
        assert!(!Path::new(&self.target).exists());
    }
}

fn ext4() -> pb::VolumeCapability {
    files("ext4", Mode::SingleNodeWriter)
}

#[tokio::test]
async fn calls_that_lack_something_are_refused() -> anyhow::Result<()> {
    let rig = Rig::start()?;
    assert_eq!(numbers(rig.node().node_get_capabilities(Empty {}).await?), [1, 2, 3, 4, 5, 6]);
    let info = rig.node().node_get_info(Empty {}).await?.into_inner();
    assert_eq!((&*info.node_id, info.max_volumes_per_node), ("node1", 7));

    let good = Use::new(&rig, "a", ext4()).await?;
    let bad = Use { volume: String::new(), ..good.clone() };
    for result in
        [bad.stage().await, bad.publish().await, bad.unpublish().await, bad.unstage().await]
    {
        refused(result, InvalidArgument, "volume_id");
    }
    refused(bad.stats().await, InvalidArgument, "volume_id");
    refused(bad.expand(&bad.target).await, InvalidArgument, "volume_id");

    let bad = Use { staging: String::new(), target: String::new(), ..good.clone() };
    for result in
        [bad.stage().await, bad.publish().await, bad.unpublish().await, bad.unstage().await]
    {
        refused(result, InvalidArgument, "target_path");
    }
    refused(bad.stats().await, InvalidArgument, "volume_path");
    refused(bad.expand("").await, InvalidArgument, "volume_path");

    let bad = Use { capability: None, ..good.clone() };
    refused(bad.stage().await, InvalidArgument, "volume_capability");
    refused(bad.publish().await, InvalidArgument, "volume_capability");
    let bad = Use { capability: Some(block(Mode::MultiNodeMultiWriter)), ..good.clone() };
    refused(bad.stage().await, InvalidArgument, "migratable");
    refused(Use { volume: "file:/etc/a".into(), ..good.clone() }.stage().await, NotFound, "file:");

    refused(good.publish().await, FailedPrecondition, "stage");
    refused(good.stats().await, NotFound, "k8s/a");
    refused(good.expand("some/path").await, NotFound, "k8s/a");
    good.assert_nothing_is_left();
    Ok(())
}

#[tokio::test]
async fn each_call_of_a_volumes_life_can_be_repeated() -> anyhow::Result<()> {
    let rig = Rig::start()?;
    rig.machine.state().size = GIB as u64;
    let single = Mode::SingleNodeSingleWriter;
    for (name, capability, mounts) in
        [("files", files("xfs", single), 2), ("raw", block(single), 1)]
    {
        let used = Use { readonly: true, ..Use::new(&rig, name, capability).await? };
        for _ in 0..2 {
            used.stage().await?;
            assert_eq!(used.expand(&used.staging).await?, GIB);
        }
        for _ in 0..2 {
            used.publish().await?;
            assert_eq!(used.expand(&used.target).await?, GIB);
        }
        assert_eq!(rig.machine.state().mounts.len(), mounts);

        let stats = used.stats().await?;
        assert!(stats.usage.len() == mounts && stats.usage[0].total > 0, "{stats:?}");
        assert!(stats.volume_condition.is_some_and(|condition| !condition.abnormal));
        let second = Use { target: rig.path("second"), ..used.clone() };
        refused(second.stats().await, NotFound, "second");
        refused(second.expand(&second.target).await, NotFound, "second");
        refused(second.publish().await, FailedPrecondition, "one pod");
        refused(
            Use { readonly: false, ..used.clone() }.publish().await,
            AlreadyExists,
            "read-only",
        );
        refused(used.unstage().await, FailedPrecondition, "still mounted");

        for _ in 0..2 {
            used.unpublish().await?;
        }
        for _ in 0..2 {
            used.unstage().await?;
        }
        used.assert_nothing_is_left();
    }
    let state = rig.machine.state();
    assert_eq!((state.formats, state.growths), (1, 6));
    Ok(())
}

#[tokio::test]
async fn a_call_that_ends_at_any_point_is_finished_by_the_next() -> anyhow::Result<()> {
    let rig = Rig::start()?;
    for point in 0.. {
        let used = Use { readonly: true, ..Use::new(&rig, &format!("v{point}"), ext4()).await? };
        rig.machine.state().fails_in = Some(point);

        if used.stage().await.is_err() {
            used.stage().await?;
        }
        if used.publish().await.is_err() {
            used.publish().await?;
        }
        let read_only = Vec::from_iter(rig.machine.state().mounts.iter().map(|it| it.is_read_only));
        assert_eq!(read_only, [false, true], "{point}");
        if used.unpublish().await.is_err() {
            used.unpublish().await?;
        }
        if used.unstage().await.is_err() {
            used.unstage().await?;
        }

        used.assert_nothing_is_left();
        if rig.machine.state().fails_in.take().is_some() {
            assert_eq!(point, 18, "before and after each of nine steps");
            break;
        }
    }
    Ok(())
}

#[tokio::test]
async fn only_an_unwritten_volume_or_an_unfinished_format_is_formatted() -> anyhow::Result<()> {
    let rig = Rig::start()?;
    let formats = || rig.machine.state().formats;

    // Nothing is recognised on it, as after a failed read. So it is with its clone.
    let written = Use::new(&rig, "written", ext4()).await?;
    rig.write(&written.volume)?;
    let source = Some(pb::ContentSource { volume: Some(id(&written.volume)), snapshot: None });
    let clone = pb::CreateVolumeRequest { volume_content_source: source, ..create("clone", GIB) };
    let clone = Use { volume: rig.create(clone).await?.volume_id, ..written.clone() };
    for used in [&written, &clone] {
        refused(used.stage().await, FailedPrecondition, "not formatted");
        used.unstage().await?;
    }
    rig.machine.state().file_systems.insert(written.volume.clone(), "xfs".into());
    refused(written.stage().await, FailedPrecondition, "found=xfs");
    written.unstage().await?;
    assert_eq!(formats(), 0);

    // The format is interrupted after its first write. Either call finishes it.
    let interrupted = async |name| {
        let used = Use::new(&rig, name, ext4()).await?;
        rig.machine.state().fails_in = Some(2);
        assert!(used.stage().await.is_err());
        rig.write(&used.volume).map(|()| used)
    };
    let again = interrupted("again").await?;
    again.stage().await?;
    again.unstage().await?;
    again.stage().await?;
    again.unstage().await?;
    assert_eq!(formats(), 1);
    interrupted("given-up").await?.unstage().await?;
    assert_eq!(formats(), 2);

    // Another node has had the volume since.
    let fenced = interrupted("fenced").await?;
    rig.machine.state().is_fenced = true;
    refused(fenced.stage().await, FailedPrecondition, "not formatted");
    let disconnected = interrupted("disconnected").await?;
    rig.machine.state().devices.clear();
    refused(disconnected.stage().await, FailedPrecondition, "not formatted");
    assert_eq!(formats(), 2);

    // To be opened and read is not to be written. One block at the far end is.
    let large = Use { volume: rig.create(create("large", 20 * GIB)).await?.volume_id, ..written };
    rig.qemu_io(&large.volume, "read 0 4k")?;
    large.stage().await?;
    large.unstage().await?;
    rig.machine.state().file_systems.clear();
    rig.qemu_io(&large.volume, &format!("write {} 512", 20 * GIB - 512))?;
    refused(large.stage().await, FailedPrecondition, "not formatted");
    assert_eq!(formats(), 3);
    Ok(())
}

#[tokio::test]
async fn a_fenced_volume_is_reported_and_not_given_to_another_pod() -> anyhow::Result<()> {
    let rig = Rig::start()?;
    let used = Use::new(&rig, "a", files("", Mode::SingleNodeMultiWriter)).await?;
    used.stage().await?;
    used.publish().await?;

    rig.machine.state().is_fenced = true;
    let condition = used.stats().await?.volume_condition.unwrap_or_default();
    assert!(condition.abnormal && condition.message.contains("another node"), "{condition:?}");
    let second = Use { target: rig.path("second"), ..used.clone() };
    refused(second.stage().await, FailedPrecondition, "another node");
    refused(second.publish().await, FailedPrecondition, "another node");

    used.unpublish().await?;
    used.unstage().await?;
    used.assert_nothing_is_left();
    Ok(())
}

#[tokio::test]
async fn the_condition_has_the_health_of_the_replicas() -> anyhow::Result<()> {
    let rig = Rig::start()?;
    let used = Use::new(&rig, "a", files("", Mode::SingleNodeMultiWriter)).await?;
    used.stage().await?;
    used.publish().await?;

    for (health, loss, abnormal, words) in [
        ("healthy", "", false, "is healthy"),
        ("unknown", "", false, "has not told"),
        ("degraded", "", true, "lacks a replica"),
        ("last_replica", "", true, "one replica left"),
        ("damaged", "", true, "cannot be read"),
        ("unavailable", "", true, "no quorum"),
        ("healthy", "unknown", true, "spline volume losses"),
    ] {
        let replicas = ReplicaHealth { health: health.into(), loss: loss.into() };
        rig.machine.state().replicas = Some(replicas);
        let condition = used.stats().await?.volume_condition.unwrap_or_default();
        assert!(
            condition.abnormal == abnormal && condition.message.contains(words),
            "{condition:?}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn nothing_is_mounted_where_the_kubelet_does_not_see_it() -> anyhow::Result<()> {
    let rig = Rig::start()?;
    let used = Use::new(&rig, "a", files("", Mode::SingleNodeMultiWriter)).await?;
    let unseen = Use { staging: rig.path("snap/staging"), ..used.clone() };
    refused(unseen.stage().await, FailedPrecondition, "nodes.kubeletDir");

    used.stage().await?;
    let unseen = Use { target: rig.path("snap/pod/mount"), ..used.clone() };
    refused(unseen.publish().await, FailedPrecondition, "nodes.kubeletDir");
    assert!(!Path::new(&rig.path("snap")).exists());
    Ok(())
}

#[tokio::test]
async fn only_a_mount_point_is_removed_before_the_unmap() -> anyhow::Result<()> {
    let rig = Rig::start()?;
    let used = Use { staging: rig.path("globalmount"), ..Use::new(&rig, "a", ext4()).await? };
    fs::create_dir(&used.staging)?;
    used.stage().await?;

    // After both points of the unmount, so the unmap fails.
    rig.machine.state().fails_in = Some(2);
    assert!(used.unstage().await.is_err());
    assert_eq!(rig.machine.state().devices.len(), 1);
    assert!(!Path::new(&used.staging).exists());
    used.unstage().await?;
    used.assert_nothing_is_left();

    let raw = Use::new(&rig, "raw", block(Mode::SingleNodeWriter)).await?;
    raw.stage().await?;
    raw.unstage().await?;
    assert!(Path::new(&raw.staging).exists());
    Ok(())
}

#[tokio::test]
async fn all_files_get_the_pods_group_unless_the_root_has_it() -> anyhow::Result<()> {
    let rig = Rig::start()?;
    let with_group = |group: &str| {
        let mount = pb::MountVolume { volume_mount_group: group.into(), ..Default::default() };
        pb::VolumeCapability { mount: Some(mount), ..ext4() }
    };
    let own_group = rustix::process::getegid().as_raw().to_string();
    let used = Use::new(&rig, "a", with_group(&own_group)).await?;
    used.stage().await?;
    for wrong in ["staff", "-1", "4294967295"] {
        let bad = Use { capability: Some(with_group(wrong)), ..used.clone() };
        refused(bad.publish().await, InvalidArgument, wrong);
    }

    let paths = ["", "dir", "dir/file", "../outside"].map(|it| Path::new(&used.staging).join(it));
    let [root, dir, file, outside] = &paths;
    fs::create_dir(dir)?;
    fs::write(file, "")?;
    fs::write(outside, "")?;
    symlink(outside, root.join("link"))?;
    let before = [0o755, 0o700, 0o4500, 0o600];
    for (path, mode) in paths.iter().zip(before) {
        fs::set_permissions(path, Permissions::from_mode(mode))?;
    }
    let modes = || paths.each_ref().map(|it| fs::metadata(it).expect("exists").mode() & 0o7777);

    Use { readonly: true, ..used.clone() }.publish().await?;
    used.unpublish().await?;
    assert_eq!(modes(), before);

    used.publish().await?;
    used.unpublish().await?;
    assert_eq!(modes(), [0o2775, 0o2770, 0o4760, 0o600]);

    fs::set_permissions(file, Permissions::from_mode(0o400))?;
    used.publish().await?;
    assert_eq!(modes(), [0o2775, 0o2770, 0o400, 0o600]);
    Ok(())
}
