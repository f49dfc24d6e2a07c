//! The fragments that no map names, until they are deleted.
//!
//! `named_is_kept`: a fragment is deleted only when all members have the entries that have ended
//! its names, because a salvage may go on from any of them. That also keeps a leader from deleting
//! whom a salvage has banned. `deleting_works`: the fragments of a deleted volume wait for no
//! member, because no salvage brings that volume back.

use super::Leader;
use super::listing::{Listing, fragment_at};
use crate::store::slab::SLOT_BYTES;
use crate::store::stripe::{FragmentId, StripeId};
use futures_util::future::join_all;
use spline_types::coding::SHARDS;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Most fragments that should wait for their deletion.
const BACKLOG_FRAGMENTS: usize = 4 * SHARDS;
/// Garbage counts as held back if none was deleted for so long. It is counted again so often.
const HELD_BACK_AFTER: Duration = Duration::from_secs(2);

/// A fragment on the shard at a position.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct StoredFragment {
    position: usize,
    id: FragmentId,
}

#[derive(Default)]
pub(super) struct Garbage {
    /// By the index that all members must have first.
    waiting: BTreeMap<u64, Vec<StoredFragment>>,
    /// When the waiting fragments were last counted, or began to wait.
    counted_at: Option<Instant>,
}

impl Garbage {
    /// Adds a stripe that no map names from the entry `index` on.
    pub(super) fn add(&mut self, stripe: StripeId, index: u64) {
        let stored = |position| StoredFragment { position, id: fragment_at(stripe, position) };
        self.waiting.entry(index).or_default().extend((0..SHARDS).map(stored));
    }

    /// Adds the listed fragments of the stripes that no map names any more.
    pub(super) fn add_listed(
        &mut self,
        leader: Leader<'_>,
        listing: &Listing,
        is_named: impl Fn(StripeId) -> bool,
    ) {
        // Garbage that waits is listed again. With a later index, it might wait for ever.
        let mut indexes = BTreeMap::new();
        for (index, fragments) in std::mem::take(&mut self.waiting) {
            indexes.extend(fragments.into_iter().map(|fragment| (fragment, index)));
        }
        let begun = leader.begun();
        for (position, id) in listing.fragments() {
            if !is_named(id.stripe) || id != fragment_at(id.stripe, position) {
                indexes.entry(StoredFragment { position, id }).or_insert(begun);
            }
        }

        let owners = leader.copyset.coding.owners.lock();
        for (fragment, index) in indexes {
            let index = if owners.is_deleted(fragment.id.stripe) { 0 } else { index };
            self.waiting.entry(index).or_default().push(fragment);
        }
    }

    pub(super) fn fragments(&self) -> usize {
        self.waiting.values().map(Vec::len).sum()
    }

    /// Whether much garbage waits for a member.
    pub(super) fn has_backlog(&self) -> bool {
        self.fragments() >= BACKLOG_FRAGMENTS
    }

    /// Deletes what waits for no member. Returns false if a shard has failed; a sweep then finds
    /// those fragments again.
    pub(super) async fn collect(&mut self, leader: Leader<'_>) -> bool {
        let synced = leader.copyset.synced_by_all();
        let Some(stripes) = leader.stripes().filter(|_| leader.ensure_leading().is_ok()) else {
            return true;
        };
        let due =
            Vec::from_iter(self.waiting.extract_if(..=synced, |_, _| true).flat_map(|it| it.1));
        self.publish(leader, !due.is_empty());

        let delete = async |position: usize| {
            let own = due.iter().filter(|it| it.position == position);
            let ids = Vec::from_iter(own.map(|it| it.id));
            ids.is_empty() || stripes.delete(position, &ids).await.is_ok()
        };
        !join_all((0..SHARDS).map(delete)).await.contains(&false)
    }

    /// Puts into the next report what is held back, and by whom.
    fn publish(&mut self, leader: Leader<'_>, has_progress: bool) {
        let copyset = leader.copyset;
        let Some(oldest) = self.waiting.keys().next().copied() else {
            self.counted_at = None;
            copyset.coding.state.lock().held_back = Default::default();
            return;
        };
        let now = Instant::now();
        let since = *self.counted_at.get_or_insert(now);
        if has_progress {
            self.counted_at = Some(now);
        } else if now - since >= HELD_BACK_AFTER {
            self.counted_at = Some(now);
            let owners = copyset.coding.owners.lock();
            let rows = self.waiting.values().flatten().map(|it| owners.rows_of(it.id.stripe));
            let bytes = rows.map(u64::from).sum::<u64>() * SLOT_BYTES;
            drop(owners);
            let members = copyset.members_without(oldest);
            copyset.coding.state.lock().held_back = super::HeldBack { bytes, members };
        }
    }
}
