//! The content of a simulated file, and what a power cut may make of it.

use super::disk::Loss;
use rand::RngExt;
use rand::rngs::SmallRng;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

pub(crate) const PAGE_BYTES: u64 = 4096;
/// A disk writes so much at once, or not at all.
const SECTOR_BYTES: usize = 512;
static ZEROS: [u8; PAGE_BYTES as usize] = [0; _];

/// `None` stands for zeros.
type Page = Option<Rc<[u8; PAGE_BYTES as usize]>>;

/// Counts the changes of a file. A sync covers those before it began.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct Version(u64);

#[derive(Clone, Default)]
pub(crate) struct File {
    pub(crate) length: u64,
    pub(crate) version: Version,
    pages: BTreeMap<u64, Rc<[u8; PAGE_BYTES as usize]>>,
    /// Pages that take no space.
    holes: BTreeSet<u64>,
    /// The offsets of the sectors that fail with EIO until they are written again.
    unreadable: BTreeSet<u64>,
    /// For each page that is not durable, what it had before each change; the durable one first.
    earlier: BTreeMap<u64, Vec<(Version, Page)>>,
    /// The same for the length.
    earlier_lengths: Vec<(Version, u64)>,
}

fn pages_of(bytes: Range<u64>) -> Range<u64> {
    bytes.start / PAGE_BYTES..bytes.end.div_ceil(PAGE_BYTES)
}

/// Where the sector with this byte begins.
fn sector_of(at: u64) -> u64 {
    at - at % SECTOR_BYTES as u64
}

/// Splits a range by page: the page, the range in it, and the range counted from `at`.
fn pieces(at: u64, bytes: usize) -> impl Iterator<Item = (u64, Range<usize>, Range<usize>)> {
    let end = at + bytes as u64;
    pages_of(at..end).map(move |page| {
        let start = page * PAGE_BYTES;
        let (from, to) = (start.max(at), end.min(start + PAGE_BYTES));
        let counted_from = |zero: u64| (from - zero) as usize..(to - zero) as usize;
        (page, counted_from(start), counted_from(at))
    })
}

impl File {
    pub(crate) fn allocated_bytes(&self) -> u64 {
        (self.length.div_ceil(PAGE_BYTES) - self.holes.len() as u64) * PAGE_BYTES
    }

    /// The space that it takes to write a range.
    pub(crate) fn missing_bytes(&self, range: Range<u64>) -> u64 {
        let pages = pages_of(range);
        let beyond = pages.end.saturating_sub(self.length.div_ceil(PAGE_BYTES));
        (beyond + self.holes.range(pages).count() as u64) * PAGE_BYTES
    }

    /// The offsets of the pages that are not all zeros.
    pub(crate) fn written(&self) -> impl Iterator<Item = u64> {
        self.pages.keys().map(|page| page * PAGE_BYTES)
    }

    pub(crate) fn read(&self, at: u64, into: &mut [u8]) -> usize {
        let count = into.len().min(self.length.saturating_sub(at) as usize);
        for (page, inside, part) in pieces(at, count) {
            into[part].copy_from_slice(&self.pages.get(&page).map_or(&ZEROS, |page| page)[inside]);
        }
        count
    }

    pub(crate) fn write(&mut self, at: u64, data: &[u8]) {
        let end = at + data.len() as u64;
        self.allocate(at..end);
        let is_covered = |sector: &u64| at <= *sector && sector + SECTOR_BYTES as u64 <= end;
        self.unreadable.retain(|sector| !is_covered(sector));
        for (page, inside, part) in pieces(at, data.len()) {
            let data = &data[part];
            if self.pages.contains_key(&page) || data != &ZEROS[..data.len()] {
                self.change(page)[inside].copy_from_slice(data);
            }
        }
    }

    /// Changes bytes behind the back of the file system, for good.
    pub(crate) fn damage(&mut self, at: u64, data: &[u8]) {
        self.write(at, data);
        self.sync(at..at + data.len() as u64, self.version);
    }

    /// Flips a bit of a page that has been written, without making it durable.
    pub(crate) fn flip_bit(&mut self, at: u64, bit: u8) {
        if let Some(page) = self.pages.get_mut(&(at / PAGE_BYTES)) {
            Rc::make_mut(page)[(at % PAGE_BYTES) as usize] ^= 1 << bit;
        }
    }

    /// Makes the sector with this byte a bad one.
    pub(crate) fn make_unreadable(&mut self, at: u64) {
        self.unreadable.insert(sector_of(at));
    }

    pub(crate) fn is_readable(&self, range: Range<u64>) -> bool {
        self.unreadable.range(sector_of(range.start)..range.end).next().is_none()
    }

    pub(crate) fn allocate(&mut self, range: Range<u64>) {
        self.version.0 += 1;
        self.holes.extract_if(pages_of(range.clone()), |_| true).for_each(drop);
        if range.end > self.length {
            self.resize(range.end);
        }
    }

    pub(crate) fn punch_hole(&mut self, range: Range<u64>) {
        self.write(range.start, &vec![0; (range.end - range.start) as usize]);
        self.holes.extend(range.start.div_ceil(PAGE_BYTES)..range.end / PAGE_BYTES);
    }

    pub(crate) fn resize(&mut self, length: u64) {
        self.version.0 += 1;
        let cut: Vec<_> = self.pages.range(length / PAGE_BYTES..).map(|(page, _)| *page).collect();
        for page in cut {
            self.change(page)[length.saturating_sub(page * PAGE_BYTES) as usize..].fill(0);
        }

        self.holes.split_off(&length.div_ceil(PAGE_BYTES));
        self.unreadable.split_off(&length);
        self.earlier_lengths.push((self.version, self.length));
        self.length = length;
    }

    /// Returns a page to change, and keeps what it has now.
    fn change(&mut self, page: u64) -> &mut [u8; PAGE_BYTES as usize] {
        self.earlier.entry(page).or_default().push((self.version, self.pages.get(&page).cloned()));
        Rc::make_mut(self.pages.entry(page).or_insert_with(|| Rc::new(ZEROS)))
    }

    /// Makes a range and the length durable, as they were in `version`.
    pub(crate) fn sync(&mut self, range: Range<u64>, version: Version) {
        let is_durable = |_: &u64, earlier: &mut Vec<(Version, Page)>| {
            earlier.retain(|(replaced_in, _)| *replaced_in > version);
            earlier.is_empty()
        };
        self.earlier.extract_if(pages_of(range), is_durable).for_each(drop);
        self.earlier_lengths.retain(|(replaced_in, _)| *replaced_in > version);
    }

    /// Decides what has reached the disk of all that is not durable. Returns how many pages were
    /// not.
    pub(super) fn cut_power(&mut self, loss: Loss, random: &mut SmallRng) -> usize {
        let unsynced = std::mem::take(&mut self.earlier);
        for (page, earlier) in &unsynced {
            let content = Rc::make_mut(self.pages.entry(*page).or_insert_with(|| Rc::new(ZEROS)));
            let mut kept = loss.kept_of(earlier.len(), random);
            for sector in (0..ZEROS.len()).step_by(SECTOR_BYTES).map(|at| at..at + SECTOR_BYTES) {
                if let Some((_, old)) = earlier.get(kept) {
                    content[sector.clone()]
                        .copy_from_slice(&old.as_deref().unwrap_or(&ZEROS)[sector]);
                }
                if loss == Loss::Torn && random.random() {
                    kept = loss.kept_of(earlier.len(), random);
                }
            }
        }

        let kept = loss.kept_of(self.earlier_lengths.len(), random);
        self.resize(self.earlier_lengths.get(kept).map_or(self.length, |(_, length)| *length));
        self.sync(0..u64::MAX, self.version);
        unsynced.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng;

    /// The first byte of each sector of a page that was written with 1, synced, and then written
    /// with 2 while the sync ran.
    fn after_power_cut(loss: Loss, seed: u64) -> BTreeSet<u8> {
        let mut file = File::default();
        file.write(0, &[1; 4096]);
        let synced = file.version;
        file.write(0, &[2; 4096]);
        file.sync(0..u64::MAX, synced);

        file.cut_power(loss, &mut SmallRng::seed_from_u64(seed));
        let mut content = [0; 4096];
        assert_eq!(file.read(0, &mut content), 4096);
        content.into_iter().step_by(SECTOR_BYTES).collect()
    }

    #[test]
    fn a_bad_sector_fails_until_all_of_it_is_written() {
        let mut file = File::default();
        file.write(0, &[1; 4096]);
        file.make_unreadable(700);
        assert!(file.is_readable(0..512) && file.is_readable(1024..4096));
        file.write(0, &[2; 1023]);
        assert!(!file.is_readable(1023..1024));
        file.write(512, &[2; 512]);
        assert!(file.is_readable(0..4096));
    }

    #[test]
    fn a_power_cut_touches_only_what_no_sync_covers() {
        let outcomes = |loss| (0..500).map(|seed| after_power_cut(loss, seed)).collect();
        let [old, new, torn] = [&[1][..], &[2], &[1, 2]].map(|it| it.iter().copied().collect());
        let expect = |loss, expected: &[&BTreeSet<u8>]| {
            let found: BTreeSet<_> = outcomes(loss);
            assert_eq!(found.iter().collect::<Vec<_>>(), expected, "{loss:?}");
        };
        expect(Loss::Nothing, &[&new]);
        expect(Loss::All, &[&old]);
        expect(Loss::Pages, &[&old, &new]);
        expect(Loss::Torn, &[&old, &torn, &new]);
    }
}
