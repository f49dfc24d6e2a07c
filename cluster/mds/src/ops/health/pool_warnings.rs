//! Warnings about the space of pools, and about disks and replicas outside of theirs.
//!
//! Called by [`super::condition`], and for `spline df`.

use super::Scene;
use super::copyset_survey::Survey;
use super::phrases::{are, have, names, span};
use super::space_phrases::{holds, remedy};
use crate::condition::Kind;
use crate::condition::{Condition, Writes};
use spline_metadata::record::pools::EarlyPurge;
use spline_scheduler::pool_space::{Space, WARNING_PERCENT};
use spline_types::ByteSize;
use spline_types::ordered::set_of;
use std::time::Duration;

/// A pool that will be full so soon gets a warning: the time to order disks.
const FILLS_UP_WITHIN: Duration = Duration::from_hours(7 * 24);
/// How long the status tells of an early purge: until somebody has come to work.
const PURGE_SHOWN_FOR: Duration = Duration::from_hours(24);

impl Condition {
    /// Warns about a pool that fills up, cannot free or code its data, or has had to purge its
    /// trash.
    pub(crate) fn warn_of_space(&mut self, space: &Space, now_ms: u64) {
        let (pool, full_in) = (&space.pool, space.full_in);
        let (name, percent, left) = (&pool.name, space.percent(), ByteSize(space.available));
        let forecast = full_in.filter(|_| space.available > 0).map_or_else(String::new, |time| {
            format!(", which last {} at the rate of the last day", span(time))
        });

        if space.is_complete && percent >= WARNING_PERCENT {
            let advice = space.fullest.as_ref().map_or_else(
                || "start its chunkservers".to_owned(),
                |it| format!("{}; {}", remedy(&it.holders, "add disks"), holds(it.id, &it.holders)),
            );
            let text =
                format!("pool {name} is {percent} % full, {left} are left{forecast}: {advice}");
            self.warn_about(Kind::PoolNearlyFull, name.to_string(), text);
        } else if full_in.is_some_and(|time| time < FILLS_UP_WITHIN) {
            let text = format!(
                "pool {name} has {left} left{forecast}: add disks, or find the writer with spline \
                 top --sort bandwidth"
            );
            self.warn_about(Kind::PoolFillsUp, name.to_string(), text);
        }

        if space.held_back > 0 {
            let text = format!(
                "pool {name} cannot free {} of deleted stripes while {} away: start it, or if its \
                 disk is lost for good, run spline cluster rm ID --lost; below level 8 also run \
                 spline cluster upgrade",
                ByteSize(space.held_back),
                are(&space.held_back_by)
            );
            self.warn_about(Kind::SpaceHeldBack, name.to_string(), text);
        }
        if let Some(limit) = space.coding_limit {
            let text = format!(
                "pool {name} can code at most {}, because each stripe needs six disks on three or \
                 more hosts, and the small ones are then full: add disks, or replace the small ones",
                ByteSize(limit)
            );
            self.warn_about(Kind::CodingStopped, name.to_string(), text);
        }

        if let Some(EarlyPurge { name, at_ms }) = &pool.purged
            && let ago = Duration::from_millis(now_ms.abs_diff(*at_ms))
            && ago < PURGE_SHOWN_FOR
        {
            let text = format!(
                "pool {} was nearly full, so volumes in its trash were purged before their time, \
                 last {name}, {} ago: add disks; spline audit --action trash.purge lists them",
                pool.name,
                span(ago)
            );
            self.warn_about(Kind::TrashPurged, pool.name.to_string(), text);
        }
    }
}

/// Adds all warnings about pools.
pub(super) fn warn(condition: &mut Condition, scene: &Scene, survey: &Survey) {
    for space in &survey.pools {
        condition.warn_of_space(space, scene.now_ms);
    }

    let state = scene.state;
    let idle = state.chunkservers().filter(|it| !it.gone && state.pools().of(it).is_none());
    let idle = set_of(idle.map(|server| server.id));
    if !idle.is_empty() {
        let text = format!(
            "{} a class that no pool has, and will hold no data: make one with spline pool create, \
             or set class in the configuration there",
            have(&idle)
        );
        condition.warn_about(Kind::NoPool, names(&idle), text);
    }

    if survey.outside_pool > 0 {
        let text = format!(
            "{} of {} copysets have a replica on a disk outside of their pool, and are being \
             moved; if that lasts, see the other warnings",
            survey.outside_pool,
            survey.copysets.len()
        );
        condition.warn(Writes::GoOn, Kind::OutsidePool, text);
    }
}
