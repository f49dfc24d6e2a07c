//! When and how fast a session fences older ones: before it is served, for a takeover, or in the
//! background. Called by the gateway's cluster engine; `fencing` asks the copysets.

use super::VolumeClient;
use crate::fencing::{COPYSET_LIMIT, FenceTarget, NotFenced, PARALLEL};
use crate::volume::clone_layers::bitmap_cache::TRUST_WAIT;
use spline_types::{CopysetId, Fault};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// As [`PARALLEL`], for a takeover, for which a guest waits: one round for all but the largest
/// clusters.
const PARALLEL_TAKEOVER: usize = 1024;
/// Most copysets that one [`VolumeClient::prove`] asks. The answer of one is enough.
const PROOF_COPYSETS_MAX: usize = 8;

impl VolumeClient {
    /// Makes the session's epoch durable in every copyset of the volume. When this returns `Ok`, no
    /// gateway with an older session can read or write a chunk. Asks for `limit` at most. Copysets
    /// reached by then need not be asked again by the volume's next session, if this client opens
    /// it.
    ///
    /// # Errors
    /// Why older sessions still can.
    pub async fn fence_off_older(&self, limit: Duration) -> Result<(), NotFenced> {
        let fenced = self.log_epoch(PARALLEL, limit).await;
        if fenced != Err(NotFenced::Lost) && !self.targets.known(1).is_empty() {
            // So long an older session may read a layer without asking a copyset. It may have one
            // even if this session has none.
            tokio::time::sleep(TRUST_WAIT).await;
        }
        fenced
    }

    /// As [`VolumeClient::fence_off_older`], for the source of a migration, whose guest has
    /// stopped. For 250 ms more, that gateway may read a clone's block from its layer although this
    /// session has written it.
    ///
    /// # Errors
    /// Why the source may still write.
    pub async fn fence_off_source(&self, limit: Duration) -> Result<(), NotFenced> {
        self.log_epoch(PARALLEL_TAKEOVER, limit).await
    }

    /// Finds the leader of each copyset, and connects to it. Logs nothing if this data path has no
    /// session.
    pub(crate) async fn find_leaders(&self) {
        let mut targets = self.targets.known(usize::MAX).into();
        // Requests find the others by themselves.
        let _ =
            self.session.fence_off(&mut targets, PARALLEL, Instant::now() + COPYSET_LIMIT).await;
    }

    async fn log_epoch(&self, parallel: usize, limit: Duration) -> Result<(), NotFenced> {
        let (volume, epoch) = (self.volume, self.epoch);
        let unfinished = self.cluster.unfinished();

        let begun = Instant::now();
        let targets = self.targets.known(usize::MAX);
        let told = unfinished.take(volume, epoch);
        let mut waiting: VecDeque<FenceTarget> =
            targets.iter().copied().filter(|(copyset, _)| !told.contains(copyset)).collect();
        let asked = waiting.len();

        let fenced = self.session.fence_off(&mut waiting, parallel, begun + limit).await;
        let took = begun.elapsed();
        let Ok(fault) = fenced else { return Err(NotFenced::Lost) };
        self.session.metrics.fenced(asked - waiting.len(), took);

        if waiting.is_empty() {
            tracing::info!(%volume, %epoch, copysets = asked, ?took, "older sessions are shut out");
            return Ok(());
        }
        if let Some(fault) = fault {
            tracing::warn!(%volume, %fault, "copysets refuse to log the epoch of a new session");
        }

        let mut silent: Vec<CopysetId> = waiting.into_iter().map(|(copyset, _)| copyset).collect();
        silent.sort_unstable();
        let told = targets.into_iter().map(|(copyset, _)| copyset);
        unfinished.put(
            volume,
            epoch,
            told.filter(|copyset| silent.binary_search(copyset).is_err()).collect(),
        );
        Err(NotFenced::Silent(silent))
    }

    /// As [`VolumeClient::fence_off_older`], but in the background while the session is served.
    /// Takes as long as there are copysets without a majority, and ends with the session.
    pub async fn fence_off_older_meanwhile(&self) {
        let volume = self.volume;
        let epoch = self.epoch;
        let begun = Instant::now();
        let targets = self.targets.known(usize::MAX);
        let copysets = targets.len();
        let _counted = self.session.metrics.fencing();
        let fenced = tokio::select! {
            biased;
            () = self.fenced() => return,
            fenced = self.session.fence_off_all(targets, self.cluster.fencing_permits()) => fenced,
        };
        if fenced.is_ok() {
            tracing::info!(
                %volume,
                %epoch,
                copysets,
                took = ?begun.elapsed(),
                "older sessions are shut out, beside what is served"
            );
        }
    }

    /// Checks that no newer session served the volume when this was called. Asks a copyset, so the
    /// volume must have one.
    ///
    /// # Errors
    /// `Fenced` if one did; otherwise as [`VolumeClient::execute`].
    pub async fn prove(&self) -> Result<(), Fault> {
        self.session.prove(self.targets.known(PROOF_COPYSETS_MAX)).await
    }

    /// As [`VolumeClient::prove`], for a volume without chunks. Asks the metadata server whether
    /// the session still belongs to `gateway`.
    ///
    /// # Errors
    /// As there.
    pub async fn prove_empty(&self, gateway: &str) -> Result<(), Fault> {
        let session = [(self.volume, self.epoch)];
        let renewal =
            self.of_metadata("prove the session", || self.cluster.renew(gateway, &session)).await?;
        if renewal.sessions.iter().any(|session| session.state.is_over()) {
            self.fence();
            return Err(Fault::Fenced);
        }
        Ok(())
    }
}
