//! Which fragments the shards have at one moment, and in which of them they know of bad blocks.

use crate::shards::messages::MISSING;
use crate::shards::stripes::{KnownFaults, Positions, StripeError, Stripes, is_final};
use crate::store::stripe::{FragmentId, Stripe, StripeId};
use futures_util::future::{join_all, try_join};
use spline_types::Fault;
use spline_types::coding::{DATA_FRAGMENTS, SHARDS};
use spline_types::limits::CHUNK_BLOCK_BYTES;
use std::collections::BTreeSet;

/// What all shards have.
pub(super) struct Listing {
    lists: Vec<Result<BTreeSet<FragmentId>, Fault>>,
    /// The stripes with a fragment in which its shard knows of a bad block.
    pub(super) damaged: BTreeSet<StripeId>,
    /// The shards that have answered with a list.
    pub(super) listed: Positions,
    /// The shards that have not answered, but may do so later.
    pub(super) silent: Positions,
}

impl Listing {
    pub(super) async fn of(stripes: Stripes<'_>) -> Self {
        let ask = |position| try_join(stripes.list(position), stripes.list_damaged(position));
        let answers = join_all((0..SHARDS).map(ask)).await;
        let damaged = answers.iter().flatten().flat_map(|(_, damaged)| damaged);
        let damaged = damaged.map(|id| id.stripe).collect();

        let lists = Vec::from_iter(answers.into_iter().map(|it| it.map(|(all, _)| all)));
        let is_silent =
            |at: usize| lists[at].as_ref().is_err_and(|it| !is_final(*it)) && !stripes.lost[at];
        let silent = std::array::from_fn(is_silent);
        Self { listed: std::array::from_fn(|at| lists[at].is_ok()), lists, damaged, silent }
    }

    /// All listed fragments, each with the position of its shard.
    pub(super) fn fragments(&self) -> impl Iterator<Item = (usize, FragmentId)> {
        let lists = self.lists.iter().enumerate();
        lists.flat_map(|(at, list)| list.iter().flatten().map(move |id| (at, *id)))
    }

    /// What a read of a stripe would get from the shards that are not known to have their fragment.
    pub(super) fn faults(&self, stripe: StripeId) -> KnownFaults {
        std::array::from_fn(|position| match &self.lists[position] {
            Ok(list) if list.contains(&fragment_at(stripe, position)) => None,
            Ok(_) => Some(MISSING),
            Err(fault) => Some(*fault),
        })
    }

    /// The shards that are not known to have their fragment of a stripe.
    pub(super) fn lacking(&self, stripe: StripeId) -> Positions {
        self.faults(stripe).map(|fault| fault.is_some())
    }

    /// Why a stripe cannot be decoded, if the lists show that.
    pub(super) fn obstacle(&self, stripe: StripeId) -> Option<StripeError> {
        let there = SHARDS - count(self.lacking(stripe));
        let may_be_enough = there + count(self.silent) >= DATA_FRAGMENTS;
        let error = if may_be_enough { StripeError::Unreachable } else { StripeError::Damaged };
        (there < DATA_FRAGMENTS).then_some(error)
    }
}

pub(super) fn fragment_at(stripe: StripeId, position: usize) -> FragmentId {
    FragmentId { stripe, index: stripe.fragment_at(position) as u8 }
}

pub(super) fn fragment_bytes(stripe: &Stripe) -> usize {
    (stripe.fragment_blocks() * CHUNK_BLOCK_BYTES) as usize
}

pub(super) fn count(positions: Positions) -> usize {
    positions.into_iter().filter(|it| *it).count()
}
