//! What a leader remembers between two rounds: transfers, and when each change last made progress.
//!
//! Called by the tick, which passes the time. This is soft state: a new leader plans transfers
//! again, and gives each change its full time.

use super::{Cause, Operator, View};
use spline_types::{ChunkserverId, CopysetId};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A transfer of leadership that has not happened after this time counts as failed.
const TRANSFER_LIMIT: Duration = Duration::from_secs(10);
/// How long a request for rapid balancing holds. Whoever waits for the result repeats it much more
/// often.
const RAPID_FOR: Duration = Duration::from_secs(5);
/// How long a copyset avoids a chunkserver to which its copy has stalled: time to try several
/// others.
const AVOID_FOR: Duration = Duration::from_hours(1);

#[derive(Clone, Copy, Debug)]
struct Transfer {
    from: ChunkserverId,
    to: ChunkserverId,
    since: Instant,
}

/// The soft state of the schedulers.
#[derive(Debug, Default)]
pub struct Memory {
    /// The obstacles of the last round.
    pub obstacles: Vec<String>,
    /// When an operator last asked for even leadership.
    pub rapid_since: Option<Instant>,
    transfers: BTreeMap<CopysetId, Transfer>,
    /// How far each change has come, and since when.
    progress: BTreeMap<CopysetId, (u64, Instant)>,
    stalls: Vec<(CopysetId, ChunkserverId, Instant)>,
}

impl Memory {
    /// Forgets what has ended, and adds the rest to the view. `copied` changes while the change of
    /// a copyset makes progress.
    pub fn complete(&mut self, view: &mut View, copied: impl Fn(CopysetId) -> u64, now: Instant) {
        let age = |since: Instant| now.saturating_duration_since(since);
        // Between the reports of the old and the new leader there seems to be none.
        self.transfers.retain(|id, transfer| {
            let leader = view.copyset(*id).and_then(|copyset| copyset.leader);
            leader.is_none_or(|leader| leader == transfer.from)
                && age(transfer.since) < TRANSFER_LIMIT
        });

        self.progress.retain(|id, (done, _)| {
            *done == copied(*id)
                && view.copyset(*id).is_some_and(|copyset| copyset.change.is_some())
        });
        self.stalls.retain(|(_, _, since)| age(*since) < AVOID_FOR);

        view.transfers = self.transfers();
        view.is_rapid = self.rapid_since.is_some_and(|since| age(since) < RAPID_FOR);
        for copyset in &mut view.copysets {
            copyset.stalled_on = self
                .stalls
                .iter()
                .filter(|(id, ..)| *id == copyset.id)
                .map(|(_, on, _)| *on)
                .collect();
            if let Some(change) = &mut copyset.change {
                // A copy that waits for others to end is not stuck.
                if change.awaits_room() && !change.never_fits() {
                    self.progress.remove(&copyset.id);
                }
                change.stalled_for =
                    age(self.progress.entry(copyset.id).or_insert((copied(copyset.id), now)).1);
            }
        }
    }

    /// Notes an operator that was planned on this view.
    pub fn started(&mut self, operator: &Operator, view: &View, now: Instant) {
        match *operator {
            Operator::Transfer { copyset, to } => {
                let from = view.copyset(copyset).and_then(|copyset| copyset.leader);
                self.transfers
                    .extend(from.map(|from| (copyset, Transfer { from, to, since: now })));
            }
            Operator::Cancel(id, Cause::Stalled | Cause::NoRoom) => {
                let change = view.copyset(id).and_then(|copyset| copyset.change.as_ref());
                self.stalls.extend(
                    change.into_iter().flat_map(|change| &change.add).map(|on| (id, *on, now)),
                );
            }
            _ => {}
        }
    }

    /// The transfers under way, each with its next leader.
    pub fn transfers(&self) -> BTreeMap<CopysetId, ChunkserverId> {
        self.transfers.iter().map(|(copyset, transfer)| (*copyset, transfer.to)).collect()
    }
}
