//! The steps on pools and quotas, and the check that data lies in its pool.

use super::calls::Calls;
use super::volumes::Volumes;
use crate::cluster::SECOND_CLASS;
use crate::plan::{chance, draw};
use crate::sectors::VOLUME_BYTES;
use crate::trace;
use anyhow::ensure;
use futures_util::future::join_all;
use spline_admin::Error;
use spline_admin::volumes::{Attributes, Filter};
use spline_types::{PoolName, VolumeName};

/// More volumes than any quota allows are created at once.
const RIVALS: u64 = 4;

pub(super) const SECOND_POOL: &str = "second";

pub(super) fn second_pool() -> PoolName {
    SECOND_POOL.parse().expect("a valid name")
}

pub(super) async fn create_second(calls: &Calls) {
    let (name, class) = (second_pool(), SECOND_CLASS.parse().expect("a valid class"));
    let create = async || calls.mds.create_pool(&name, &class, None).await;
    calls.persist("create a pool", create).await;
}

/// Makes a pool of half of the disks, which the replicas of `default` then have to leave; or
/// removes it, if it is empty.
pub(super) async fn create_or_remove(calls: &Calls) -> bool {
    let (mds, name) = (&calls.mds, second_pool());
    if !calls.has_second_pool.get() {
        create_second(calls).await;
        calls.has_second_pool.set(true);
        return true;
    }

    let remove = async || match mds.remove_pool(&name).await {
        Err(Error::InUse(_)) => Ok(false),
        removed => removed.map(|_| true),
    };
    let is_removed = chance(0.2) && calls.persist("remove the pool", remove).await;
    calls.has_second_pool.set(!is_removed);
    is_removed
}

/// The pool for a new volume, clone or restore.
pub(super) fn any_attributes(calls: &Calls) -> Attributes {
    let choose = || if chance(0.6) { second_pool() } else { PoolName::default() };
    Attributes { pool: calls.has_second_pool.get().then(choose), ..Attributes::default() }
}

/// Lets several volumes race for a new quota. Exactly as many as it allows must get through.
pub(super) async fn fill_quota(calls: &Calls, volumes: &Volumes) -> bool {
    let (mds, prefix, allowed) = (&calls.mds, calls.unique("team") + "/", draw(1..RIVALS));
    let (bytes, count) =
        if chance(0.5) { (Some(allowed * VOLUME_BYTES), None) } else { (None, Some(allowed)) };
    let set = async || mds.set_quota(&prefix, Some(bytes), Some(count)).await;
    calls.persist(&format!("allow {allowed} volumes in {prefix}"), set).await;

    let names = Vec::from_iter((0..RIVALS).map(|_| calls.new_name(&prefix)));
    let create = async |name: &VolumeName| {
        let attempt = async || match volumes.try_create(name, &Attributes::default()).await {
            Err(error) if error.to_string().contains("the quota of") => Ok(()),
            created => created,
        };
        calls.persist(&format!("create {name}"), attempt).await
    };
    join_all(names.iter().map(create)).await;

    let look = async || anyhow::Ok((mds.list(&Filter::default()).await?, mds.quotas().await?));
    let (all, quotas) = calls.persist("count the volumes", look).await;
    let made = all.iter().filter(|volume| volume.name.starts_with(&prefix)).count() as u64;
    let quota = quotas.iter().find(|quota| quota.prefix == prefix);
    let counted = quota.map(|quota| (quota.volumes, quota.promised_bytes));
    if made != allowed || counted != Some((made, made * VOLUME_BYTES)) {
        trace::violation("quota_holds", format!("{made} volumes, {allowed} allowed, {quota:?}"));
    }

    for name in &names {
        calls.persist(&format!("delete {name}"), async || volumes.remove(name).await).await;
    }
    true
}

/// Waits until each replica is on a disk of its pool, and each pool has the data of its volumes.
pub(super) async fn wait_until_placed(calls: &Calls) {
    let mds = &calls.mds;
    let is_placed = async || {
        let status = mds.status().await?;
        for copyset in &status.copysets {
            let mut members =
                status.chunkservers.iter().filter(|it| copyset.members.contains(&it.id));
            ensure!(members.all(|it| it.pool == copyset.pool), "{copyset:?} {:?}", status.warnings);
        }

        for pool in mds.pools().await? {
            let filter = Filter { pool: pool.name.parse().ok(), ..Filter::default() };
            let stored: u64 = mds.list(&filter).await?.iter().map(|it| it.bytes_stored).sum();
            ensure!(pool.complete && pool.used_bytes >= stored, "{stored} bytes in {pool:?}");
        }
        Ok(())
    };
    calls.persist("see all data in its pool", is_placed).await;
}
