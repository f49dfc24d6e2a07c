//! The checksums that are in memory: all that have changed, and whole pages of them. Pure.
//!
//! A page is read when a checksum is wanted that has not changed. Any page can be evicted, which
//! the clock algorithm does.

use super::checksum_changes::ChecksumChanges;
use super::{Address, Page};
use crate::store::block_address::PAGE_SUMS;
use crate::store::checksum::{DAMAGED, Sums};
use fnv::FnvHashMap;
use std::collections::VecDeque;

/// Memory that a page takes.
pub(super) const PAGE_COST: usize = size_of::<Entry>() + 64;
/// Most pages that one eviction looks at.
const LOOKS_MAX: usize = 64;

pub(super) struct ChecksumCache {
    changes: ChecksumChanges,
    entries: FnvHashMap<Page, Box<Entry>>,
    /// Each page with the ticket of its entry, which may be gone.
    clock: VecDeque<(Page, u64)>,
    /// Pages that may be here.
    limit: usize,
    made: u64,
}

struct Entry {
    sums: [u32; PAGE_SUMS],
    state: State,
    /// Tells this entry from an earlier one of the page.
    ticket: u64,
    was_used: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    NotRead,
    /// The last read has failed, so the checksums that have not changed are [`DAMAGED`].
    Unreadable,
    Complete,
}

impl ChecksumCache {
    pub(super) fn new(limit: usize) -> Self {
        let changes = ChecksumChanges::default();
        Self { changes, entries: FnvHashMap::default(), clock: VecDeque::new(), limit, made: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn changes(&self) -> &ChecksumChanges {
        &self.changes
    }

    /// Returns the checksums of a run, or else a page that must be read first.
    pub(super) fn get(&mut self, first: Address, count: usize) -> Result<Sums, Page> {
        let mut sums = Sums::with_capacity(count);
        for page in first.pages(count) {
            let start = first + sums.len();
            let count = (PAGE_SUMS - start.in_page()).min(count - sums.len());

            if let Some(entry) =
                self.entries.get_mut(&page).filter(|entry| entry.state != State::NotRead)
            {
                entry.was_used = true;
                sums.extend(&entry.sums[start.in_page()..][..count]);
                continue;
            }
            for at in start.run(count) {
                sums.push(self.changes.get(at).ok_or(page)?);
            }
        }
        Ok(sums)
    }

    pub(super) fn set(&mut self, at: Address, sum: u32) {
        self.changes.set(at, sum);
        if let Some(entry) = self.entries.get_mut(&at.page()) {
            entry.sums[at.in_page()] = sum;
        }
    }

    /// Returns the ticket with which to end the read of a page; `None` if all its checksums are
    /// here.
    pub(super) fn begin_load(&mut self, page: Page) -> Option<u64> {
        if !self.entries.contains_key(&page) {
            self.evict();
            self.made += 1;
            self.clock.push_back((page, self.made));
        }

        let new = || Entry {
            sums: [DAMAGED; _],
            state: State::NotRead,
            ticket: self.made,
            was_used: true,
        };
        let entry = self.entries.entry(page).or_insert_with(|| Box::new(new()));
        (entry.state != State::Complete).then_some(entry.ticket)
    }

    /// Takes what the disk had. If the page was evicted or written meanwhile, the disk may have
    /// newer checksums.
    pub(super) fn end_load(&mut self, page: Page, ticket: u64, stored: Option<&[u32; PAGE_SUMS]>) {
        if self.entries.get(&page).is_some_and(|entry| entry.ticket == ticket) {
            self.fill(page, stored);
        }
    }

    /// Has a page read again if that has failed.
    pub(super) fn forget_failure(&mut self, page: Page) {
        if let Some(entry) =
            self.entries.get_mut(&page).filter(|entry| entry.state == State::Unreadable)
        {
            entry.state = State::NotRead;
        }
    }

    /// Returns all checksums of a page, if they are here.
    pub(super) fn complete(&self, page: Page) -> Option<&[u32; PAGE_SUMS]> {
        self.entries
            .get(&page)
            .filter(|entry| entry.state == State::Complete)
            .map(|entry| &entry.sums)
    }

    /// Notes that the table has `written` now.
    pub(super) fn written(&mut self, page: Page, written: &[u32; PAGE_SUMS]) {
        self.changes.written(page, written);
        self.fill(page, Some(written));
    }

    /// Forgets the changes of a page, because its slab is deleted.
    pub(super) fn abandon(&mut self, page: Page) {
        self.changes.remove(page);
        self.remove(page);
    }

    pub(super) fn remove(&mut self, page: Page) {
        self.entries.remove(&page);
    }

    fn fill(&mut self, page: Page, stored: Option<&[u32; PAGE_SUMS]>) {
        let Some(entry) =
            self.entries.get_mut(&page).filter(|entry| entry.state != State::Complete)
        else {
            return;
        };
        entry.state = if stored.is_some() { State::Complete } else { State::Unreadable };
        entry.sums = *stored.unwrap_or(&[DAMAGED; _]);
        self.changes.apply(page, &mut entry.sums);
    }

    fn evict(&mut self) {
        for look in 1..=LOOKS_MAX {
            let is_full = self.entries.len() >= self.limit || self.clock.len() >= 2 * self.limit;
            let Some((page, ticket)) = self.clock.pop_front_if(|_| is_full) else { return };
            let Some(entry) = self.entries.get_mut(&page).filter(|entry| entry.ticket == ticket)
            else {
                continue;
            };

            let is_spared = std::mem::take(&mut entry.was_used) && look < LOOKS_MAX;
            if is_spared || self.entries.len() < self.limit {
                self.clock.push_back((page, ticket));
            } else {
                self.remove(page);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::chunk_map::Slot;

    fn start(page: u32) -> Address {
        Address::new(Slot(page * 64), 0)
    }

    fn load(cache: &mut ChecksumCache, page: u32, sum: u32) {
        let ticket = cache.begin_load(start(page).page()).expect("is not complete");
        cache.end_load(start(page).page(), ticket, Some(&[sum; _]));
    }

    #[test]
    fn what_was_set_wins_over_what_is_read_later() {
        let (mut cache, last) = (ChecksumCache::new(8), start(0) + (PAGE_SUMS - 1));
        cache.set(last, 7);
        cache.set(last + 1, 8);
        assert_eq!(
            (cache.get(last, 2), cache.get(last, 3)),
            (Ok(Sums::from(&[7, 8])), Err(start(1).page()))
        );

        load(&mut cache, 1, 5);
        assert_eq!(cache.get(last, 3), Ok(Sums::from(&[7, 8, 5])));
    }

    #[test]
    fn a_change_outlasts_its_page_until_the_table_has_it() {
        let mut cache = ChecksumCache::new(4);
        for page in 0..3 {
            load(&mut cache, page, 5);
            cache.set(start(page), 7);
        }
        cache.written(start(1).page(), &[6; _]);
        cache.written(start(2).page(), &[7; _]);

        (10..100).for_each(|page| load(&mut cache, page, 5));
        assert_eq!([0, 1, 2].map(|page| cache.get(start(page), 1).is_ok()), [true, true, false]);
        assert_eq!(cache.len(), 4);
    }

    #[test]
    fn a_read_that_was_overtaken_by_an_eviction_is_dropped() {
        let (mut cache, page) = (ChecksumCache::new(2), start(0).page());
        let slow = cache.begin_load(page).expect("is not here");
        (10..20).for_each(|page| load(&mut cache, page, 5));

        cache.begin_load(page);
        cache.end_load(page, slow, Some(&[5; _]));
        assert_eq!(cache.get(start(0), 1), Err(page));
    }

    #[test]
    fn a_read_that_was_overtaken_by_a_write_is_dropped() {
        let (mut cache, page) = (ChecksumCache::new(2), start(0).page());
        cache.set(start(0), 7);
        let slow = cache.begin_load(page).expect("is not here");

        cache.written(page, &[7; _]);
        cache.end_load(page, slow, Some(&[5; _]));
        assert_eq!(cache.get(start(0), 1), Ok(Sums::from(&[7])));
    }
}
