//! What users see of the moves of a volume.

use crate::ops::context::Context;
use crate::ops::gateways;
use crate::ops::soft_state::gateway_registry::MoveStage;
use spline_metadata::MetaState;
use spline_metadata::moves::NamedMove;
use spline_metadata::record::Volume;
use spline_types::{PoolName, VolumeId, VolumeName};
use std::time::Instant;

/// The other ends of a volume's moves, which its own row does not tell.
#[derive(Clone, Debug, Default)]
pub(crate) struct MoveInfo {
    /// The destination of a move from it that is not finished.
    pub moving_to: Option<VolumeName>,
    /// The kept source that leads to it.
    pub moved_from: Option<VolumeName>,
    /// See [`MetaState::move_in_doubt`].
    pub is_in_doubt: bool,
    /// Its move, if that keeps the name.
    pub running: Option<RunningMove>,
}

/// A move that keeps the name.
#[derive(Clone, Debug)]
pub(crate) struct RunningMove {
    pub copy: VolumeId,
    pub pool: PoolName,
    pub is_encrypted: bool,
    pub rate: u64,
    pub stage: MoveStage,
    /// With holes.
    pub done_bytes: u64,
}

impl MoveInfo {
    pub(crate) fn of(context: &Context, state: &MetaState, volume: &Volume) -> Self {
        // Its name may belong to another volume by now.
        if volume.trashed.is_some() {
            return Self::default();
        }
        let has_moved = volume.attributes.move_record.redirect.is_some();
        let destination = state.unfinished_destination(volume).filter(|_| !has_moved);
        Self {
            moving_to: destination.map(|it| it.name.clone()),
            moved_from: state.kept_source(volume).map(|it| it.name.clone()),
            is_in_doubt: state.move_in_doubt(volume).is_some(),
            running: state.move_of(volume.id).map(|it| RunningMove::of(context, state, it)),
        }
    }
}

impl RunningMove {
    pub(crate) fn of(context: &Context, state: &MetaState, named: NamedMove<'_>) -> Self {
        let NamedMove { copy, replacement, .. } = named;
        let (stage, done_bytes) = match gateways::mover(context, state, named) {
            _ if !replacement.error.is_empty() => (MoveStage::Failed(replacement.error.clone()), 0),
            Err(reason) => (MoveStage::Waiting(reason), 0),
            Ok(gateway) => {
                let all = context.gateways();
                let progress =
                    all.of(&gateway, Instant::now()).and_then(|it| it.moves.get(&copy.id));
                // A failure counts once it is logged.
                match progress.filter(|it| !matches!(it.stage, MoveStage::Failed(_))) {
                    Some(progress) => (progress.stage.clone(), progress.done_bytes),
                    None => (MoveStage::Waiting(String::new()), 0),
                }
            }
        };
        Self {
            copy: copy.id,
            pool: state.pools().get(copy.attributes.pool).name.clone(),
            is_encrypted: copy.attributes.encryption.key().is_some(),
            rate: replacement.rate,
            stage,
            done_bytes,
        }
    }
}
