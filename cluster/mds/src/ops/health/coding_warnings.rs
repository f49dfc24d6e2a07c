//! Warnings about shards. Each is one line, however many copysets it concerns.
//!
//! Called by [`super::condition`].

use super::Scene;
use super::copyset_survey::{Health, Survey};
use super::copyset_warnings::salvage_hint;
use super::phrases::names;
use super::shard_layout::ShardLayout;
use crate::condition::causes::Source;
use crate::condition::{Condition, Kind, Writes, named};
use spline_scheduler::survival::Location;
use spline_types::Fault;
use spline_types::coding::{DATA_FRAGMENTS, SHARDS};
use spline_types::ordered::set_of;
use std::collections::BTreeMap;

/// Adds all warnings about erasure coding.
pub(super) fn warn(condition: &mut Condition, scene: &Scene, survey: &Survey) {
    // Disks that have not reported to a new leader only seem to be down.
    if !scene.topology.is_starting(scene.now) {
        warn_of_shards(condition, scene, survey);
        warn_of_pauses(condition, scene, survey);
    }
    warn_of_failures(condition, scene, survey);
    warn_of_crowding(condition, scene, survey);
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
}

/// Also while a shard is absent, because that is when a rebuild runs.
fn warn_of_failures(condition: &mut Condition, scene: &Scene, survey: &Survey) {
    let mut failing = survey.copysets.iter().filter_map(|health| {
        let trouble =
            &scene.topology.coding(health.id).filter(|it| !it.trouble.is_empty())?.trouble;
        Some((health.id, health.leader?, trouble))
    });
    let Some((copyset, leader, why)) = failing.next() else { return };

    let remedy = if why.contains(&Fault::NoSpace.to_string()) {
        "each stripe needs room on six disks, so add a disk or delete data".to_owned()
    } else {
        format!("see the log of chunkserver {leader}")
    };
    let text = format!(
        "work on stripes keeps failing in {} of {} copysets; {remedy}: {why} copyset={copyset}",
        failing.count() + 1,
        survey.copysets.len()
    );
    condition.warn_about(Kind::CodingStopped, "failing".into(), text);
}

fn warn_of_crowding(condition: &mut Condition, scene: &Scene, survey: &Survey) {
    let layout = ShardLayout::of(scene);
    let total = survey.copysets.len();

    let crowded = Vec::from_iter(survey.copysets.iter().filter_map(|it| layout.crowded_domain(it)));
    if !crowded.is_empty() {
        let text = format!(
            "{} of {total} copysets have more than two shards in one place ({}), whose loss would \
             destroy their coded data: keep it running; the shards are moved once another host and \
             zone has a free disk, so add one there, or move a disk back",
            crowded.len(),
            named(&Vec::from_iter(set_of(&crowded)))
        );
        condition.warn(Writes::GoOn, Kind::ShardsOnOneHost, text);
    }

    let mut pools = BTreeMap::new();
    let shared = survey.copysets.iter().filter_map(|copyset| {
        let Location { host, device } = layout.shared_device(copyset)?;
        let has_six =
            *pools.entry(copyset.pool).or_insert_with(|| layout.has_six_devices(copyset.pool));
        has_six.then(|| format!("{device} of {host}"))
    });
    let shared = Vec::from_iter(shared);
    if !shared.is_empty() {
        let text = format!(
            "{} of {total} copysets have two shards on one disk ({}), so the loss of two disks may \
             destroy their coded data: the shards are moved once another disk has room; if this \
             lasts, add one",
            shared.len(),
            named(&Vec::from_iter(set_of(&shared)))
        );
        condition.warn(Writes::GoOn, Kind::ShardsOnOneDisk, text);
    }
}
