//! One attempt at a restore in place: opens the volume, makes the checks, and writes.

use super::conversions::{self, Failure};
use crate::Shared;
use crate::restore::{self, Eighths, Restorer};
use spline_backup::{Cache, Progress, Store};
use spline_rpc::mds as pb;
use spline_rpc::metadata_leader;
use spline_types::space::SpacePriority;
use spline_types::{Era, Fault, VolumeId, VolumeName};

/// The cache of a restore. It needs one only for the lists of its backup.
const CACHE_BYTES: u64 = 32 << 20;

/// The order, and where its backup lies.
pub(super) struct RestoreAttempt<'a> {
    pub(super) shared: &'a Shared,
    pub(super) attempt: pb::TaskAttempt,
    pub(super) work: pb::RestoreWork,
    pub(super) store: Store,
    pub(super) store_name: &'a str,
    pub(super) progress: &'a Progress,
}

impl RestoreAttempt<'_> {
    pub(super) async fn run(&self) -> Result<(), Failure> {
        let Self { shared, work, progress, .. } = self;
        let of_backup = |error| self.failure(restore::Error::Backup(error));
        let address = conversions::backup(work.backup.clone()).map_err(of_backup)?;
        let cache = Cache::new(CACHE_BYTES);
        let backup = self.store.reader(&address, &cache).await.map_err(of_backup)?;

        let name = work
            .volume
            .parse::<VolumeName>()
            .map_err(|why| Failure::new(why.to_string(), false))?;
        let opened = shared.client.open_stored(&name, VolumeId::new(work.identity), &work.holder);
        // Another attempt has another session, perhaps on another host.
        let volume = opened.await.map_err(|error| Failure::new(error.to_string(), true))?;
        let volume = volume.with_priority(SpacePriority::Background);
        let restorer = Restorer { shared, backup: &backup, volume: &volume, progress };

        let differing = match self.check(&restorer).await {
            Ok(differing) => differing,
            Err(failure) => {
                // If this fails too, the end of the task ends the session.
                let _ = volume.close().await;
                return Err(failure);
            }
        };

        volume.grown_to(backup.info().geometry.size);
        // After a failure the session stays open, so that the next one fences its writes
        // (`no_late_duplicate`).
        restorer.write(&differing).await.map_err(|error| self.failure(error))?;
        Ok(volume.close().await?)
    }

    /// Makes all checks, unless an earlier attempt has. Returns the eighths that may differ.
    async fn check(&self, restorer: &Restorer<'_>) -> Result<Eighths, Failure> {
        let mut filled = self.filled(restorer.volume.geometry().size).await?;
        filled.add_filled(&restorer.backup.chunks());
        if self.work.has_begun {
            return Ok(filled);
        }

        let differences = restorer.compare(&filled).await.map_err(|error| self.failure(error))?;
        let request = pb::BeginRestoreRequest {
            attempt: Some(self.attempt),
            needed_bytes: differences.bytes,
        };
        match self.shared.mds.begin_restore(request).await {
            Ok(()) => Ok(differences.eighths),
            Err(metadata_leader::Failure::Refused { status, .. })
                if status.code() != tonic::Code::Unavailable =>
            {
                Err(Failure::new(status.message().to_owned(), false))
            }
            Err(failure) => Err(Failure::new(failure.to_string(), true)),
        }
    }

    /// Where the volume may have had data when the task was ordered.
    async fn filled(&self, size: u64) -> Result<Eighths, Failure> {
        let id = VolumeId::new(self.work.volume_id);
        let (snapshot, _) =
            self.shared.client.open_stored_snapshot(id, Era::new(self.work.era)).await?;
        let listed = snapshot.changes(None).await;
        snapshot.close().await;

        match listed {
            Ok(chunks) => {
                let mut filled = Eighths::default();
                filled.add_filled(&chunks);
                Ok(filled)
            }
            // A lost parent may have had data anywhere.
            Err(fault) if restore::is_unreadable(fault) => Ok(Eighths::all(size)),
            Err(fault) => Err(fault.into()),
        }
    }

    fn failure(&self, error: restore::Error) -> Failure {
        match error {
            restore::Error::Backup(error) => {
                let id = self.work.backup.as_ref().map_or("", |backup| &backup.id);
                let Failure(failure) = Failure::at(self.store_name, error);
                let message = format!("backup {id} cannot be read: {}", failure.message);
                Failure::new(message, failure.transient)
            }
            restore::Error::Volume(Fault::Fenced) => {
                Failure::new("its session of the volume has ended".to_owned(), true)
            }
            restore::Error::Volume(fault) => fault.into(),
        }
    }
}
