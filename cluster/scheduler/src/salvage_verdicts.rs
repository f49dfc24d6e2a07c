//! Judges what a salvage costs each volume. Pure. A volume is intact only where that is proven:
//! by the list that its session keeps, or by its stamps.

use super::salvage_plan::{Plan, PlannedRestart};
use spline_metadata::MetaState;
use spline_metadata::record::salvage::{Loss, LostRange, Stamp, Start, Verdict, merged};
use spline_metadata::record::{Volume, Writer};
use spline_types::ordered::map_of;
use spline_types::{CopysetId, Epoch, PoolId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

/// What a session has told of the survivors' logs.
#[derive(Clone, Debug, Default)]
pub struct Evidence {
    /// Its acknowledged changes beyond those logs.
    pub missing: Vec<LostRange>,
    /// Copysets whose survivors may lack further changes of it.
    pub unlisted: BTreeSet<CopysetId>,
    /// Copysets whose survivors have all changes of earlier sessions.
    pub with_older: BTreeSet<CopysetId>,
}

/// The evidence of each session that has answered.
pub type Answers = BTreeMap<(VolumeId, Epoch), Evidence>;

/// The sessions whose evidence a plan needs.
pub fn sessions(state: &MetaState, plan: &Plan) -> BTreeSet<(VolumeId, Epoch)> {
    let is_hit = |id| state.copysets_with(id).iter().any(|copyset| plan.contains_key(copyset));
    let open = state.volumes().filter(|volume| volume.session.is_some() && is_hit(volume.id));
    open.map(|volume| (volume.id, volume.epoch)).collect()
}

/// Each volume that has data in the copysets of a plan, with its loss unless it is intact.
pub fn judge(
    state: &MetaState,
    plan: &Plan,
    answers: &Answers,
) -> BTreeMap<VolumeId, Option<Loss>> {
    let unheard = UnheardPools::of(state, plan);
    let loss_of = |volume: &Volume| {
        if unheard.may_hide_chunks_of(state, volume) {
            let ranges = vec![LostRange { offset: 0, length: volume.size }];
            return Some(Some(Loss { verdict: Verdict::Unknown, ranges, ..Loss::default() }));
        }
        own_loss(state, volume, plan, answers)
    };
    let own = map_of(state.owners().filter_map(|it| Some((it.id, loss_of(it)?))));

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
/// stored.
#[derive(Default)]
struct UnheardPools {
    all: BTreeSet<PoolId>,
    /// Those with such a copyset that is not known to have had a quorum since the restore.
    without_quorum: BTreeSet<PoolId>,
}

impl UnheardPools {
    fn of(state: &MetaState, plan: &Plan) -> Self {
        let mut pools = Self::default();
        let given_up = state.restored().into_iter().flat_map(|restored| &restored.given_up);
        for (planned, row) in given_up.filter_map(|id| plan.get(id).zip(state.copyset(*id))) {
            pools.all.insert(row.pool);
            if planned.complete_before.max(row.promoted_at) <= state.restored_at() {
                pools.without_quorum.insert(row.pool);
            }
        }
        pools
    }

    /// An open finds no chunks in those copysets. But if they have served since, this salvage is
    /// for a later outage, and a volume in use has nothing more to lose by the restore.
    fn may_hide_chunks_of(&self, state: &MetaState, volume: &Volume) -> bool {
        let pools = if state.predates_restore(volume) { &self.all } else { &self.without_quorum };
        pools.contains(&volume.attributes.pool) && may_lack_segments(state, volume)
    }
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
    let has_older =
        volume.stamps.closed.max(state.restored_at()) < complete && !state.is_unheard(volume);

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
