//! Runs the renewals of one lease in the background. Called by `snapshot_reader` and
//! `volume_writer`. Must never know what is leased.

use crate::transport::Transport;
use crate::volume::Session;
use futures_util::FutureExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::AbortHandle;

/// Renewals during one lease, so that two may fail.
const RENEWALS_PER_LEASE: u32 = 3;
/// Shortest time between renewals, however short the lease is.
const PERIOD_MIN: Duration = Duration::from_millis(100);

pub(crate) fn renewal_period(lease: Duration) -> Duration {
    (lease / RENEWALS_PER_LEASE).max(PERIOD_MIN)
}

/// Renewals, which end when this is dropped or their session is fenced.
#[derive(Debug)]
pub(crate) struct RenewalTask(AbortHandle);

impl RenewalTask {
    pub(crate) fn start(
        session: &Arc<Session<Transport>>,
        renewals: impl Future<Output = ()> + Send + 'static,
    ) -> Self {
        let session = session.clone();
        Self(
            tokio::spawn(async move { session.fence.or_fenced(renewals).await }.boxed())
                .abort_handle(),
        )
    }
}

impl Drop for RenewalTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}
