//! Warnings about disks that are full, nearly full, or too full for a replica.
//!
//! Called by [`super::condition`]. Each line explains only its fullest disk.

use super::Scene;
use super::copyset_survey::{Health, Survey, Trouble};
use super::phrases::{are, have, names};
use super::space_phrases::{holds, remedy};
use crate::condition::{Condition, Kind, Writes};
use spline_metadata::record::is_majority;
use spline_scheduler::disk_space::Holders;
use spline_types::ordered::set_of;
use spline_types::space::{BACKGROUND_PERCENT, Fill};
use spline_types::{ByteSize, ChunkserverId};
use std::collections::BTreeSet;

/// Above this, a disk has little room for the replicas of one that is lost.
const WARNING_PERCENT: u128 = 85;

/// Warns about copysets that refuse guests new space.
pub(super) fn warn_of_full(condition: &mut Condition, scene: &Scene, survey: &Survey) {
    let (mut full, mut count) = (BTreeSet::new(), 0_usize);
    for health in &survey.copysets {
        let stops = |id: &ChunkserverId| {
            scene.topology.stops_guests(health.id, *id, scene.now) && !is_gone(scene, *id)
        };
        let members = Vec::from_iter(health.members.iter().copied().filter(stops));
        count += usize::from(!members.is_empty());
        full.extend(members);
    }

    if let Some(advice) = advice(scene, &full) {
        let (writes, effect) =
            match full.iter().all(|id| scene.topology.delays_guests(*id, scene.now)) {
                true => (Writes::Wait, "wait up to a minute for old data to be deleted"),
                false => (Writes::Refused, "are refused"),
            };
        let text = format!(
            "writes that need new space {effect} in {count} of {} copysets, {} full: {advice}",
            survey.copysets.len(),
            are(&full)
        );
        condition.warn(writes, Kind::Full, text);
    }
}

/// Warns about disks that fill up.
pub(super) fn warn_of_nearly_full(condition: &mut Condition, scene: &Scene, survey: &Survey) {
    let Scene { topology, now, .. } = *scene;
    let is_above =
        |fill: Fill| u128::from(fill.used) * 100 > u128::from(fill.limit) * WARNING_PERCENT;
    let fills = |id: &ChunkserverId| {
        !is_gone(scene, *id)
            && !topology.refuses_guests(*id, now)
            && topology.fill(*id, now).is_some_and(is_above)
    };
    let filling = set_of(survey.shares.keys().copied().filter(fills));
    let Some(advice) = advice(scene, &filling) else { return };

    let pause = if filling.iter().any(|id| topology.is_nearly_full(*id, now)) {
        format!(", and work in the background pauses above {BACKGROUND_PERCENT} %")
    } else {
        String::new()
    };
    let text = format!("{} more than {WARNING_PERCENT} % full{pause}: {advice}", are(&filling));
    condition.warn_about(Kind::NearlyFull, names(&filling), text);
}

/// Warns about replicas that have no room to catch up, or to be rebuilt.
pub(super) fn warn_of_no_room(condition: &mut Condition, scene: &Scene, survey: &Survey) {
    let (shortage, stale) = (&survey.shortage, survey.with(Trouble::NoRoom));
    let lacking = set_of(shortage.disks.keys().copied());

    if !lacking.is_empty() && !scene.topology.is_starting(scene.now) {
        let what = if lacking.is_subset(&stale) { "catch up in" } else { "rebuild" };
        // What must go lies on the members that are up to date.
        let short = survey.copysets.iter().filter(|it| shortage.copysets.contains(&it.id));
        let leaders = set_of(short.filter_map(|health| health.leader));
        let holders = fullest(scene, &leaders)
            .map(|id| Holders::of_disk(scene.state, scene.topology, id))
            .unwrap_or_default();
        let text = format!(
            "{} no room to {what} {} copysets, {} must be freed: {}",
            have(&lacking),
            shortage.copysets.len(),
            ByteSize(shortage.bytes()),
            remedy(&holders, "add a disk to the same zone")
        );
        condition.warn_about(Kind::NoRoom, names(&lacking), text);
    }

    let replaced = set_of(stale.difference(&lacking).copied());
    if !replaced.is_empty() {
        let waits = |health: &Health| {
            health.troubles.iter().any(|it| it.1 == Trouble::NoRoom && replaced.contains(&it.0))
        };
        // The old data may be the second copy, so nothing replaces it without a quorum.
        let lacks_quorum = |it: &Health| waits(it) && !is_majority(it.living, it.members.len());
        let outlook = match survey.count(lacks_quorum) {
            0 => "so these replicas are replaced one at a time, while their other members are a \
                  quorum: keep the other chunkservers running"
                .to_owned(),
            count => format!(
                "and guests wait in {count}, because too few other members are up: bring those \
                 back, or delete volumes of other copysets on these disks"
            ),
        };
        let text = format!(
            "{} no room to catch up beside the old data in {} copysets, {outlook}",
            have(&replaced),
            survey.count(waits)
        );
        condition.warn_about(Kind::NoRoom, names(&replaced), text);
    }
}

/// What helps these disks, and what holds the fullest of them; `None` if there are none.
fn advice(scene: &Scene, disks: &BTreeSet<ChunkserverId>) -> Option<String> {
    let id = fullest(scene, disks)?;
    let holders = Holders::of_disk(scene.state, scene.topology, id);
    Some(format!("{}; {}", remedy(&holders, "add space to the same zone"), holds(id, &holders)))
}

fn fullest(scene: &Scene, disks: &BTreeSet<ChunkserverId>) -> Option<ChunkserverId> {
    disks.iter().copied().min_by_key(|id| scene.topology.fill(*id, scene.now).map(Fill::room))
}

fn is_gone(scene: &Scene, id: ChunkserverId) -> bool {
    scene.state.chunkserver(id).is_none_or(|server| server.gone)
}
