//! Keeps the kernel's pages and size of each file that is open for reading up to date.
//!
//! `read` asks for attributes first, but `sendfile`, `splice`, `copy_file_range` and page faults go
//! straight to the pages. So the client **renews** the open of such a file before its lease ends,
//! and after each invalidation. That makes the server tell of the next change. If the answer shows
//! one, the pages are dropped and the size is raised. Only then is the invalidation confirmed, and
//! the writer answered (`lease_before_answer`).
//!
//! No call waits for a renewal, so it has no slot. The next client begins again.

use crate::cache::{Cache, lease_of};
use crate::handles::Handles;
use crate::invalidations::{BLOCKED_LIMIT, Position};
use crate::pages::Cause;
use crate::refreshes::Context;
use spline_files::{Answer, Attributes, ChangeNumber, FileType, Ino, Query, ToServer};
use spline_process::clock::Moment;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

/// The time between two calls of [`Watches::tick`].
pub(crate) const TICK: Duration = Duration::from_millis(500);
/// A renewal begins so long before the end of a lease.
const RENEW_AHEAD: Duration = TICK.saturating_mul(3);
/// Most renewals under way. They fit into the part of the window that calls leave.
const RENEWALS_MAX: usize = 128;
/// The ids of renewals lie above this, and the numbers of slots below.
const IDS_FROM: u64 = 1 << 63;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Idle,
    Queued,
    Asked,
}

struct Watch {
    /// Until then, another mount's change waits for this one.
    until: Moment,
    phase: Phase,
}

#[derive(Clone, Copy)]
enum Step {
    Asked(Moment),
    /// For the file's reads up to this slot, whose pages are locked.
    AwaitsReads(Attributes, ChangeNumber),
    AwaitsKernel(Position),
}

struct Renewal {
    ino: Ino,
    step: Step,
}

/// An invalidation of the server that waits for renewals.
struct Recall {
    id: u64,
    files: Vec<Ino>,
    /// Renewals up to this id may lack the change.
    last_renewal: u64,
    since: Moment,
}

pub(crate) struct Watches {
    /// The files of a snapshot need none.
    pub(crate) is_enabled: bool,
    files: HashMap<Ino, Watch>,
    queue: VecDeque<Ino>,
    renewals: BTreeMap<u64, Renewal>,
    last_renewal: u64,
    recalls: Vec<Recall>,
}

impl Watches {
    /// Watches all that an earlier client has opened, until an answer shows that it is no file.
    pub(crate) fn new(handles: &Handles, now: Moment) -> Self {
        let mut watches = Self {
            is_enabled: true,
            files: HashMap::new(),
            queue: VecDeque::new(),
            renewals: BTreeMap::new(),
            last_renewal: IDS_FROM,
            recalls: Vec::new(),
        };
        handles.inodes().for_each(|ino| watches.add(ino, now + RENEW_AHEAD));
        watches
    }

    fn add(&mut self, ino: Ino, until: Moment) {
        if !ino.is_of_snapshots() {
            let watch = self.files.entry(ino).or_insert(Watch { until, phase: Phase::Idle });
            watch.until = until;
        }
    }

    /// For a file that has just been opened for reading.
    pub(crate) fn note_open(&mut self, ino: Ino, cache: &Cache, now: Moment) {
        let until = cache.get(ino, now).map_or(now, |leased| leased.until);
        self.add(ino, until);
        if until < now + TICK {
            self.enqueue(ino);
        }
    }

    fn enqueue(&mut self, ino: Ino) {
        if let Some(watch) = self.files.get_mut(&ino).filter(|it| it.phase != Phase::Queued) {
            watch.phase = Phase::Queued;
            self.queue.push_back(ino);
        }
    }

    /// For an inode that another mount has changed. Returns whether it is renewed now.
    pub(crate) fn note_change(&mut self, ino: Ino, handles: &Handles) -> bool {
        let is_open = self.is_enabled && handles.is_open(ino);
        let Some(watch) = self.files.get_mut(&ino).filter(|_| is_open) else { return false };

        // A writer waits, so it goes first. An entry further back is then passed over.
        watch.phase = Phase::Queued;
        self.queue.push_front(ino);
        true
    }

    /// Confirms the server's `id` after the next renewals of these files.
    pub(crate) fn confirm_later(&mut self, id: u64, files: Vec<Ino>, now: Moment) {
        self.recalls.push(Recall { id, files, last_renewal: self.last_renewal, since: now });
    }

    pub(crate) fn are_awaited(&self) -> bool {
        !self.recalls.is_empty()
    }

    pub(crate) fn has_work(&self) -> bool {
        !self.queue.is_empty() || !self.renewals.is_empty() || self.are_awaited()
    }

    /// Answers and ids mean nothing on another connection.
    pub(crate) fn disconnect(&mut self) {
        self.recalls.clear();
        for renewal in std::mem::take(&mut self.renewals).into_values() {
            self.enqueue(renewal.ino);
        }
    }

    /// Queues the renewals that are due. If one comes too late, the writers of its file will not
    /// wait any more, so the pages go, and their readers wait for the server.
    pub(crate) fn tick(&mut self, cx: &mut Context) {
        self.files.retain(|ino, _| self.is_enabled && cx.state.handles.is_open(*ino));
        self.queue.retain(|ino| self.files.contains_key(ino));

        let due = self.files.iter().filter(|(_, watch)| watch.until < cx.now + RENEW_AHEAD);
        let mut due = Vec::from_iter(due.map(|(ino, watch)| (watch.until, *ino, watch.phase)));
        due.sort_unstable_by_key(|&(until, ino, _)| (until, ino));
        for (until, ino, phase) in due {
            if phase == Phase::Idle {
                self.enqueue(ino);
            } else if until <= cx.now + TICK {
                cx.drop_unless_read(ino);
            }
        }
    }

    pub(crate) fn is_for_renewal(answer: &Answer) -> bool {
        answer.id > IDS_FROM
    }

    pub(crate) fn take_answer(&mut self, answer: &Answer, cx: &mut Context) {
        let Some(renewal) = self.renewals.get_mut(&answer.id) else { return };
        let Renewal { ino, step: Step::Asked(asked_at) } = *renewal else { return };

        if let Some(watch) = self.files.get_mut(&ino) {
            watch.until = watch.until.max(asked_at + lease_of(answer));
            if watch.phase == Phase::Asked {
                watch.phase = Phase::Idle;
            }
        }

        // A failure leaves nothing to wait for, and the next tick tries again.
        renewal.step = Step::AwaitsKernel(Position::default());
        let Some(file) = answer.inodes.first().map(|it| it.attributes) else { return };
        if file.mode.is(FileType::Regular) {
            cx.pages.observe(&file, Cause::NoChange);
            renewal.step = Step::AwaitsReads(file, cx.state.slots.last_unanswered());
        } else {
            self.files.remove(&ino);
        }
    }

    /// Takes every step that is possible. Needs a connection.
    pub(crate) fn advance(&mut self, cx: &mut Context) {
        for (id, renewal) in self.renewals.extract_if(.., |_, it| it.advance(cx)) {
            for recall in self.recalls.iter_mut().filter(|it| it.last_renewal < id) {
                recall.files.retain(|ino| *ino != renewal.ino);
            }
        }

        while self.renewals.len() < RENEWALS_MAX
            && let Some(ino) = self.queue.pop_front()
        {
            let watch = self.files.get_mut(&ino).filter(|it| it.phase == Phase::Queued);
            let Some(watch) = watch.filter(|_| self.is_enabled) else { continue };
            watch.phase = Phase::Asked;
            self.last_renewal += 1;
            self.renewals.insert(self.last_renewal, Renewal { ino, step: Step::Asked(cx.now) });
            cx.outbox.push(ToServer::Query { id: self.last_renewal, query: Query::Open(ino) });
        }

        // A change of this mount may wait for the writer, which waits for this mount. It holds up
        // later answers, and may keep a page locked.
        let long_ago = cx.now.before(BLOCKED_LIMIT);
        self.recalls.retain_mut(|recall| {
            recall.files.retain(|ino| self.files.contains_key(ino));
            let is_blocked =
                recall.since <= long_ago && cx.state.slots.has_change_sent_by(long_ago);
            let is_due = recall.files.is_empty() || is_blocked;
            if is_due {
                cx.outbox.push(ToServer::Invalidated { id: recall.id });
            }
            !is_due
        });
    }
}

impl Renewal {
    /// Returns whether it has ended.
    fn advance(&mut self, cx: &mut Context) -> bool {
        if let Step::AwaitsReads(file, last) = self.step {
            // The next open compares the version.
            if !cx.state.handles.is_open(file.ino) {
                return true;
            }
            self.step = cx.bring_up_to_date(&file, last).map_or(self.step, Step::AwaitsKernel);
        }
        matches!(self.step, Step::AwaitsKernel(at) if cx.invalidations.has_finished(at))
    }
}
