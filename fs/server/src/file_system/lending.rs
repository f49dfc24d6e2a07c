//! The server's side of the direct path: it lends its epoch with extents and grants, and fences
//! that epoch before their space is used again (`reuse_after_fence`).

use super::engine::{Engine, Lending};
use super::shared::Shared;
use crate::mounts::Connection;
use crate::storage::StorageError;
use spline_files::{SpaceGrant, ToMount};
use spline_process::clock::Moment;
use spline_types::Fault;
use std::time::Duration;

/// Time after a failed fence before the next, even if space is needed.
const FENCE_RETRY_PAUSE: Duration = Duration::from_secs(2);

pub(super) const FENCE_WAITS: &str = "the space of deleted files waits for the metadata servers \
                                      and all copysets; see `spline cluster status`";

/// Reserves space for a connection, and tells its mount.
pub(super) async fn grant(shared: &Shared, connection: &Connection) -> Result<(), StorageError> {
    let retired_bytes = shared.engine().tree().retired_bytes()?;
    if !shared.engine().store.pool.may_grant(retired_bytes) {
        connection.send(&ToMount::Granted(None));
        return Ok(());
    }

    let (grantee, may_reserve) = (connection.grantee, Engine::may_maintain);
    let span =
        shared.update_when(may_reserve, |it| it.maintain(|tree| tree.grant(grantee))).await?;
    let Some(span) = span else {
        connection.send(&ToMount::Granted(None));
        return Ok(());
    };

    let allocated = shared.engine().store.io().spawn(|io| io.allocate(span));
    let era = allocated.await.ok();
    shared.sync().await;

    // The cleaner revokes only the grants of connections that have ended. Such a grant must not get
    // an epoch that is newer than its fence.
    shared
        .update_when(may_reserve, |engine| {
            if connection.end.is_cancelled() {
                return Ok(());
            }
            let grant = era.and_then(|era| {
                let epoch = engine.lend_epoch(connection)?.get();
                Some(SpaceGrant { era: era.get(), epoch, span })
            });
            connection.send(&ToMount::Granted(grant));
            if grant.is_none() {
                // An unmount may have ended the grant already.
                let _ = engine.try_maintain(|tree| tree.abandon(grantee, span))?;
            }
            Ok(())
        })
        .await
}

/// Whether space is freed now although nobody needs it.
pub(super) fn is_fence_due(engine: &Engine) -> bool {
    let Lending { newest, tried_at, .. } = engine.lending;
    newest.is_none() || tried_at.is_none_or(|at| at.elapsed() >= engine.opening.fence_every)
}

/// Fences all epochs that have been lent so far. Returns false if the cluster can not do that now.
pub(super) async fn fence(shared: &Shared) -> Result<bool, StorageError> {
    let Lending { newest, tried_at, has_failed } = shared.engine().lending;
    if newest.is_none() {
        return Ok(true);
    }
    if has_failed && tried_at.is_some_and(|at| at.elapsed() < FENCE_RETRY_PAUSE) {
        return Ok(false);
    }

    let renewal = shared.engine().store.io().spawn(|io| io.renew_epoch());
    let renewed = renewal.await;
    shared.update(|Engine { lending, opening, .. }| {
        (lending.tried_at, lending.has_failed) = (Some(Moment::now()), renewed.is_err());
        match renewed {
            Ok(epoch) => {
                lending.newest.take_if(|lent| *lent < epoch);
                opening.metrics.fences.inc();
            }
            Err(Fault::Fenced) => return Err(Fault::Fenced.into()),
            Err(_) if has_failed => {}
            Err(fault) => tracing::warn!(volume = opening.name, %fault, "{FENCE_WAITS}"),
        }
        Ok(renewed.is_ok())
    })
}
