//! Spreads leadership. A chunkserver that leads far more than its share hands over some of it, a
//! few copysets at a time. One that is drained, demoted, maintained or out of the others' reach
//! hands over all of it, whatever else is going on.

use super::round::Round;
use super::{Limits, View};
use crate::round::{RAPID_TRANSFERS_MAX, SETTLE, TRANSFERS_MAX, heir, should_lead, transfer};
use spline_types::ChunkserverId;
use std::collections::BTreeMap;

/// The most copysets that a chunkserver may lead without a transfer, if its share is `share`.
fn tolerated(share: f64) -> usize {
    (share * 1.2 + ROUNDING).floor() as usize + 2
}

/// More than the error of a sum of shares, less than any real difference between two.
const ROUNDING: f64 = 1e-6;

/// The fair share of leadership of each chunkserver, in proportion to its replicas.
fn shares(view: &View) -> BTreeMap<ChunkserverId, f64> {
    let mut shares = BTreeMap::new();
    for copyset in view.copysets.iter().filter(|copyset| copyset.leader.is_some()) {
        let able = || {
            copyset
                .members
                .iter()
                .filter(|id| view.server_is(**id, |server| server.takes_leaders()))
        };
        let part = 1.0 / able().count() as f64;
        able().for_each(|member| *shares.entry(*member).or_insert(0.0) += part);
    }
    shares
}

/// Orders the transfers that guests or an operator wait for.
pub(super) fn evacuate(round: &mut Round) {
    let view = round.view;
    for copyset in &view.copysets {
        let Some(from) = round.idle_leader(copyset) else { continue };
        let must_go = !view.takes_part(copyset, from)
            || copyset.suspected.contains(&from)
            || view.server_is(from, |server| server.is_maintained);
        // Two members that are drained or demoted must not hand over to each other for ever.
        if (must_go || view.server_is(from, |server| server.is_draining || server.is_demoted))
            && let Some(to) =
                heir(round, copyset, from).filter(|to| must_go || should_lead(view, *to))
        {
            transfer(round, copyset, from, to);
        }
    }
}

/// Orders transfers from chunkservers far above their share; if `is_rapid`, as long as one makes
/// leadership more even.
pub(super) fn spread(round: &mut Round, is_rapid: bool) {
    let view = round.view;
    let shares = shares(view);
    let share = |id: ChunkserverId| shares.get(&id).copied().unwrap_or(0.0);
    let most =
        if is_rapid { RAPID_TRANSFERS_MAX } else { TRANSFERS_MAX.min(round.limits.operators_max) };

    for copyset in &view.copysets {
        if round.transfers >= most {
            break;
        }
        let is_due = |from: &ChunkserverId| {
            is_rapid || round.loads.of(*from).leads > tolerated(share(*from))
        };
        let Some(from) = round.idle_leader(copyset).filter(is_due) else { continue };
        let excess = |id| round.loads.of(id).leads as f64 - share(id);
        let is_fit = |id: &ChunkserverId| {
            view.is_sound(copyset, *id)
                && should_lead(view, *id)
                && (is_rapid || view.server_is(*id, |server| server.up_for >= SETTLE))
        };
        let to = copyset
            .members
            .iter()
            .copied()
            .filter(is_fit)
            .min_by(|a, b| excess(*a).total_cmp(&excess(*b)));
        if let Some(to) = to.filter(|to| excess(from) - excess(*to) > 1.0 + ROUNDING) {
            transfer(round, copyset, from, to);
        }
    }
}

/// Whether no transfer is under way, and none would make leadership more even.
pub fn are_even(view: &View, limits: Limits) -> bool {
    let mut round = Round::new(view, limits);
    spread(&mut round, true);
    round.transfers == 0
}
