//! The service `Trash`. For the command line and orchestrators.

use super::volumes::volume;
use super::{Service, millis, optional_name};
use crate::ops::leadership::Leadership;
use crate::ops::volume::VolumeInfo;
use crate::state::trash::not_in_trash;
use crate::storage::audited_call;
use spline_rpc::{mds as pb, token};
use spline_types::VolumeId;
use tonic::{Request, Response, Status};

#[tonic::async_trait]
impl pb::trash_server::Trash for Service {
    async fn list(
        &self,
        request: Request<pb::ListTrashRequest>,
    ) -> Result<Response<pb::ListTrashReply>, Status> {
        let asked = request.into_inner();
        let leadership = self.leadership().await?;
        self.serve("trash.list", async {
            let (name, after) = (optional_name(&asked.name)?, VolumeId::new(asked.after));
            let (page, has_more) =
                leadership.trash.list(&token::prefix(), name.as_ref(), after).await?;
            let nearly_full = leadership.trash.nearly_full_pools();
            Ok(pb::ListTrashReply {
                entries: page.iter().filter_map(entry).collect(),
                next: page.last().filter(|_| has_more).map(|last| last.volume.id.get()),
                trash_time_ms: millis(leadership.volumes.trash_time()),
                nearly_full_pools: nearly_full.iter().map(ToString::to_string).collect(),
            })
        })
        .await
    }

    async fn restore(
        &self,
        request: Request<pb::RestoreTrashRequest>,
    ) -> Result<Response<pb::Volume>, Status> {
        let asked = request.into_inner();
        let leadership = self.leadership().await?;
        self.serve("trash.restore", async {
            let (id, name) = (VolumeId::new(asked.id), optional_name(&asked.name)?);
            if !is_covered(&leadership, id) {
                return Err(not_in_trash(id));
            }

            let restored = leadership.trash.restore(id, name).await?;
            if asked.name.is_empty() {
                audited_call::note("name", &restored.volume.name);
            }
            Ok(volume(&restored))
        })
        .await
    }

    async fn purge(
        &self,
        request: Request<pb::PurgeTrashRequest>,
    ) -> Result<Response<pb::PurgeTrashReply>, Status> {
        let leadership = self.leadership().await?;
        let ids = request.into_inner().ids.into_iter().map(VolumeId::new);
        let ids = ids.filter(|id| is_covered(&leadership, *id)).collect();
        self.serve("trash.purge", async {
            leadership.trash.purge(ids).await.map(|()| pb::PurgeTrashReply {})
        })
        .await
    }
}

/// Whether the caller's token covers the name that a volume has, or had when it was deleted.
fn is_covered(leadership: &Leadership, id: VolumeId) -> bool {
    let name = leadership.context.meta_log.peek(|state| Some(state.owner(id)?.name.to_string()));
    token::covers(&name.unwrap_or_default())
}

fn entry(info: &VolumeInfo) -> Option<pb::TrashEntry> {
    let trashed = info.volume.trashed?;
    Some(pb::TrashEntry {
        volume: Some(volume(info)),
        deleted_unix_ms: trashed.deleted_ms,
        expires_unix_ms: trashed.expires_ms,
    })
}
