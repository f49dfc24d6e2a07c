//! Warnings about wrapping keys that gateways lack, and about moves.

use super::phrases::{LINES_MAX, and_more, span};
use crate::condition::Condition;
use crate::condition::Kind;
use crate::ops::context::Context;
use crate::ops::move_info::RunningMove;
use crate::ops::soft_state::gateway_registry::{Heartbeat, MoveStage};
use spline_metadata::MetaState;
use spline_metadata::record::Volume;
use std::time::{Duration, Instant};

/// A move that copies nothing for longer is reported. A migration or a restart takes less.
const IDLE_MAX: Duration = Duration::from_mins(1);

impl Condition {
    /// Adds the gateways that could not open a volume again which they or their portals serve.
    pub(crate) fn warn_of_keys(&mut self, context: &Context, state: &MetaState, now: Instant) {
        let (portals, gateways) = (context.portals(), context.gateways());
        let lacking = gateways.live(now).filter(|it| it.keys.values().any(Result::is_err));
        let lacking = Vec::from_iter(lacking);
        if lacking.is_empty() {
            return;
        }

        let serves = |gateway: &Heartbeat, volume: &Volume| {
            let mut all = state.nvme().get(volume.id).into_iter().flat_map(|it| it.addresses());
            volume.session.as_ref().is_some_and(|it| it.gateway.is(&gateway.gateway))
                || all.any(|portal| portals.gateway_of(portal, now) == Some(&gateway.location))
        };
        let in_use = Vec::from_iter(state.encrypted().filter(|(it, _)| {
            state.volume(it.id).is_some()
                && (it.session.is_some() || state.nvme().get(it.id).is_some())
        }));

        let warning = |gateway: &Heartbeat| {
            let mut hit = in_use.iter().filter_map(|(volume, key)| {
                let error = gateway.key_error(key.wrapping_id)?;
                serves(gateway, volume).then_some((&volume.name, error))
            });
            let (first, error) = hit.next()?;
            let text = format!(
                "gateway {} could not open {} after a restart or a failover, so guests would wait: \
                 {error}",
                gateway.gateway.id,
                and_more(first.as_str(), hit.count())
            );
            Some((gateway.gateway.id.clone(), text))
        };
        for (gateway, text) in lacking.into_iter().filter_map(warning).take(LINES_MAX) {
            self.warn_about(Kind::WrappingKeyMissing, gateway, text);
        }
    }

    /// Adds the moves that are in doubt, have failed or stand still.
    pub(crate) fn warn_of_moves(&mut self, context: &Context, state: &MetaState, now: Instant) {
        if state.is_recovering() {
            return;
        }
        for destination in state.doubted_destinations().take(LINES_MAX) {
            self.warn_about(
                Kind::MoveInDoubt,
                destination.name.to_string(),
                state.doubt(destination),
            );
        }

        let certain = state.named_moves().filter(|it| state.move_in_doubt(it.copy).is_none());
        let stopped = certain.filter_map(|named| {
            let (name, idle) =
                (&named.source.name, context.gateways().idle_for(named.copy.id, now));
            let text = match RunningMove::of(context, state, named).stage {
                MoveStage::Failed(error) => format!(
                    "the move of {name} has failed, and the volume is unchanged; repeat it, or run \
                     spline volume move --cancel {name}: {error}"
                ),
                MoveStage::Waiting(reason) if idle >= IDLE_MAX => {
                    format!("the move of {name} has waited {}: {reason}", span(idle))
                }
                _ => return None,
            };
            Some((name.to_string(), text))
        });
        for (name, text) in stopped.take(LINES_MAX) {
            self.warn_about(Kind::MoveStopped, name, text);
        }
    }
}
