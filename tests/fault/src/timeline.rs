//! When each write began and was answered, and so at which times a volume may have had a given
//! content (`cut_is_a_point`).
//!
//! Has no side effects. A volume consists of cells. Each has one write at a time, which leaves a
//! stamp in it. Zeros are stamp 0.

use std::ops::RangeInclusive;
use std::time::Instant;

/// The times at which something may have happened.
pub type Window = RangeInclusive<Instant>;

#[derive(Clone, Copy, Debug)]
struct Write {
    stamp: u64,
    begun: Instant,
    answered: Option<Instant>,
}

/// The writes to each cell, oldest first.
#[derive(Debug)]
pub struct Timeline(Vec<Vec<Write>>);

impl Timeline {
    /// A volume that has these stamps at this time.
    pub fn new(stamps: &[u64], at: Instant) -> Self {
        Self(
            stamps
                .iter()
                .map(|&stamp| vec![Write { stamp, begun: at, answered: Some(at) }])
                .collect(),
        )
    }

    /// Records that a write is about to be sent.
    pub fn begin(&mut self, cell: usize, stamp: u64, at: Instant) {
        self.0[cell].push(Write { stamp, begun: at, answered: None });
    }

    /// Records that the last write to a cell was acknowledged.
    pub fn answer(&mut self, cell: usize, at: Instant) {
        self.0[cell].last_mut().expect("a cell has a write").answered = Some(at);
    }

    /// Records that another gateway has taken the volume. The old one's last writes count as under
    /// way for all of that time.
    pub fn taken(&mut self, during: &Window) {
        for write in self
            .0
            .iter_mut()
            .flatten()
            .filter(|write| write.answered.is_none_or(|at| at >= *during.start()))
        {
            write.begun = write.begun.min(*during.start());
            write.answered = write.answered.map(|at| at.max(*during.end()));
        }
    }

    /// The part of `window` in which a cell may have had `stamp`: its write was begun, and no newer
    /// one was answered.
    ///
    /// # Errors
    /// If there is none.
    pub fn narrow(&self, cell: usize, stamp: u64, window: &Window) -> Result<Window, String> {
        let (mut until, mut found, mut possible) = (*window.end(), None::<Window>, Vec::new());
        for write in self.0[cell].iter().rev() {
            if until < *window.start() {
                break;
            }
            if write.begun <= until {
                possible.push(write.stamp);
                if write.stamp == stamp {
                    // Zeros may be those of several writes.
                    found = Some(
                        write.begun.max(*window.start())
                            ..=found.map_or(until, |later| *later.end()),
                    );
                }
            }
            until = until.min(write.answered.unwrap_or(until));
        }
        found.ok_or_else(|| {
            format!(
                "no point in time has this content: cell={cell} stamp={stamp} \
                 possible={possible:?}"
            )
        })
    }

    /// Like [`Timeline::narrow`], for all cells at once.
    ///
    /// # Errors
    /// If there is no such time.
    pub fn point(&self, stamps: &[u64], window: Window) -> Result<Window, String> {
        stamps
            .iter()
            .enumerate()
            .try_fold(window, |window, (cell, stamp)| self.narrow(cell, *stamp, &window))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn only_the_content_of_one_moment_passes() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let mut line = Timeline::new(&[0, 0], start);
        for (cell, stamp, second) in [(0, 1, 10), (1, 2, 20), (0, 0, 30)] {
            line.begin(cell, stamp, at(second));
            line.answer(cell, at(second + 2));
        }
        assert_eq!(line.point(&[1, 0], at(5)..=at(25)), Ok(at(10)..=at(22)));
        assert!(line.point(&[0, 2], at(5)..=at(25)).is_err(), "a write without the one before it");
        assert!(
            line.point(&[0, 0], at(13)..=at(25)).is_err(),
            "a write that was answered before is missing"
        );
        assert!(line.point(&[1, 2], at(5)..=at(19)).is_err(), "a write that began afterwards");
        assert_eq!(line.point(&[0, 2], at(25)..=at(40)), Ok(at(30)..=at(40)));
        line.taken(&(at(9)..=at(26)));
        assert!(line.point(&[0, 2], at(5)..=at(25)).is_ok());
        assert!(line.point(&[1, 0], at(27)..=at(28)).is_err());
    }
}
