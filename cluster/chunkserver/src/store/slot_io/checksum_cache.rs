//! The pages of checksums that are in memory. Pure.
//!
//! A checksum can be set although its page was not read, so no write waits for one. The page is read when a checksum is wanted that was
//! not set, or before it is written. Clean pages are evicted by the clock algorithm.

use super::address::PAGE_SUMS;
use super::{Address, Page};
use crate::store::checksum::DAMAGED;
use std::collections::{BTreeSet, HashMap, VecDeque};

/// Memory that a page takes.
pub(super) const PAGE_COST: usize = size_of::<Entry>() + 64;
/// Most pages that one eviction looks at. Dirty ones can not be evicted.
const LOOKS_MAX: usize = 64;

pub(super) struct ChecksumCache {
    entries: HashMap<Page, Box<Entry>>,
    /// Each page with the ticket of its entry, which may be gone.
    clock: VecDeque<(Page, u64)>,
    dirty: BTreeSet<Page>,
    /// Pages that may be here. More stay as long as they are dirty.
    limit: usize,
    made: u64,
}

struct Entry {
    sums: [u32; PAGE_SUMS],
    /// One bit for each of them that was set or read. The others are [`DAMAGED`].
    known: [u64; PAGE_SUMS / 64],
    /// The last read has failed, so those others count.
    is_unreadable: bool,
    /// Tells this entry from an earlier one of the page.
    ticket: u64,
    was_used: bool,
    /// The disk may not have it yet, so it must not be read from there.
    is_being_written: bool,
}

impl Entry {
    fn knows(&self, number: usize) -> bool {
        (self.known[number / 64] >> (number % 64)) & 1 == 1
    }

    fn is_complete(&self) -> bool {
        self.known == [u64::MAX; _]
    }
}

impl ChecksumCache {
    pub(super) fn new(limit: usize) -> Self {
        Self { entries: HashMap::new(), clock: VecDeque::new(), dirty: BTreeSet::new(), limit, made: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the checksums of a run, or else a page that must be read first.
    pub(super) fn get(&mut self, first: Address, count: usize) -> Result<Vec<u32>, Page> {
        let mut sums = Vec::with_capacity(count);
        for page in first.pages(count) {
            let entry = self.entries.get_mut(&page).ok_or(page)?;
            entry.was_used = true;
            let start = (first + sums.len()).in_page();
            let numbers = start..PAGE_SUMS.min(start + count - sums.len());
            if !entry.is_unreadable && !numbers.clone().all(|number| entry.knows(number)) {
                return Err(page);
            }
            sums.extend_from_slice(&entry.sums[numbers]);
        }
        Ok(sums)
    }

    pub(super) fn set(&mut self, first: Address, mut sums: &[u32]) {
        let mut start = first.in_page();
        for page in first.pages(sums.len()) {
            let here;
            (here, sums) = sums.split_at(sums.len().min(PAGE_SUMS - start));
            let entry = self.entry(page);
            for (number, sum) in (std::mem::take(&mut start)..).zip(here) {
                entry.sums[number] = *sum;
                entry.known[number / 64] |= 1 << (number % 64);
            }
            self.dirty.insert(page);
        }
    }

    /// Returns the ticket with which to end the read of a page; `None` if all its checksums are here.
    pub(super) fn begin_load(&mut self, page: Page) -> Option<u64> {
        let entry = self.entry(page);
        (!entry.is_complete()).then_some(entry.ticket)
    }

    /// Takes the checksums that were not set from what the disk has. If the page was evicted meanwhile, the disk may have newer ones.
    pub(super) fn end_load(&mut self, page: Page, ticket: u64, stored: Option<impl Iterator<Item = u32>>) {
        let Some(entry) = self.entries.get_mut(&page).filter(|entry| entry.ticket == ticket) else { return };
        entry.is_unreadable = stored.is_none();
        let Some(stored) = stored else { return };
        for (number, sum) in stored.take(PAGE_SUMS).enumerate() {
            if !entry.knows(number) {
                entry.sums[number] = sum;
            }
        }
        entry.known = [u64::MAX; _];
    }

    /// Has a page read again if that has failed.
    pub(super) fn forget_failure(&mut self, page: Page) {
        self.entries.entry(page).and_modify(|entry| entry.is_unreadable = false);
    }

    /// Whether all checksums of a page are here.
    pub(super) fn is_complete(&self, page: Page) -> bool {
        self.entries.get(&page).is_some_and(|entry| entry.is_complete())
    }

    pub(super) fn is_dirty(&self, page: Page) -> bool {
        self.dirty.contains(&page)
    }

    /// Returns the checksums to write; `None` if the page is clean. Those that could not be read are lost from now on.
    pub(super) fn begin_write(&mut self, page: Page) -> Option<&[u32]> {
        let entry = self.entries.get_mut(&page).filter(|_| self.dirty.remove(&page))?;
        entry.known = [u64::MAX; _];
        entry.is_being_written = true;
        Some(&entry.sums)
    }

    pub(super) fn end_write(&mut self, page: Page, is_written: bool) {
        if let Some(entry) = self.entries.get_mut(&page) {
            entry.is_being_written = false;
            self.dirty.extend((!is_written).then_some(page));
        }
    }

    /// Lets a page be evicted without writing it, because its slab is deleted.
    pub(super) fn abandon(&mut self, page: Page) {
        self.dirty.remove(&page);
    }

    /// Returns dirty pages that should be written without waiting for a checkpoint, so that others can be evicted.
    pub(super) fn surplus(&self) -> impl Iterator<Item = Page> {
        self.dirty.iter().copied().take(self.dirty.len().saturating_sub(self.limit / 2))
    }

    /// Whether changes must wait until pages were written.
    pub(super) fn is_full(&self) -> bool {
        self.dirty.len() > self.limit / 4 * 3
    }

    fn entry(&mut self, page: Page) -> &mut Entry {
        if !self.entries.contains_key(&page) {
            self.evict();
            self.made += 1;
            self.clock.push_back((page, self.made));
        }
        let ticket = self.made;
        let new = || {
            Box::new(Entry {
                sums: [DAMAGED; _],
                is_unreadable: false,
                known: [0; _],
                ticket,
                was_used: true,
                is_being_written: false,
            })
        };
        self.entries.entry(page).or_insert_with(new)
    }

    pub(super) fn remove_if_clean(&mut self, page: Page) {
        if !self.dirty.contains(&page) && self.entries.get(&page).is_some_and(|entry| !entry.is_being_written)
        {
            self.entries.remove(&page);
        }
    }

    fn evict(&mut self) {
        for _ in 0..LOOKS_MAX {
            let is_full = self.entries.len() >= self.limit || self.clock.len() >= 2 * self.limit;
            let Some((page, ticket)) = self.clock.pop_front_if(|_| is_full) else { return };
            let Some(entry) = self.entries.get_mut(&page).filter(|entry| entry.ticket == ticket) else {
                continue;
            };

            if !std::mem::take(&mut entry.was_used) && self.entries.len() >= self.limit {
                self.remove_if_clean(page);
            }
            self.clock.extend(self.entries.contains_key(&page).then_some((page, ticket)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::map::Slot;
    use std::iter::repeat;

    fn start(page: u32) -> Address {
        Address::new(Slot(page * 64), 0)
    }

    fn load(cache: &mut ChecksumCache, page: u32, sum: u32) {
        let ticket = cache.begin_load(start(page).page()).expect("is not complete");
        cache.end_load(start(page).page(), ticket, Some(repeat(sum)));
    }

    #[test]
    fn what_was_set_wins_over_what_is_read_later() {
        let (mut cache, last) = (ChecksumCache::new(8), start(0) + (PAGE_SUMS - 1));
        cache.set(last, &[7, 8]);
        assert_eq!((cache.get(last, 2), cache.get(last, 3)), (Ok(vec![7, 8]), Err(start(1).page())));

        load(&mut cache, 1, 5);
        assert_eq!(cache.get(last, 3), Ok(vec![7, 8, 5]));
    }

    #[test]
    fn only_what_the_disk_has_is_evicted() {
        let mut cache = ChecksumCache::new(4);
        for page in 0..3 {
            load(&mut cache, page, 5);
            cache.set(start(page), &[7]);
        }
        for page in [1, 2] {
            assert_eq!(cache.begin_write(start(page).page()).expect("is dirty")[..2], [7, 5]);
        }
        cache.end_write(start(2).page(), true);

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
        cache.end_load(page, slow, Some(repeat(5)));
        assert_eq!(cache.get(start(0), 1), Err(page));
    }
}
