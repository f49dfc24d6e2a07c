//! The controller's calls on snapshots. A group is the snapshots of one cut: they all have the same
//! name, which is the group's id.

use super::volumes::{Volumes, page_limit, unknown_token};
use crate::names;
use crate::status::{internal, missing, of_cluster, required};
use spline_admin::Error;
use spline_admin::snapshots::Snapshot;
use spline_rpc::csi as pb;
use spline_types::{LabelChange, VolumeName};
use std::collections::BTreeSet;
use tonic::{Code, Status};

/// Labels with the name that the caller has chosen.
const SINGLE_LABEL: &str = "csi-snapshot";
const GROUP_LABEL: &str = "csi-group";

#[derive(Clone, Debug)]
pub(crate) struct Snapshots(pub(super) Volumes);

impl Snapshots {
    pub(crate) async fn create(&self, name: &str, volume: &str) -> Result<pb::Snapshot, Status> {
        let volume = required("source_volume_id", volume)?.to_owned();
        let cut = self.cut(SINGLE_LABEL, name, &[volume]).await?;
        cut.into_iter().next().ok_or_else(|| internal("the cluster has made no snapshot"))
    }

    pub(crate) async fn create_group(
        &self,
        name: &str,
        volumes: &[String],
    ) -> Result<pb::GroupSnapshot, Status> {
        if volumes.is_empty() {
            return Err(missing("source_volume_ids"));
        }
        Ok(group(names::plain(name), self.cut(GROUP_LABEL, name, volumes).await?))
    }

    /// Never by force, which would take the volume from a node whose data pod is being replaced.
    async fn cut(
        &self,
        key: &str,
        name: &str,
        volumes: &[String],
    ) -> Result<Vec<pb::Snapshot>, Status> {
        let Volumes { mds, busy, .. } = &self.0;
        let label = format!("{key}={}", names::plain(required("name", name)?));
        let volumes = BTreeSet::from_iter(volumes.iter().map(String::as_str));
        let locked = volumes.iter().copied().chain([label.as_str()]).map(|name| busy.enter(name));
        let _busy = locked.collect::<Result<Vec<_>, _>>()?;

        let selector = label.parse().map_err(internal)?;
        let found = mds.snapshots_with(None, false, &[selector]).await.map_err(of_cluster)?;
        let found = Vec::from_iter(found.iter().filter(|it| self.0.name(&it.volume).is_ok()));
        if let Some(first) = found.first() {
            if BTreeSet::from_iter(found.iter().map(|it| it.volume.as_str())) != volumes {
                return Err(Status::already_exists(format!(
                    "the name is that of a snapshot of other volumes, choose another: name={}",
                    first.full_name()
                )));
            }
            return Ok(found.into_iter().map(message).collect());
        }

        let ids = volumes.iter().map(|volume| self.name(&names::snapshot_id(volume, name)));
        let ids = ids.collect::<Result<Vec<_>, _>>()?;
        let label = LabelChange::setting(&label).map_err(internal)?;
        let cut = mds.cut(&ids, false, &[label]).await.map_err(of_cluster)?;
        Ok(cut.snapshots.iter().map(message).collect())
    }

    pub(crate) async fn delete(&self, id: &str) -> Result<(), Status> {
        if self.name(required("snapshot_id", id)?).is_err() {
            return Ok(());
        }
        match self.0.mds.delete_snapshot(id).await {
            Ok(_) | Err(Error::NotFound(_)) => Ok(()),
            Err(error) => Err(of_cluster(error)),
        }
    }

    pub(crate) async fn delete_group(&self, asked: &pb::GroupRequest) -> Result<(), Status> {
        for id in members(asked)? {
            self.delete(id).await?;
        }
        Ok(())
    }

    pub(crate) async fn get(&self, id: &str) -> Result<pb::Snapshot, Status> {
        let none = || Status::not_found(format!("there is no such snapshot: name={id:?}"));
        let (volume, name) = self.name(id)?.snapshot().ok_or_else(none)?;
        let all = self.0.mds.snapshots(Some(&volume), false).await.map_err(of_cluster)?;
        all.iter().find(|it| it.name == name.as_str()).map(message).ok_or_else(none)
    }

    pub(crate) async fn get_group(
        &self,
        asked: &pb::GroupRequest,
    ) -> Result<pb::GroupSnapshot, Status> {
        let (id, mut snapshots) = (asked.group_snapshot_id.clone(), Vec::new());
        for member in members(asked)? {
            snapshots.push(self.get(member).await?);
        }
        if snapshots.is_empty() {
            return Err(Status::not_found(format!("name the group's snapshots: group={id:?}")));
        }
        Ok(group(id, snapshots))
    }

    pub(super) async fn list(&self, asked: &pb::ListRequest) -> Result<pb::SnapshotList, Status> {
        let listed = if asked.snapshot_id.is_empty() {
            self.page(asked).await
        } else {
            self.get(&asked.snapshot_id).await.map(|one| (vec![one], String::new()))
        };
        let (page, next_token) = match listed {
            Err(status) if status.code() == Code::NotFound => Default::default(),
            listed => listed?,
        };

        let volume = &asked.source_volume_id;
        let fitting =
            page.into_iter().filter(|it| volume.is_empty() || it.source_volume_id == *volume);
        let entries = fitting.map(|it| pb::SnapshotEntry { snapshot: Some(it) }).collect();
        Ok(pb::SnapshotList { entries, next_token })
    }

    /// A page, and the token of the next: the volume's id and the era of its last snapshot.
    async fn page(&self, asked: &pb::ListRequest) -> Result<(Vec<pb::Snapshot>, String), Status> {
        let given = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
        let position = |token: String| {
            let parts = token.split_once('.');
            let parts = parts.and_then(|(id, era)| id.parse().ok().zip(era.parse().ok()));
            parts.ok_or_else(|| unknown_token(&token))
        };
        let after = given(&asked.starting_token).map(position).transpose()?;
        let limit = page_limit(asked)?.map_or(usize::MAX, |limit| limit as usize);
        let of = given(&asked.source_volume_id).map(|id| self.0.name(&id)).transpose()?;

        let listed = self.0.mds.snapshot_page(of.as_ref(), false, &[], after).await;
        let (mut page, mut next) = listed.map_err(of_cluster)?;
        page.retain(|it| self.0.name(&it.volume).is_ok());
        if page.len() > limit {
            page.truncate(limit);
            next = page.last().map(|last| (last.volume_id, last.era));
        }

        let token = next.map(|(id, era)| format!("{id}.{era}")).unwrap_or_default();
        Ok((page.iter().map(message).collect(), token))
    }

    fn name(&self, id: &str) -> Result<VolumeName, Status> {
        let none = || Status::not_found(format!("write a snapshot as VOLUME@NAME: name={id:?}"));
        self.0.name(id.split_once('@').ok_or_else(none)?.0)?;
        id.parse().map_err(|_| none())
    }
}

/// The snapshots of a request, if they all belong to its group.
fn members(asked: &pb::GroupRequest) -> Result<&[String], Status> {
    let ending = format!("@{}", required("group_snapshot_id", &asked.group_snapshot_id)?);
    match asked.snapshot_ids.iter().find(|id| !id.ends_with(&ending)) {
        Some(other) => Err(Status::invalid_argument(format!(
            "the names of the group's snapshots end in {ending}: name={other:?}"
        ))),
        None => Ok(&asked.snapshot_ids),
    }
}

fn group(group_snapshot_id: String, snapshots: Vec<pb::Snapshot>) -> pb::GroupSnapshot {
    let creation_time = snapshots.first().and_then(|first| first.creation_time);
    pb::GroupSnapshot { group_snapshot_id, snapshots, creation_time, ready_to_use: true }
}

fn message(snapshot: &Snapshot) -> pb::Snapshot {
    let (seconds, millis) = (snapshot.created_unix_ms / 1000, snapshot.created_unix_ms % 1000);
    pb::Snapshot {
        size_bytes: snapshot.size_bytes as i64,
        snapshot_id: snapshot.full_name(),
        source_volume_id: snapshot.volume.clone(),
        creation_time: Some(pb::Timestamp {
            seconds: seconds as i64,
            nanos: millis as i32 * 1_000_000,
        }),
        ready_to_use: true,
        group_snapshot_id: snapshot.labels.get(GROUP_LABEL).cloned().unwrap_or_default(),
    }
}
