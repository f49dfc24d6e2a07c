//! Second failures: a quorum is lost for good, or a directory is put back from an old copy.
//!
//! Both need a cluster of three chunkservers, so that each has a replica of every copyset.

use super::calls::Calls;
use super::servers::Servers;
use super::snapshots::Snapshots;
use super::volumes::Volumes;
use crate::cluster::{DATA_DIR, Node, Role};
use crate::plan::{any, chance, draw, up_to};
use crate::{coverage, kernel, trace};
use anyhow::{Context, ensure};
use spline_admin::cluster::ClusterStatus;
use spline_admin::states::ServerState;
use spline_types::VolumeName;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

/// For an election, some writes, and a heartbeat that tells of them.
const AGE_OF_COPY: Duration = Duration::from_secs(6);
const PAUSE_MAX: Duration = Duration::from_secs(3);

/// A chunkserver and its host.
pub(super) struct Member {
    pub(super) id: u32,
    pub(super) node: Rc<Node>,
}

impl Member {
    pub(super) fn stop(&self) {
        self.node.hold();
        self.node.kill();
    }

    pub(super) fn empty_disk(&self) {
        self.node.kill();
        kernel::with(|kernel| kernel.disk(self.node.host).wipe(DATA_DIR));
    }
}

/// All chunkservers that are up, in a random order.
pub(super) fn shuffled(calls: &Calls, status: &ClusterStatus) -> Vec<Member> {
    let mut all = Vec::from_iter(calls.cluster.with_role(Role::Chunkserver).filter_map(|node| {
        let address = node.address().to_string();
        let mut there = status.chunkservers.iter().filter(|it| it.address == address);
        let id = there.find(|it| it.state == ServerState::Up)?.id;
        Some(Member { id, node: Rc::clone(node) })
    }));
    (0..all.len()).map(|_| all.swap_remove(draw(0..all.len()))).collect()
}

fn members(calls: &Calls, status: &ClusterStatus) -> [Member; 3] {
    shuffled(calls, status).try_into().ok().expect("the cluster is healthy")
}

/// Makes a clone, whose parent may be deleted. The model forgets all snapshots, because a salvage
/// changes those of a volume that is not intact.
async fn add_clone(
    calls: &Calls,
    volumes: &mut Volumes,
    snapshots: &mut Snapshots,
) -> Option<VolumeName> {
    if !snapshots.clone_any(volumes).await {
        return None;
    }

    for volume in Vec::from_iter(volumes.all()) {
        for snapshot in snapshots.forget(&volume).await {
            if chance(0.5) {
                let delete = async || calls.mds.delete_snapshot(snapshot.name.as_str()).await;
                calls.persist(&format!("delete {}", snapshot.name), delete).await;
            }
        }
    }
    volumes.all().last().map(|clone| clone.name.clone())
}

async fn flatten(calls: &Calls, clone: &VolumeName) {
    let has_ended = async || {
        let task = calls.mds.flatten(clone).await?;
        ensure!(task.is_none(), "it still has a layer");
        Ok(())
    };
    calls.persist(&format!("flatten {clone}"), has_ended).await;
    coverage::add("check.flatten_before_salvage", 1);
}

/// Loses two or three disks, salvages, lets the disks return, and replaces them.
pub(super) async fn lose_quorum(
    calls: &Calls,
    servers: &Servers,
    volumes: &mut Volumes,
    snapshots: &mut Snapshots,
) -> bool {
    let clone = if chance(0.4) { add_clone(calls, volumes, snapshots).await } else { None };
    if let Some(volume) = any(volumes.all()).filter(|_| chance(0.5)) {
        volumes.close(&volume).await;
    }
    volumes.wait_until_opened().await;
    let Ok(status) = servers.healthy().await else { return false };
    let [last, second, third] = members(calls, &status);

    trace::event(format_args!("FAULT all disks but that of {} are lost", last.node.name));
    let lags = chance(0.7);
    if lags {
        last.stop();
        if let Some(clone) = clone.filter(|_| chance(0.8)) {
            flatten(calls, &clone).await;
        }
        sleep(up_to(PAUSE_MAX)).await;
    }
    second.stop();
    third.stop();
    let mut lost = vec![second.id, third.id];
    if chance(0.1) {
        trace::event("FAULT and that one too");
        last.empty_disk();
        lost.push(last.id);
    }
    if lags {
        last.node.release();
    }

    for id in &lost {
        servers.give_up(*id).await;
    }
    let running = volumes.expect_losses();
    calls.persist("salvage", async || calls.mds.salvage(&lost, true).await).await;
    volumes.take_verdicts(&running).await;

    // Together they are a quorum of the old members.
    trace::event("FAULT the lost disks return");
    second.node.release();
    third.node.release();
    sleep(up_to(PAUSE_MAX)).await;
    second.empty_disk();
    third.empty_disk();
    servers.wait_until_healthy().await;
    true
}

/// Puts an old copy in place of a directory that has writes which a second chunkserver lacks,
/// while the third is away.
pub(super) async fn put_back_copy(calls: &Calls, servers: &Servers) -> bool {
    let Ok(status) = servers.healthy().await else { return false };
    let [copied, lagging, sound] = members(calls, &status);

    trace::event(format_args!("FAULT the disk of {} is copied", copied.node.name));
    let copy = kernel::with(|kernel| kernel.disk(copied.node.host).durable_copy());
    lagging.stop();
    sleep(AGE_OF_COPY).await;

    trace::event("FAULT the copy is put back");
    sound.stop();
    copied.node.kill();
    kernel::with(|kernel| kernel.disk(copied.node.host).put_back(copy));
    lagging.node.release();
    sleep(PAUSE_MAX + up_to(PAUSE_MAX)).await;
    sound.node.release();

    let is_set_aside = async || {
        let all = calls.mds.status().await?.chunkservers;
        let old = all.iter().find(|it| it.id == copied.id).context("it is not listed")?;
        ensure!(old.state == ServerState::Gone, "{old:?}");
        Ok(())
    };
    calls.persist("see the old copy set aside", is_set_aside).await;
    servers.give_up(copied.id).await;
    true
}
