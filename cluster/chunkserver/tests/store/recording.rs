//! What a disk was told to write and to flush, and what a power cut may leave of it.
//!
//! The disk has a cache. A flush makes all earlier writes durable. Each later one is kept, lost or
//! torn, whatever happens to the others.

use bytes::Bytes;
use rand::RngExt;
use rand::rngs::StdRng;
use std::collections::BTreeMap;
use std::ops::Range;

/// The disk writes this many bytes whole or not at all.
const SECTOR: usize = 512;
const PAGE: usize = 4096;
static ZEROS: [u8; PAGE] = [0; PAGE];

/// The content of a disk, by page. Copies share their bytes.
#[derive(Clone, Default)]
pub(crate) struct Image(BTreeMap<usize, Bytes>);

impl Image {
    /// Appends a range of the disk to `out`.
    pub(crate) fn read(&self, at: usize, length: usize, out: &mut Vec<u8>) {
        for (page, within) in pages(at, length) {
            out.extend_from_slice(&self.page(page)[within]);
        }
    }

    fn write(&mut self, at: usize, mut data: Bytes) {
        for (page, within) in pages(at, data.len()) {
            let mut new = data.split_to(within.len());
            if new.len() < PAGE {
                let old = self.page(page);
                new = [&old[..within.start], &new, &old[within.end..]].concat().into();
            }
            if new == ZEROS[..] {
                self.0.remove(&page);
            } else {
                self.0.insert(page, new);
            }
        }
    }

    fn page(&self, page: usize) -> &[u8] {
        self.0.get(&page).map_or(&ZEROS, |bytes| bytes)
    }

    /// Writes some runs of the sectors of `data`.
    fn tear(&mut self, at: usize, data: &Bytes, rng: &mut StdRng) {
        let sectors = data.len() / SECTOR;
        let (mut from, mut is_kept) = (0, rng.random());
        while from < sectors {
            let to = sectors.min(from + rng.random_range(1..=sectors.div_ceil(2)));
            if is_kept {
                self.write(at + from * SECTOR, data.slice(from * SECTOR..to * SECTOR));
            }
            (from, is_kept) = (to, !is_kept);
        }
    }
}

/// The pages that a range touches, each with the bytes of it.
fn pages(at: usize, length: usize) -> impl Iterator<Item = (usize, Range<usize>)> {
    let end = at + length;
    let within = move |start: usize| at.saturating_sub(start)..PAGE.min(end - start);
    (at / PAGE..end.div_ceil(PAGE)).map(move |page| (page, within(page * PAGE)))
}

enum Event {
    Write(usize, Bytes),
    Flush,
}

/// Writes and flushes in their order. A *point* is a moment: the number of those before it.
#[derive(Default)]
pub(crate) struct Recording {
    /// The disk with all writes.
    pub(crate) latest: Image,
    /// The disk at the point `flushed`.
    durable: Image,
    flushed: usize,
    events: Vec<Event>,
}

impl Recording {
    pub(crate) fn new(image: Image) -> Self {
        Self { latest: image.clone(), durable: image, ..Self::default() }
    }

    pub(crate) fn write(&mut self, at: usize, data: Bytes) {
        self.latest.write(at, data.clone());
        self.events.push(Event::Write(at, data));
    }

    pub(crate) fn flush(&mut self) {
        self.events.push(Event::Flush);
    }

    /// The last point.
    pub(crate) fn end(&self) -> usize {
        self.events.len()
    }

    /// Whether the disk's cache was emptied between two points.
    pub(crate) fn has_flush(&self, between: Range<usize>) -> bool {
        self.events[between].iter().any(|event| matches!(event, Event::Flush))
    }

    /// Picks up to `count` different points, in order.
    pub(crate) fn points(&self, count: usize, rng: &mut StdRng) -> Vec<usize> {
        let all = self.end() + 1;
        let mut points = rand::seq::index::sample(rng, all, count.min(all)).into_vec();
        points.sort_unstable();
        points
    }

    /// Returns a disk that a power cut at `point` may leave. Points must come in order.
    pub(crate) fn cut(&mut self, point: usize, rng: &mut StdRng) -> Image {
        let flushed = self.events[..point]
            .iter()
            .rposition(|event| matches!(event, Event::Flush))
            .unwrap_or(0);
        for (at, data) in writes(&self.events[self.flushed..flushed]) {
            self.durable.write(at, data.clone());
        }
        self.flushed = flushed;
        let mut image = self.durable.clone();
        for (at, data) in writes(&self.events[flushed..point]) {
            match rng.random_range(0..3) {
                0 => {}
                // The superblock of ext4 has one checksum for two sectors. If it is torn, only
                // e2fsck helps.
                1 if at >= PAGE => image.tear(at, data, rng),
                _ => image.write(at, data.clone()),
            }
        }
        image
    }
}

fn writes(events: &[Event]) -> impl Iterator<Item = (usize, &Bytes)> {
    events.iter().filter_map(|event| match event {
        Event::Write(at, data) => Some((*at, data)),
        Event::Flush => None,
    })
}

#[test]
fn only_writes_after_the_last_flush_are_lost_or_torn() {
    let mut rng = crate::seeded();
    let mut recording = Recording::default();
    recording.write(PAGE, vec![1; 2 * SECTOR].into());
    recording.flush();
    recording.write(PAGE, vec![2; 2 * SECTOR].into());
    recording.flush();
    let mut outcomes = |point| {
        let sectors = |_| {
            let image = recording.cut(point, &mut rng);
            [image.page(1)[0], image.page(1)[SECTOR]]
        };
        (0..500).map(sectors).collect::<std::collections::BTreeSet<_>>()
    };
    assert_eq!(outcomes(2), [[1, 1]].into());
    assert_eq!(outcomes(3), [[1, 1], [1, 2], [2, 1], [2, 2]].into());
    assert_eq!(outcomes(4), [[2, 2]].into());
}
