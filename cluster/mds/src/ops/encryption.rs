//! Encrypts the plain volumes of tenants that have a key, each by a move that keeps its name. The
//! rows say which volumes need that, so it goes on after a cancel, a failure or a new leader.
//!
//! Called by [`crate::service`] and in the background. Must never know: generated types.

use crate::ops::leadership::Leadership;
use crate::ops::moves;
use crate::ops::volume::VolumeInfo;
use spline_metadata::MetaState;
use spline_metadata::record::Volume;
use spline_metadata::refusal::Refusal;
use spline_types::volume_spec::Attributes;
use spline_types::{VolumeId, VolumeName};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Pause before a move is ordered again that has failed, or was refused or cancelled.
const RETRY_AFTER: Duration = Duration::from_secs(15);
/// Most moves that one tick orders.
const ORDERS_MAX: usize = 16;

/// When the move of each volume was last ordered, or seen under way.
#[derive(Default)]
pub(crate) struct Attempts(BTreeMap<VolumeId, Instant>);

impl Attempts {
    /// Orders the moves that are missing.
    pub(crate) async fn order_due(&mut self, leadership: &Leadership) {
        let due = leadership.context.meta_log.peek(|state| self.take_due(state, Instant::now()));
        for name in due {
            if let Err(refusal) = order(leadership, &name).await {
                tracing::warn!(%name, %refusal, "cannot encrypt a tenant's volume, trying again");
            }
        }
    }

    fn take_due(&mut self, state: &MetaState, now: Instant) -> Vec<VolumeName> {
        let before = std::mem::take(&mut self.0);
        let mut due = Vec::new();
        if state.is_recovering() {
            return due;
        }

        for volume in state.plain_despite_key().filter(|it| state.awaits_encryption(it)) {
            let last = before.get(&volume.id).filter(|at| now < **at + RETRY_AFTER);
            if is_under_way(state, volume) {
                self.0.insert(volume.id, now);
            } else if let Some(last) = last {
                self.0.insert(volume.id, *last);
            } else if volume.session.is_some() && !before.contains_key(&volume.id) {
                // Its move may just have been cancelled for a deletion.
                self.0.insert(volume.id, now);
            } else if due.len() < ORDERS_MAX && state.obstacle_to_encryption(volume).is_none() {
                self.0.insert(volume.id, now);
                due.push(volume.name.clone());
            }
        }
        due
    }
}

/// Begins the encryption that a clone or a restore needs, and returns the volume. One that `is_new`
/// is deleted if that is refused.
pub(crate) async fn begin(
    leadership: &Leadership,
    name: &VolumeName,
    is_new: bool,
) -> Result<VolumeInfo, Refusal> {
    let lacks_move = || {
        leadership.context.meta_log.peek(|state| {
            let volume = state.volume_named(name);
            volume.is_some_and(|it| state.awaits_encryption(it) && !is_under_way(state, it))
        })
    };

    // The background may have ordered it at the same time.
    if lacks_move()
        && let Err(refusal) = order(leadership, name).await
        && lacks_move()
    {
        if is_new {
            leadership.volumes.delete(name, false, None, true).await?;
        }
        let message = format!("the tenant needs an encrypted copy: {}", refusal.message);
        return Err(Refusal { message, ..refusal });
    }
    leadership.volumes.get(name).await
}

fn is_under_way(state: &MetaState, volume: &Volume) -> bool {
    state.move_of(volume.id).is_some_and(|it| it.replacement.error.is_empty())
}

async fn order(leadership: &Leadership, name: &VolumeName) -> Result<(), Refusal> {
    let asked = Attributes { encrypt: true, ..Attributes::default() };
    moves::start(leadership, name, &asked, None).await.map(drop)
}
