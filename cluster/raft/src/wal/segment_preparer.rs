//! Prepares segments before they are needed, on a thread of its own: fills new files with zeros,
//! writes headers to recycled ones, deletes surplus ones.
//!
//! Started by the handle's `open`. If the disk is full it tries again every `retry`, so that new
//! space is found without a restart. Meanwhile the log uses the segments that it has. If the log is
//! stuck without room, the preparer makes a smaller segment out of the space that is left.

use std::io;
use std::sync::{Arc, PoisonError};

use spline_process::resource_shortage::remedy;

use super::disk::{Disk, DiskFile, is_full};
use super::interface::SMALLEST_SEGMENT;
use super::segments::{Segment, SegmentWork};
use super::state::{Shared, State};

/// The state of the preparing thread.
pub(super) struct SegmentPreparer {
    pub(super) shared: Arc<Shared>,
    pub(super) disk: Arc<dyn Disk>,
    /// Random number of the log.
    pub(super) log: u64,
    pub(super) logged: LoggedProblems,
}

/// The problems that were logged and still exist.
#[derive(Default)]
pub(super) struct LoggedProblems {
    /// No segment can be made.
    full: bool,
    /// The log accepts nothing more.
    stuck: bool,
}

impl SegmentPreparer {
    /// Runs until the committer has ended.
    pub(super) fn run(mut self) {
        let shared = self.shared.clone();
        let mut state = shared.lock();
        loop {
            if state.committer_ended {
                return;
            }
            let work = state.segments.next_work(&self.shared.config);
            self.shared.note_spare(&state);
            self.relieve(&mut state);
            let made = match work {
                SegmentWork::Wait(None) => {
                    state = self
                        .shared
                        .segment_work
                        .wait(state)
                        .unwrap_or_else(PoisonError::into_inner);
                    continue;
                }
                SegmentWork::Wait(Some(time)) => {
                    self.wake_committer(&mut state);
                    let waited = self.shared.segment_work.wait_timeout(state, time);
                    state = waited.unwrap_or_else(PoisonError::into_inner).0;
                    continue;
                }
                SegmentWork::Delete(segment) => {
                    drop(state);
                    self.delete(&segment);
                    state = shared.lock();
                    continue;
                }
                SegmentWork::Recycle(segment, generation) => {
                    drop(state);
                    self.recycle(&segment, generation)
                }
                SegmentWork::Create(name, generation) => {
                    drop(state);
                    let made = self.create(name, generation);
                    self.tell_full(made.as_ref().err());
                    made
                }
            };
            state = shared.lock();
            if !self.enter(&mut state, made) {
                let waited = self.shared.segment_work.wait_timeout(state, self.shared.config.retry);
                state = waited.unwrap_or_else(PoisonError::into_inner).0;
            }
        }
    }

    /// Adds a ready segment. If none could be made, notes that and returns false.
    fn enter(&self, state: &mut State, made: io::Result<Segment>) -> bool {
        let made_one = made.is_ok();
        match made {
            Ok(segment) => {
                state.segments.blocked = false;
                state.segments.ready.push_back(Arc::new(segment));
            }
            Err(_) => state.segments.refused(),
        }
        self.shared.note_spare(state);
        self.shared.metrics.segments(&state.segments);
        self.wake_committer(state);
        made_one
    }

    fn wake_committer(&self, state: &mut State) {
        if std::mem::take(&mut state.committer_sleeps) {
            self.shared.work.notify_one();
        }
    }

    /// Logs once that the log can not grow, with the reason, and once that it can grow again.
    fn tell_full(&mut self, error: Option<&io::Error>) {
        let was = std::mem::replace(&mut self.logged.full, error.is_some());
        if let Some(error) = error.filter(|_| !was) {
            let remedy = remedy(error);
            tracing::warn!(
                %error,
                remedy,
                "write-ahead log can make no more segments and continues in those that it has"
            );
        }
        if was && error.is_none() {
            tracing::info!("write-ahead log can make segments again");
        }
    }

    /// Logs once that the log accepts nothing more, and then lets it use the reserve for the next
    /// start.
    fn relieve(&mut self, state: &mut State) {
        let is_stuck = self.shared.is_stuck();
        if std::mem::replace(&mut self.logged.stuck, is_stuck) == is_stuck {
            return;
        }
        if is_stuck {
            let live = state.segments.live.len();
            if state.segments.at_limit {
                tracing::error!(
                    live,
                    "write-ahead log has reached its largest size, writes wait for checkpoints; \
                     the disk is too slow for them"
                );
            } else {
                tracing::error!(
                    live,
                    "write-ahead log has no room, writes wait; free or add disk space"
                );
            }
            state.segments.has_turned = false;
            self.wake_committer(state);
        } else {
            tracing::info!("write-ahead log has room again");
        }
    }

    /// Creates a file of the usual size. If the log is stuck and the disk has too little space, the
    /// file is smaller.
    fn create_file(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut bytes = self.shared.config.segment_bytes;
        let is_awaited = || {
            let state = self.shared.lock();
            state.closing || state.segments.ready.is_empty()
        };
        loop {
            match self.disk.create(name, bytes, &is_awaited) {
                Err(error)
                    if is_full(&error)
                        && self.shared.is_stuck()
                        && bytes / 2 >= SMALLEST_SEGMENT =>
                {
                    bytes = (bytes / 2).next_multiple_of(4096);
                }
                made => return made,
            }
        }
    }

    fn create(&self, name: String, generation: u64) -> io::Result<Segment> {
        let file = self.create_file(&name)?;
        let segment =
            Segment { log: self.log, generation, layout: self.shared.layout(), name, file };
        segment.write_header().inspect_err(|_| self.delete(&segment))?;
        Ok(segment)
    }

    /// If the header can not be written, the file is deleted instead of tried again.
    fn recycle(&self, old: &Segment, generation: u64) -> io::Result<Segment> {
        let segment =
            Segment { log: self.log, generation, layout: self.shared.layout(), ..old.clone() };
        segment.write_header().inspect_err(|error| {
            tracing::error!(
                segment = segment.name,
                %error,
                "write-ahead log segment can not be reused, it is deleted; check the disk"
            );
            self.delete(&segment);
        })?;
        Ok(segment)
    }

    fn delete(&self, segment: &Segment) {
        if let Err(error) = self.disk.remove(&segment.name) {
            tracing::warn!(
                segment = segment.name, %error, "write-ahead log segment could not be deleted"
            );
        }
    }
}
