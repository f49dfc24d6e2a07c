//! All that the tasks of a file system share, and the changes that no mount could replay.

use super::tiering::Tiering;
use super::{Opening, State, Status};
use crate::mounts::{Connection, Mounts};
use crate::storage::{BatchNumber, StorageError, Store};
use spline_files::{Errno, Ino, MountId, Origin, ToMount};
use spline_process::clock::Moment;
use spline_tree::{RowError, Tier, Tree};
use spline_types::Epoch;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;

/// Where the cleaner stands.
#[derive(Default)]
pub(super) struct Cleaning {
    /// The last pass that has begun, the last that has ended, and the last in which all mounts have
    /// answered.
    pub(super) begun: u64,
    pub(super) ended: u64,
    pub(super) completed: u64,
    /// The last pass whose discards an allocation waits for. Grants are not in its way.
    pub(super) must_discard: u64,
    /// The pass for which somebody waits.
    pub(super) awaited: u64,
    /// The same, for those who need free blocks and not only a lower count of a quota.
    pub(super) must_free: u64,
    /// The last question about orphans, and who has not answered it.
    pub(super) round: u64,
    pub(super) unanswered: BTreeSet<MountId>,
    /// Its orphans that are not known to be open.
    pub(super) closed: BTreeSet<Ino>,
}

/// Where the freeing of retired blocks stands, by its rounds.
#[derive(Default)]
pub(super) struct Freeing {
    pub(super) begun: u64,
    pub(super) ended: u64,
    pub(super) awaited: u64,
    /// The round that has ended got no fence, or no space for its commit.
    pub(super) has_failed: bool,
}

/// What mounts may know of the volume's epochs.
#[derive(Clone, Copy, Default)]
pub(super) struct Lending {
    /// The newest epoch that was lent, until it is fenced.
    pub(super) newest: Option<Epoch>,
    /// The end of the last attempt at a fence, and how that went.
    pub(super) tried_at: Option<Moment>,
    pub(super) has_failed: bool,
}

/// The state of one open file system.
///
/// All tasks of the file system run on one thread, and borrow the engine only between their awaits.
/// So a request changes the rows in memory at once, without locks, and the committer later makes a
/// batch of such changes durable. An answer waits for that batch where `shared_is_durable` demands
/// it.
///
/// The price is that one file system uses one CPU, and that a page which is not cached holds up all
/// of its requests.
pub(super) struct Engine {
    pub(super) opening: Opening,
    /// That of the rows when they were opened.
    pub(super) stored_origin: Option<Origin>,
    pub(super) store: Store,
    pub(super) mounts: Mounts,
    pub(super) cleaning: Cleaning,
    pub(super) freeing: Freeing,
    pub(super) lending: Lending,
    pub(super) tier: Tiering,
    pub(super) status: Status,
    /// Until then no newer server can have ended its grace period. Leases and answers end there.
    pub(super) proven_until: Rc<Cell<Moment>>,
    /// The batch with the server's last own change. Every answer waits for it.
    pub(super) barrier: BatchNumber,
    /// Cuts and stops for which requests wait.
    pub(super) holds: u32,
    pub(super) is_space_low: bool,
    /// If not, answers need not look at quotas.
    pub(super) has_quotas: bool,
    /// Ends the file system.
    pub(super) failure: Option<StorageError>,
}

impl Engine {
    pub(super) fn new(store: Store, opening: Opening) -> Self {
        let now = Moment::now();
        let rows = Tree::new(store.rows()).mounts();
        let failure = rows.as_ref().err().map(|error| error.clone().into());
        let invalidations = opening.metrics.invalidations.clone();
        // The first job reports a damaged row.
        let tier = Tree::new(store.rows()).tier().state().ok().flatten();
        let place = tier.map(|state| state.settings.place);
        Self {
            tier: Tiering::new(opening.tier.clone(), store.io().clone(), place),
            mounts: Mounts::new(rows.unwrap_or_default(), invalidations, now),
            has_quotas: Tree::new(store.rows()).has_quotas(),
            stored_origin: Tree::new(store.rows()).origin().ok(),
            opening,
            store,
            cleaning: Cleaning::default(),
            freeing: Freeing::default(),
            lending: Lending::default(),
            status: Status::default(),
            proven_until: Rc::new(Cell::new(now)),
            barrier: BatchNumber::default(),
            holds: 0,
            is_space_low: true,
            failure,
        }
    }

    pub(super) fn tree(&self) -> Tree<'_> {
        Tree::new(self.store.rows()).with_pool_room(self.store.pool.room().guests)
    }

    pub(super) fn is_proven(&self, now: Moment) -> bool {
        now < self.proven_until.get()
    }

    /// Whether mounts may register and replay.
    pub(super) fn may_change(&self) -> bool {
        self.is_open() && self.is_running() && self.store.has_room()
    }

    /// Whether the server may make changes that replays must not meet. Every answer waits for their
    /// commit, so it makes none while commits lack space.
    pub(super) fn may_maintain(&self) -> bool {
        self.is_serving() && self.may_change() && !self.store.is_commit_refused()
    }

    /// Whether a mount is silent, so that no orphan can be deleted.
    pub(super) fn has_silent_mount(&self) -> bool {
        self.mounts.all.values().any(|mount| mount.is_silent())
    }

    /// The epoch for addresses that a mount is told now.
    pub(super) fn lend_epoch(&mut self, to: &Connection) -> Option<Epoch> {
        let banned = self.store.io().banned();
        if !banned.is_empty() {
            to.send(&ToMount::Banned(banned));
        }
        self.lending.newest = Some(self.store.io().epoch()?);
        self.lending.newest
    }

    pub(super) fn is_open(&self) -> bool {
        self.status.state != State::Opening
    }

    pub(super) fn is_serving(&self) -> bool {
        self.status.state == State::Serving && self.is_running()
    }

    fn is_running(&self) -> bool {
        self.holds == 0 && self.failure.is_none()
    }

    /// Makes a change of the server's own. No mount would replay it, so no early answer may depend
    /// on it.
    pub(super) fn maintain<T>(
        &mut self,
        change: impl FnOnce(&mut Tree) -> Result<T, spline_tree::Error>,
    ) -> Result<T, StorageError> {
        let mut tree = self.tree();
        let value = change(&mut tree)?;
        let mut effects = tree.finish()?;

        if !effects.rows.is_empty() {
            self.store.apply(&mut effects);
            self.barrier = self.store.open_batch();
        }
        effects.unlocked.into_iter().for_each(|ino| self.mounts.announce_unlock(ino));
        Ok(value)
    }

    /// As [`Self::maintain`], for a request: a refusal or damage fails only that.
    pub(super) fn try_maintain<T>(
        &mut self,
        change: impl FnOnce(&mut Tree) -> Result<T, spline_tree::Error>,
    ) -> Result<Result<T, Errno>, StorageError> {
        let mut refusal = None;
        let done = self.maintain(|tree| {
            change(tree).inspect_err(|error| match error {
                spline_tree::Error::Refused(errno) => refusal = Some(*errno),
                spline_tree::Error::Rows(RowError::Damaged(_)) => refusal = Some(Errno::Io),
                spline_tree::Error::Rows(RowError::Unreadable(_)) => {}
            })
        });
        refusal.map_or_else(|| done.map(Ok), |errno| Ok(Err(errno)))
    }

    /// Makes a change of the tier. A replay has the same result with it and without, so no answer
    /// waits for it.
    pub(super) fn change_tier<T>(
        &mut self,
        change: impl FnOnce(&mut Tier) -> Result<T, spline_tree::Error>,
    ) -> Result<T, spline_tree::Error> {
        let mut tree = self.tree();
        let value = change(&mut tree.tier())?;
        let (touched, mut effects) = (tree.touched(), tree.finish()?);

        if !effects.data.is_empty() {
            self.mounts.mark_fetched(&touched, self.store.open_batch());
        }
        self.is_space_low = effects.is_space_low;
        self.store.apply(&mut effects);
        Ok(value)
    }

    /// Whether a write that finds no space should wait for uploads.
    pub(super) fn can_tier_make_room(&self) -> bool {
        self.tier.can_upload() && self.tree().tier().has_hot_data().unwrap_or(false)
    }

    /// Drops a mount with its locks, and refuses its requests from now on.
    pub(super) fn evict(&mut self, id: MountId, reason: &str) -> Result<(), StorageError> {
        let Some(mount) = self.mounts.all.get_mut(&id) else { return Ok(()) };
        let (volume, host, path) = (&self.opening.name, &mount.host, &mount.path);
        tracing::warn!(volume, host, path, reason, "mount is evicted");
        self.opening.metrics.evictions.inc();

        mount.replace_connection(None);
        self.remove(id)
    }

    pub(super) fn remove(&mut self, id: MountId) -> Result<(), StorageError> {
        self.cleaning.unanswered.remove(&id);
        match self.mounts.all.remove(&id) {
            Some(_) => self.maintain(|tree| tree.remove_mount(id)),
            None => Ok(()),
        }
    }
}
