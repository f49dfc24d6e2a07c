//! The tick: runs the schedulers, starts what they plan, and sets the gauges.
//!
//! Called by [`crate::Mds`] while this server leads. Must never know: generated types.

use super::Cluster;
use crate::command::Command;
use crate::scheduler::{self, Limits, Operator, View};
use spline_types::{ChunkserverId, CopysetId};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// A transfer of leadership that has not happened after this time counts as failed.
const TRANSFER_LIMIT: Duration = Duration::from_secs(10);

/// A transfer of leadership in progress. This is soft state: if it is lost, the transfer is planned again.
#[derive(Clone, Copy, Debug)]
struct Transfer {
    from: ChunkserverId,
    to: ChunkserverId,
    since: Instant,
}

/// The soft state of the schedulers.
#[derive(Default)]
pub(super) struct Plans {
    transfers: Mutex<BTreeMap<CopysetId, Transfer>>,
}

impl Cluster {
    /// Runs the schedulers once and starts the operators that they plan. Also sets the gauges.
    pub async fn tick(&self) {
        let now = Instant::now();
        self.end_transfers(now);
        self.watch(now);
        let view = self
            .context
            .ledger
            .peek(|state| View::of(state, &self.context.topology(), self.transfers_in_flight(), now));
        if self.context.is_newest().is_err()
            || self.context.ledger.peek(crate::state::MetaState::is_recovering)
        {
            return;
        }
        let config = &self.context.config;
        let limits =
            Limits { operators_max: config.operators_max as usize, rebuild_after: config.rebuild_after };
        for operator in scheduler::plan(&view, limits) {
            self.start(operator, &view, now).await;
        }
    }

    async fn start(&self, operator: Operator, view: &View, now: Instant) {
        let proposed = match operator {
            Operator::Transfer { copyset, to } => {
                let leader =
                    view.copysets.iter().find(|other| other.id == copyset).and_then(|found| found.leader);
                if let Some(from) = leader {
                    self.transfers().insert(copyset, Transfer { from, to, since: now });
                }
                self.context.metrics.operator("transfer");
                tracing::debug!(?operator, "leader transfer started");
                return;
            }
            Operator::Replace { copyset, add, remove } => {
                self.context.metrics.operator("replace");
                self.context.ledger.propose(Command::StartReplace { copyset, add, remove }).await
            }
            Operator::Abort { copyset, add } => {
                self.context.metrics.operator("abort");
                self.context.ledger.propose(Command::AbortReplace { copyset, add }).await
            }
        };
        match proposed {
            Ok(_) => tracing::info!(?operator, "operator started"),
            Err(refusal) => tracing::warn!(?operator, %refusal, "could not start an operator"),
        }
    }

    /// Removes transfers that have succeeded, failed, or became impossible.
    fn end_transfers(&self, now: Instant) {
        let topology = self.context.topology();
        self.transfers().retain(|copyset, transfer| {
            let leader = topology.leader(*copyset, now).map(|leader| leader.chunkserver);
            leader == Some(transfer.from) && now.saturating_duration_since(transfer.since) < TRANSFER_LIMIT
        });
    }

    fn transfers(&self) -> MutexGuard<'_, BTreeMap<CopysetId, Transfer>> {
        self.plans.transfers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn transfers_in_flight(&self) -> BTreeMap<CopysetId, ChunkserverId> {
        self.transfers().iter().map(|(copyset, transfer)| (*copyset, transfer.to)).collect()
    }
}
