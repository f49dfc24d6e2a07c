//! Judges what a salvage costs each volume. Pure. A volume is intact only where that is proven:
//! by the list that its session keeps, or by its stamps.

use super::salvage_plan::{Plan, PlannedRestart};
use crate::state::MetaState;
use crate::state::record::salvage::{Loss, LostRange, Stamp, Start, Verdict, merged};
use crate::state::record::{Volume, Writer};
use spline_types::{CopysetId, Epoch, PoolId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

/// What a session has told of the survivors' logs.
#[derive(Clone, Debug, Default)]
pub(crate) struct Evidence {
    /// Its acknowledged changes beyond those logs.
    pub missing: Vec<LostRange>,
    /// Copysets whose survivors may lack further changes of it.
    pub unlisted: BTreeSet<CopysetId>,
    /// Copysets whose survivors have all changes of earlier sessions.
    pub with_older: BTreeSet<CopysetId>,
}

/// The evidence of each session that has answered.
pub(crate) type Answers = BTreeMap<(VolumeId, Epoch), Evidence>;

/// The sessions whose evidence a plan needs.
pub(crate) fn sessions(state: &MetaState, plan: &Plan) -> BTreeSet<(VolumeId, Epoch)> {
    let is_hit = |id| state.copysets_with(id).iter().any(|copyset| plan.contains_key(copyset));
    let open = state.volumes().filter(|volume| volume.session.is_some() && is_hit(volume.id));
    open.map(|volume| (volume.id, volume.epoch)).collect()
}

/// Each volume that has data in the copysets of a plan, with its loss unless it is intact.
pub(crate) fn judge(
    state: &MetaState,
    plan: &Plan,
    answers: &Answers,
) -> BTreeMap<VolumeId, Option<Loss>> {
    let unheard_pools = pools_given_up(state, plan, |_| true);
    let pools_without_quorum =
        pools_given_up(state, plan, |planned| planned.complete_before <= state.restored_at());
    let loss_of = |volume: &Volume| {
        // An open finds no chunks in those copysets. But once they have had a quorum again, the
        // loss of such chunks lies in the past of a volume that is in use.
        let is_unopened = state.predates_restore(volume);
        let pools = if is_unopened { &unheard_pools } else { &pools_without_quorum };
        if pools.contains(&volume.attributes.pool) && may_lack_segments(state, volume) {
            let ranges = vec![LostRange { offset: 0, length: volume.size }];
            return Some(Some(Loss { verdict: Verdict::Unknown, ranges, ..Loss::default() }));
        }
        own_loss(state, volume, plan, answers)
    };
    let own = BTreeMap::from_iter(state.owners().filter_map(|it| Some((it.id, loss_of(it)?))));

    let mut all = own.clone();
    for clone in state.owners() {
        for below in state.volumes_below(clone).filter_map(|id| own.get(&id)) {
            let loss = all.entry(clone.id).or_default();
            below.iter().for_each(|below| loss.get_or_insert_default().add(below));
        }
    }
    all
}

/// The pools with copysets of the plan whose leaders have never told restored metadata what they
/// stored, and which `counts` accepts.
fn pools_given_up(
    state: &MetaState,
    plan: &Plan,
    counts: impl Fn(&PlannedRestart) -> bool,
) -> BTreeSet<PoolId> {
    let given_up = state.restored().into_iter().flat_map(|restored| &restored.given_up);
    let planned = given_up.filter(|id| plan.get(id).is_some_and(&counts));
    planned.filter_map(|id| Some(state.copyset(*id)?.pool)).collect()
}

/// Whether a volume may have been written after the backup, by a gateway that has not told where.
fn may_lack_segments(state: &MetaState, volume: &Volume) -> bool {
    let is_older =
        state.restored().is_some_and(|restored| volume.id.number() <= restored.last_volume)
            || (state.is_missing_in_backup(volume.id) && state.segment_count(volume.id) > 0);
    is_older && volume.writer != Some(Writer::Heard)
}

/// `None` if the volume has no segment in those copysets.
fn own_loss(
    state: &MetaState,
    volume: &Volume,
    plan: &Plan,
    answers: &Answers,
) -> Option<Option<Loss>> {
    let hit = Vec::from_iter(state.copysets_with(volume.id).iter().filter_map(|id| plan.get(id)));
    if hit.is_empty() {
        return None;
    }
    let evidence = answers.get(&(volume.id, volume.epoch));
    let ranges = merged(evidence.map(|it| it.missing.clone()).unwrap_or_default());

    let mut loss = Loss { ranges, ..Loss::default() };
    for planned in hit {
        match planned.restart.start {
            Start::Survivor(_) if is_proven(state, volume, planned, evidence) => continue,
            Start::Survivor(_) => loss.verdict = Verdict::Unknown,
            Start::Empty(_) => {}
        }
        loss.copysets.insert(planned.restart.copyset);
    }
    Some((!loss.ranges.is_empty() || !loss.copysets.is_empty()).then_some(loss))
}

/// Whether a survivor has all changes of a volume that its session has not named as missing.
fn is_proven(
    state: &MetaState,
    volume: &Volume,
    planned: &PlannedRestart,
    evidence: Option<&Evidence>,
) -> bool {
    let (copyset, complete) = (planned.restart.copyset, planned.complete_before);
    let has_flatten =
        volume.stamps.flattened < complete || volume.stamps.flattened == Stamp::default();
    let is_unheard = state.predates_restore(volume) && volume.writer == Some(Writer::Unheard);
    let has_older = volume.stamps.closed.max(state.restored_at()) < complete && !is_unheard;

    has_flatten
        && match evidence {
            Some(evidence) => {
                !evidence.unlisted.contains(&copyset)
                    && (has_older || evidence.with_older.contains(&copyset))
            }
            None => {
                let is_closed = volume.session.is_none() && !volume.lineage.taken;
                has_older && is_closed && state.snapshots().rollback(volume.id).is_none()
            }
        }
}

#[cfg(test)]
mod tests;
