//! The service `Snapshots`: snapshots, rollbacks and clones. For the command line and
//! orchestrators.

use super::routes::Routes;
use super::schedule_rights::ensure_own_snapshot;
use super::scope::{source_name, visible_name};
use super::volumes::volume;
use super::{attributes, label_list, name, optional, parsed};
use crate::ops::leadership::Leadership;
use crate::ops::snapshot::{DiffPage, DiffQuery, Origin, SnapshotInfo};
use crate::ops::volume::resolve_attributes;
use spline_metadata::record::snapshots::{SnapshotId, Stage};
use spline_metadata::refusal::Refusal;
use spline_rpc::{mds as pb, token};
use spline_types::PoolId;

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .route(pb::snapshots::Create, create)
        .route(pb::snapshots::List, list)
        .route(pb::snapshots::Rename, rename)
        .route(pb::snapshots::Label, label)
        .route(pb::snapshots::Delete, delete)
        .route(pb::snapshots::Rollback, rollback)
        .route(pb::snapshots::CreateClone, create_clone)
        .route(pb::snapshots::Children, children)
        .route(pb::snapshots::Diff, diff)
}

async fn create(
    leadership: &Leadership,
    asked: pb::CreateSnapshotsRequest,
) -> Result<pb::CreateSnapshotsReply, Refusal> {
    let names = asked.names.iter().map(|text| name(text)).collect::<Result<Vec<_>, _>>()?;
    // Checked before anything is cut.
    let wanted = attributes("", &asked.labels, false)?;
    leadership
        .context
        .meta_log
        .peek(|state| resolve_attributes(&wanted, state, PoolId::DEFAULT))?;

    let cut = leadership.snapshots.cut(&names, Origin::Manual, asked.force).await?;
    let mut snapshots = Vec::new();
    for id in cut.ids {
        if !wanted.labels.is_empty() {
            leadership.snapshots.label(id, &wanted.labels).await?;
        }
        snapshots.push(snapshot(leadership.snapshots.get(id).await?));
    }
    Ok(pb::CreateSnapshotsReply { snapshots, existed: cut.existed })
}

async fn list(
    leadership: &Leadership,
    asked: pb::ListSnapshotsRequest,
) -> Result<pb::ListSnapshotsReply, Refusal> {
    let of =
        (!asked.volume.is_empty()).then(|| visible_name(leadership, &asked.volume)).transpose()?;
    let (selectors, after) = (label_list(&asked.selectors)?, asked.after.map(id));
    let (page, next) = leadership
        .snapshots
        .list(of.as_ref(), asked.hidden, &selectors, after, token::tenant())
        .await?;
    let next = next.map(|id| pb::SnapshotRef { volume_id: id.volume.get(), era: id.era.get() });
    let covered = page.into_iter().filter(|it| of.is_some() || token::covers(&it.volume));
    Ok(pb::ListSnapshotsReply { snapshots: covered.map(snapshot).collect(), next })
}

async fn rename(
    leadership: &Leadership,
    asked: pb::RenameSnapshotRequest,
) -> Result<pb::Snapshot, Refusal> {
    let new_name = asked.new_name.parse().map_err(Refusal::invalid)?;
    let name = name(&asked.name)?;
    ensure_own_snapshot(leadership, &name).await?;
    leadership.snapshots.rename(&name, new_name).await.map(snapshot)
}

async fn label(leadership: &Leadership, asked: pb::LabelRequest) -> Result<pb::Snapshot, Refusal> {
    let id = leadership.snapshots.id_of(&name(&asked.name)?).await?;
    leadership.snapshots.label(id, &label_list(&asked.changes)?).await?;
    leadership.snapshots.get(id).await.map(snapshot)
}

async fn delete(
    leadership: &Leadership,
    asked: pb::SnapshotRequest,
) -> Result<pb::DeleteSnapshotReply, Refusal> {
    let name = name(&asked.name)?;
    ensure_own_snapshot(leadership, &name).await?;
    let needs = leadership.snapshots.delete(&name).await?;
    Ok(pb::DeleteSnapshotReply {
        existed: needs.is_some(),
        // They name other volumes.
        needed_by: needs.filter(|_| !token::is_scoped()).unwrap_or_default(),
    })
}

async fn rollback(
    leadership: &Leadership,
    asked: pb::RollbackRequest,
) -> Result<pb::Volume, Refusal> {
    Ok(volume(&leadership.snapshots.roll_back(&name(&asked.name)?, asked.force).await?))
}

async fn create_clone(
    leadership: &Leadership,
    asked: pb::CreateCloneRequest,
) -> Result<pb::CreateCloneReply, Refusal> {
    let size = Some(asked.size_bytes).filter(|size| *size > 0);
    let attributes = attributes(&asked.pool, &asked.labels, asked.encrypt)?;
    let source = source_name(leadership, &asked.source)?;
    let name = name(&asked.name)?;
    let existed = leadership.snapshots.create_clone(&source, &name, size, &attributes).await?;
    let clone = crate::ops::encryption::begin(leadership, &name, !existed).await?;
    Ok(pb::CreateCloneReply { volume: Some(volume(&clone)), existed })
}

async fn children(
    leadership: &Leadership,
    asked: pb::SnapshotRequest,
) -> Result<pb::ChildrenReply, Refusal> {
    let clones = leadership.snapshots.children(&name(&asked.name)?).await?;
    let names = clones.iter().map(ToString::to_string);
    Ok(pb::ChildrenReply { volumes: names.filter(|name| token::covers(name)).collect() })
}

async fn diff(leadership: &Leadership, asked: pb::DiffRequest) -> Result<pb::DiffReply, Refusal> {
    let query = DiffQuery {
        name: name(&asked.name)?,
        from: parsed(&asked.from)?,
        after: optional(&asked.after)?,
        limit: asked.limit as usize,
    };
    let DiffPage { ranges, is_coarse, next, size } = leadership.snapshots.diff(&query).await?;
    let ranges = ranges
        .into_iter()
        .map(|it| pb::ChangedRange { offset: it.start, length: it.end - it.start });
    Ok(pb::DiffReply {
        ranges: ranges.collect(),
        coarse: is_coarse,
        next: next.map(|next| next.to_string()).unwrap_or_default(),
        size_bytes: size,
    })
}

pub(super) fn id(known: pb::SnapshotRef) -> SnapshotId {
    SnapshotId::new(known.volume_id, known.era)
}

pub(super) fn snapshot(SnapshotInfo { id, volume, row, children }: SnapshotInfo) -> pb::Snapshot {
    pb::Snapshot {
        volume_id: id.volume.get(),
        era: id.era.get(),
        volume,
        name: row.name.map(|name| name.to_string()).unwrap_or_default(),
        size_bytes: row.size,
        created_unix_ms: row.created_ms,
        hidden: row.stage != Stage::Listed,
        scheduled: row.scheduled,
        children,
        labels: row.labels.into_iter().collect(),
    }
}
