//! What a restore changes for sessions: the rows may lack a session, or show an older one. Whatever
//! can not be decided yet is refused as `Unavailable`, because any other refusal reaches guests as
//! an error.
//!
//! Called by [`crate::ops::session`]. Has no side effects.

use crate::ops::soft_state::recovery_progress::Recovery;
use spline_metadata::MetaState;
use spline_metadata::command::recovery::Claim;
use spline_metadata::record::{Gateway, Volume, Writer};
use spline_metadata::refusal::Refusal;
use spline_types::limits::SEGMENT_BYTES;
use spline_types::{Epoch, SegmentIndex, VolumeId, VolumeName};

/// The sessions of a renewal that the rows lack.
pub(crate) fn claims(
    state: &MetaState,
    gateway: &Gateway,
    sessions: &[(VolumeId, Epoch)],
) -> Vec<Claim> {
    let is_new = |(id, epoch): &&(VolumeId, Epoch)| {
        state.volume(*id).is_some_and(|volume| state.may_claim(volume, *epoch))
    };
    let claim = |&(volume, epoch): &_| Claim {
        volume,
        epoch,
        gateway: gateway.clone(),
        recovery_report: None,
    };
    sessions.iter().filter(is_new).map(claim).collect()
}

/// Lets an open wait for the recovery. If the gateway was lost together with the metadata, it also
/// waits for an operator to give the `known` volume its name back.
pub(crate) fn may_open(
    state: &MetaState,
    name: &VolumeName,
    known: Option<VolumeId>,
) -> Result<(), Refusal> {
    state.require_recovered()?;
    state
        .volume_named(name)
        .map_or(Ok(()), |volume| state.require_loss_known(state.layers(volume)))?;
    match under_other_name(state, name, known) {
        Some(volume) if state.is_unheard(volume) => Err(Refusal::unavailable(format!(
            "the restored metadata has this volume under another name; check its size, then \
                 run spline volume rename --force {} {name}",
            volume.name
        ))),
        _ => Ok(()),
    }
}

/// The volume with this identity, if restored metadata does not have it under this name.
pub(crate) fn under_other_name<'a>(
    state: &'a MetaState,
    name: &VolumeName,
    known: Option<VolumeId>,
) -> Option<&'a Volume> {
    let known = known.filter(|known| {
        state.restored().is_some()
            && state.volume_named(name).is_none_or(|it| it.identity() != *known)
    })?;
    state.volumes().find(|it| it.identity() == known)
}

/// Lets an allocation wait until it is certain that the segment has no data anywhere, and that the
/// rows know the session.
pub(crate) fn may_allocate(
    recovery: &Recovery,
    state: &MetaState,
    (id, epoch): (VolumeId, Epoch),
    index: SegmentIndex,
) -> Result<(), Refusal> {
    let Some(volume) = state.volume(id) else { return state.require_recovered() };
    let is_heard = volume.writer == Some(Writer::Heard) && volume.epoch == epoch;
    if recovery.meanwhile(state, |inventory| is_heard && inventory.vouches(state, id, epoch))
        == Some(false)
    {
        return state.require_recovered();
    }
    let has_grown =
        state.is_unheard(volume) && u64::from(index.get()) * SEGMENT_BYTES >= volume.size;
    if state.may_claim(volume, epoch) || (has_grown && volume.epoch == epoch) {
        return Err(Refusal::unavailable(format!(
            "the restored metadata does not know the session or the size of this volume yet; if \
             that lasts, resize it: name={} size={}",
            volume.name, volume.size
        )));
    }
    Ok(())
}
