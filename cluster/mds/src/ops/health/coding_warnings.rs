//! Warnings about shards and stripes. Each is one line, however many copysets it concerns.
//!
//! Called by [`super::condition`].

use super::Scene;
use super::copyset_survey::{Health, Survey};
use super::copyset_warnings::salvage_hint;
use super::phrases::{NAMED_MAX, names};
use crate::condition::causes::Source;
use crate::condition::{Condition, Kind, Writes};
use spline_types::coding::{DATA_FRAGMENTS, SHARDS};
use spline_types::ordered::set_of;

/// Adds all warnings about erasure coding.
pub(super) fn warn(condition: &mut Condition, scene: &Scene, survey: &Survey) {
    // Disks that have not reported to a new leader only seem to be down.
    if !scene.topology.is_starting(scene.now) {
        warn_of_shards(condition, scene, survey);
        warn_of_pauses(condition, scene, survey);
    }
    warn_of_damage(condition, scene, survey);
}

fn warn_of_shards(condition: &mut Condition, scene: &Scene, survey: &Survey) {
    let total = survey.copysets.len();
    let mut warn = |kind, is_so: fn(&Health) -> bool, problem: &str, remedy: &str| {
        let hit = Vec::from_iter(survey.copysets.iter().filter(|health| is_so(health)));
        if !hit.is_empty() {
            let effect = format!("{} of {total} copysets {problem}", hit.len());
            let disks = hit.iter().flat_map(|health| &health.shards.troubles);
            let warning = condition.warn(Writes::GoOn, kind, format!("{effect}: {remedy}"));
            warning.follows_from(disks.map(|(id, _)| Source::Disk(*id)), effect);
        }
    };

    let hint = match salvage_hint(scene, survey) {
        _ if scene.state.is_recovering() => String::new(),
        hint if hint.is_empty() => {
            "; otherwise name the disks that are lost for good, if any, to: spline cluster salvage"
                .into()
        }
        hint => hint,
    };
    warn(
        Kind::ShardsUnavailable,
        |health| health.shards.waits(),
        "have fewer than four shards, so reads of their coded data wait",
        &format!("bring their disks back, and do not empty or replace them{hint}"),
    );
    warn(
        Kind::LastShards,
        |health| health.shards.whole() <= DATA_FRAGMENTS && !health.shards.waits(),
        "have no shard to spare",
        "start what is down, and stop no other chunkserver until they are rebuilt",
    );
    warn(
        Kind::ShardMissing,
        |health| health.shards.whole() == SHARDS - 1,
        "have 5 of 6 shards",
        "start what is down, or wait until they are rebuilt",
    );
}

fn warn_of_pauses(condition: &mut Condition, scene: &Scene, survey: &Survey) {
    let Scene { state, topology, now, .. } = *scene;
    let (mut paused, mut disks) = (0, Vec::new());
    for (id, row) in state.copysets() {
        let is_absent = |shard: &_| !topology.shard_state(state, id, *shard, now).serves();
        let absent = Vec::from_iter(row.shards.table.iter().filter(is_absent));
        if !absent.is_empty() && state.pools().get(row.pool).code_after().is_some() {
            paused += 1;
            disks.extend(absent.iter().map(|shard| shard.chunkserver));
        }
    }
    let total = survey.copysets.len();
    if paused > 0 {
        let effect =
            format!("{paused} of {total} copysets code nothing, so cold data keeps its replicas");
        let text = format!("{effect}: start or replace {}", names(&set_of(disks.iter().copied())));
        let warning = condition.warn(Writes::GoOn, Kind::CodingStopped, text);
        warning.follows_from(disks.into_iter().map(Source::Disk), effect);
    }

    let mut failing = survey.copysets.iter().filter_map(|health| {
        let trouble = &topology.coding(health.id).filter(|it| !it.trouble.is_empty())?.trouble;
        (health.shards.absent().count() == 0).then_some((health.id, health.leader?, trouble))
    });
    if let Some((copyset, leader, why)) = failing.next() {
        let text = format!(
            "work on stripes keeps failing in {} of {total} copysets; see the other warnings, and \
             the log of chunkserver {leader}: {why} copyset={copyset}",
            failing.count() + 1
        );
        condition.warn_about(Kind::CodingStopped, "failing".into(), text);
    }
}

fn warn_of_damage(condition: &mut Condition, scene: &Scene, survey: &Survey) {
    let damaged =
        |health: &Health| scene.topology.coding(health.id).map_or(0, |it| it.damaged_stripes);
    let hit = || survey.copysets.iter().filter(|it| damaged(it) > 0 && !it.shards.waits());
    let stripes = hit().map(damaged).fold(0, u64::saturating_add);
    if stripes == 0 {
        return;
    }

    let copysets = Vec::from_iter(hit().take(NAMED_MAX).map(|health| health.id.to_string()));
    let text = format!(
        "{stripes} stripes have too few sound fragments, so reads of some coded blocks fail until \
         these are overwritten: restore the volumes whose reads fail from a backup, and delete \
         their snapshots: copysets={}",
        copysets.join(",")
    );
    condition.warn(Writes::GoOn, Kind::StripesDamaged, text);
}
