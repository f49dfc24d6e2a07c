//! Carries out a change of the shards: fills each new shard, from the old one or by decoding, and
//! then logs the table. The first placement, a rebuild, a drain and balancing are all this.
//!
//! A new leader lists the new shard, and puts only the fragments that are still missing.

use super::sweep::{Listing, fragment_at, fragment_bytes};
use super::{Failure, Leader, SLICE};
use crate::shards::client::Traffic;
use crate::shards::stripes::{Positions, StripeError, Stripes, with_parity};
use crate::state_machine::command::Command;
use crate::store::slabs::Demand;
use crate::store::stripe::Stripe;
use bytes::Bytes;
use futures_util::future::ready;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use spline_types::Fault;
use spline_types::coding::{SHARDS, ShardTable};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// A change is given up if a new shard has taken nothing for so long. The metadata server then
/// tries another disk.
const GIVE_UP_AFTER: Duration = Duration::from_secs(120);
/// One stripe is read while the one before is put.
const STRIPES_AT_ONCE: usize = 2;

#[derive(Default)]
pub(super) struct ShardMoves {
    /// The version of the change whose new shard fails, and since when.
    failing: Option<(u32, Instant)>,
}

impl ShardMoves {
    /// Works on the ordered change for a while. Returns whether there is more to do.
    pub(super) async fn advance(&mut self, leader: Leader<'_>) -> Result<bool, Failure> {
        let table = leader.table();
        let Some(next) = leader.order.change.and_then(|it| table.after(&it)) else {
            return Ok(false);
        };
        let unchanged = ShardTable { version: next.version, ..table };

        let has_put = AtomicBool::default();
        let filled = fill(leader, table, next, &has_put).await;
        let failing =
            self.failing.take().filter(|it| it.0 == next.version && !has_put.into_inner());
        let logged = match filled {
            Ok(Filled::All) => next,
            Ok(Filled::Some) => return Ok(true),
            Ok(Filled::StillNeeded) => unchanged,
            Err(why @ Failure::Shard(..)) => {
                let since = failing.map_or_else(Instant::now, |(_, since)| since);
                if since.elapsed() < GIVE_UP_AFTER {
                    self.failing = Some((next.version, since));
                    return Err(why);
                }
                tracing::warn!(copyset = %leader.order.copyset, %why, "a new shard is given up");
                unchanged
            }
            Err(why) => return Err(why),
        };

        leader.log(Command::SetShards(logged), Bytes::new()).await?;
        let shards = Vec::from_iter(logged.iter().map(|it| it.to_string())).join(",");
        tracing::info!(copyset = %leader.order.copyset, shards, "the shards are set");
        Ok(true)
    }
}

enum Filled {
    All,
    Some,
    /// The shards are to be removed, but there are stripes.
    StillNeeded,
}

/// Gives the new shards of `next` their fragments.
async fn fill(
    leader: Leader<'_>,
    table: ShardTable,
    next: ShardTable,
    has_put: &AtomicBool,
) -> Result<Filled, Failure> {
    if next.shards == table.shards {
        return Ok(Filled::All);
    }
    let Some(to) = leader.copyset.stripes(next) else {
        let is_needed = !leader.named_stripes().await?.is_empty();
        return Ok(if is_needed { Filled::StillNeeded } else { Filled::All });
    };

    let mut arrived = Vec::new();
    for position in (0..SHARDS).filter(|at| to.shards[*at].number == next.version) {
        let list = to.list(position).await.map_err(|it| Failure::Shard(to.shards[position], it))?;
        arrived.push((position, list));
    }
    let Some(from) = leader.copyset.stripes(table) else { return Ok(Filled::All) };
    let named = leader.named_stripes().await?;
    let listing = Listing::of(from).await;

    let begun = Instant::now();
    let mut is_whole = true;
    let due = named.into_values().map(|stripe| {
        let lacking =
            arrived.iter().filter(|(at, list)| !list.contains(&fragment_at(stripe.id, *at)));
        (stripe, Vec::from_iter(lacking.map(|(position, _)| *position)))
    });
    let due = Vec::from_iter(due.filter(|(_, positions)| !positions.is_empty()));
    let listing = &listing;
    let move_one = |(stripe, positions): (Stripe, Vec<usize>)| {
        let bytes = fragment_bytes(&stripe) * positions.len();
        let work =
            async move { move_fragments(from, to, listing, &stripe, &positions, has_put).await };
        leader.paced(bytes, work).boxed()
    };
    stream::iter(due)
        .take_while(|_| {
            is_whole = begun.elapsed() < SLICE || !has_put.load(Ordering::Relaxed);
            ready(is_whole)
        })
        .map(move_one)
        .buffer_unordered(STRIPES_AT_ONCE)
        .try_collect::<()>()
        .await?;
    Ok(if is_whole { Filled::All } else { Filled::Some })
}

/// Puts the fragments of one stripe at these positions. One that is lost for good is left out, or
/// its stripe would keep the shard from ever moving.
async fn move_fragments(
    from: Stripes<'_>,
    to: Stripes<'_>,
    listing: &Listing,
    stripe: &Stripe,
    positions: &[usize],
    has_put: &AtomicBool,
) -> Result<(), Failure> {
    let lacking: Positions = listing.lacking(stripe.id);
    let mut decoded = None;
    for &position in positions {
        let fragment = stripe.id.fragment_at(position);
        let copy = from.read_fragment(
            Traffic::Background,
            stripe.id,
            fragment,
            0..stripe.fragment_blocks(),
        );
        let copy = if lacking[position] { None } else { copy.await.ok() };
        if copy.is_none() && decoded.is_none() {
            let loaded = match listing.obstacle(stripe.id) {
                Some(StripeError::Damaged) if lacking[position] && !listing.silent[position] => {
                    continue;
                }
                Some(StripeError::Unreachable) => Err(StripeError::Unreachable),
                _ => from.load(stripe, lacking).await,
            };
            let data = match loaded {
                Err(StripeError::Damaged) => continue,
                loaded => loaded?.data,
            };
            decoded = Some(with_parity(data).await.ok_or(Failure::Disk(Fault::Internal))?);
        }

        let Some(data) = copy.or_else(|| decoded.as_ref().map(|all| all[fragment].clone())) else {
            continue;
        };
        let bytes = data.len() as u64;
        let put = to.put(stripe.id, position, Demand::Fragment, data).await;
        put.map_err(|fault| Failure::Shard(to.shards[position], fault))?;
        to.metrics.moved_bytes.inc_by(bytes);
        has_put.store(true, Ordering::Relaxed);
    }
    Ok(())
}
