//! Which answers may overtake one that waits for long, as for the lease of a silent mount. Pure.
//!
//! An answer overtakes only those with which it shares no inode. So no answer tells of a change
//! whose own answer is still held back, and a mount learns the states of an inode in their order.

use crate::storage::BatchNumber;
use spline_files::limits::MOUNT_REQUESTS_MAX;
use spline_files::{ChangeNumber, Ino};
use spline_process::clock::Moment;
use std::collections::BTreeSet;
use std::time::Duration;

/// Longer than a usual commit or invalidation.
const OVERTAKEN_AFTER: Duration = Duration::from_millis(100);
/// The answers to all changes behind an unanswered one stay stored, and those have a limit.
const CHANGES_AHEAD_MAX: u64 = MOUNT_REQUESTS_MAX as u64;

/// How a message keeps its place among those of its mount.
#[derive(Default)]
pub(crate) enum Order {
    /// It neither overtakes nor is overtaken.
    #[default]
    Strict,
    /// It follows all earlier ones, and holds none back.
    Behind,
    Within(Scope),
}

/// What an answer is about.
pub(crate) struct Scope {
    pub(crate) inodes: Vec<Ino>,
    pub(crate) executed_at: Moment,
    /// A sync or an unlock promises that other mounts see all earlier writes.
    pub(crate) follows_writes: bool,
    pub(crate) change: Option<ChangeScope>,
}

pub(crate) struct ChangeScope {
    pub(crate) number: ChangeNumber,
    /// The one that makes it durable.
    pub(crate) batch: BatchNumber,
    pub(crate) is_write: bool,
    pub(crate) may_overtake_changes: bool,
}

impl Order {
    pub(super) fn has_waited_long(&self, now: Moment) -> bool {
        matches!(self, Self::Within(scope) if now >= scope.executed_at + OVERTAKEN_AFTER)
    }
}

/// The sum of the answers that stay behind.
#[derive(Default)]
pub(super) struct EarlierAnswers {
    has_strict: bool,
    has_write: bool,
    inodes: BTreeSet<Ino>,
    first_change: Option<ChangeNumber>,
    last_batch: BatchNumber,
}

impl EarlierAnswers {
    pub(super) fn add(&mut self, order: &Order) {
        self.has_strict |= matches!(order, Order::Strict);
        let Order::Within(scope) = order else { return };

        self.inodes.extend(scope.inodes.iter().copied());
        if let Some(change) = &scope.change {
            self.has_write |= change.is_write;
            self.first_change = self.first_change.or(Some(change.number));
            self.last_batch = self.last_batch.max(change.batch);
        }
    }

    pub(super) fn may_be_overtaken_by(&self, order: &Order, durable: BatchNumber) -> bool {
        let Order::Within(scope) = order else { return false };
        let overlaps = scope.inodes.iter().any(|ino| self.inodes.contains(ino));
        if self.has_strict || overlaps || (scope.follows_writes && self.has_write) {
            return false;
        }

        let (Some(change), Some(first)) = (&scope.change, self.first_change) else { return true };
        // `change_once`: a mount replays only answered changes, and none may follow a lost one.
        change.may_overtake_changes
            && self.last_batch <= durable
            && change.number.0.saturating_sub(first.0) < CHANGES_AHEAD_MAX
    }
}
