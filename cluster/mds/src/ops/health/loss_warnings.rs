//! Warnings about data that is lost, or is one disk away from it.
//!
//! Called by [`super::condition`].

use super::Scene;
use super::copyset_survey::{Health, Survey, Trouble};
use super::phrases::{LINES_MAX, NAMED_MAX, and_more};
use crate::condition::Kind;
use crate::condition::{Condition, Writes};
use spline_metadata::record::is_majority;
use spline_types::ordered::set_of;

/// Warns about copysets that no chunkserver can bring back by starting.
pub(super) fn warn_of_lost_quorums(condition: &mut Condition, scene: &Scene, survey: &Survey) {
    let is_lost = |trouble| matches!(trouble, Trouble::Gone | Trouble::Lost);
    let has_no_quorum = |health: &&Health| {
        let lost = health.troubles.iter().filter(|(_, it)| is_lost(*it)).count();
        !is_majority(health.members.len() - lost, health.members.len())
    };
    let hit = Vec::from_iter(survey.copysets.iter().filter(has_no_quorum));
    if hit.is_empty() {
        return;
    }

    let troubles = hit.iter().flat_map(|health| &health.troubles);
    let gone = set_of(troubles.filter(|it| it.1 == Trouble::Gone).map(|it| it.0));
    let is_begun = scene.state.banned().any(|id| gone.contains(&id));
    let ids = String::from_iter(gone.iter().map(|id| format!(" {id}")));
    let remedy = if is_begun {
        "a salvage has banned their chunkservers; to finish it, run"
    } else {
        "if one of their disks still has its data, start it, and do not empty it; otherwise see \
         what is lost without them"
    };
    let text = format!(
        "{} of {} copysets have lost their quorum, and are not rebuilt: {remedy}: spline cluster \
         salvage{ids}",
        hit.len(),
        survey.copysets.len()
    );
    condition.warn(Writes::GoOn, Kind::QuorumLost, text);
}

/// Warns about volumes that a salvage has made read-only, and about directories that are refused.
pub(super) fn warn_of_losses(condition: &mut Condition, scene: &Scene) {
    for denial in scene.topology.denials(scene.now).take(LINES_MAX) {
        condition.warn_about(Kind::RefusedDirectory, denial.to_owned(), denial.to_owned());
    }

    let names = Vec::from_iter(scene.state.with_losses().map(|volume| volume.name.as_str()));
    if let Some(first) = names.first() {
        let named = &names[..names.len().min(NAMED_MAX)];
        let text = format!(
            "volumes are read-only and their schedules wait, because a salvage has cost them data \
             or may have: {}; for each: spline volume losses {first}",
            and_more(&named.join(", "), names.len() - named.len())
        );
        condition.warn(Writes::GoOn, Kind::LostData, text);
    }
}

/// Warns about volumes whose overwrite has not ended.
pub(super) fn warn_of_overwrites(condition: &mut Condition, scene: &Scene) {
    for volume in scene.state.overwritten().filter(|it| it.trashed.is_none()).take(LINES_MAX) {
        let text = format!(
            "volume {} is incomplete, so it is not served and its schedules wait: {}",
            volume.name,
            scene.state.overwrite_advice(volume).unwrap_or_default()
        );
        condition.warn_about(Kind::IncompleteVolume, volume.name.to_string(), text);
    }
}

/// Warns about pools with two replicas.
pub(super) fn warn_of_two_replicas(condition: &mut Condition, scene: &Scene) {
    let pools = scene.state.pools();
    for pool in
        pools.iter().filter(|pool| scene.config.scheduling().replicas_of(pool) == 2).take(LINES_MAX)
    {
        let text = "with two replicas a quorum needs both, so guests wait while either disk is \
                    away, and its loss needs a salvage: add a third zone, and set three replicas";
        let text = pools.about(pool, text.to_owned());
        condition.warn_about(Kind::TwoReplicas, pool.name.to_string(), text);
    }
}
