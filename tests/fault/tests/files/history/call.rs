//! What a process records: a call with its result, its begin and its end.
//!
//! A write fills its range with one byte, its **tag**. So each byte that is read can be judged by
//! itself, as it must be: on ext4 too, a read may see any part of a write that is under way.

use rustix::time::{ClockId, clock_gettime};
use spline_files::{Ino, coded};
use std::fmt;
use std::time::Duration;

pub(super) const MOUNTS: u32 = 3;
const PROCESSES_PER_MOUNT: u32 = 4;
pub(super) const PROCESSES: u32 = MOUNTS * PROCESSES_PER_MOUNT;
const TAGS_PER_PROCESS: u32 = u8::MAX as u32 / PROCESSES;
/// A listing that shows one name more often counts as endless.
pub(super) const REPEATS_MAX: usize = 3;
/// A report shows so many characters of a call.
const SHOWN_CHARACTERS: usize = 400;

coded! {
    /// Nanoseconds of `CLOCK_MONOTONIC`, which all processes share.
    pub(super) struct Moment(pub(super) u64);
}

impl Moment {
    pub(super) const NEVER: Self = Self(u64::MAX);

    pub(super) fn now() -> Self {
        let time = clock_gettime(ClockId::Monotonic);
        Self(Duration::new(time.tv_sec as u64, time.tv_nsec as u32).as_nanos() as u64)
    }

    pub(super) fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl fmt::Display for Moment {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:.6}", Duration::from_nanos(self.0).as_secs_f64())
    }
}

coded! {
    /// Counts through the processes of all mounts.
    pub(super) struct ProcessId(pub(super) u32);
}

impl ProcessId {
    pub(super) fn mount(self) -> u32 {
        self.0 / PROCESSES_PER_MOUNT
    }

    /// Its number among the processes of its mount.
    pub(super) fn rank(self) -> u32 {
        self.0 % PROCESSES_PER_MOUNT
    }

    /// The tag after so many writes. It differs from zero, from the tag before, and from the tags
    /// of other processes.
    pub(super) fn tag(self, writes: u32) -> u32 {
        1 + self.0 * TAGS_PER_PROCESS + writes % TAGS_PER_PROCESS
    }

    pub(super) fn of_tag(tag: u32) -> Option<Self> {
        Some(Self(tag.checked_sub(1)? / TAGS_PER_PROCESS))
    }
}

coded! {
    /// A range of bytes.
    #[derive(Copy)]
    pub(super) struct Span {
        pub(super) start: u64,
        pub(super) end: u64,
    }
}

impl Span {
    pub(super) const fn new(start: u64, length: u64) -> Self {
        Self { start, end: start + length }
    }

    /// All bytes from `start` on.
    pub(super) const fn onwards(start: u64) -> Self {
        Self { start, end: u64::MAX }
    }

    pub(super) fn length(self) -> u64 {
        self.end - self.start
    }

    pub(super) fn contains(self, offset: u64) -> bool {
        self.start <= offset && offset < self.end
    }

    pub(super) fn overlaps(self, other: Self) -> bool {
        self.start < other.end && other.start < self.end
    }
}

coded! {
    /// Bytes of one value.
    #[derive(Copy)]
    pub(super) struct Run {
        pub(super) tag: u32,
        pub(super) length: u64,
    }
}

coded! {
    /// An open file of a process.
    #[derive(Copy, PartialOrd, Ord)]
    pub(super) struct Descriptor {
        pub(super) ino: Ino,
        /// When its `open` began.
        pub(super) opened: Moment,
    }
}

coded! {
    /// A lock of `flock` or of `fcntl`.
    #[derive(Copy)]
    pub(super) struct Lock {
        pub(super) is_flock: bool,
        pub(super) is_exclusive: bool,
        pub(super) span: Span,
    }
}

coded! {
    /// What `stat` has said.
    #[derive(Copy)]
    pub(super) struct Status {
        pub(super) ino: Ino,
        pub(super) size: u64,
    }
}

coded! {
    /// A line of a listing.
    pub(super) struct Entry {
        pub(super) name: String,
        pub(super) ino: Ino,
    }
}

coded! {
    /// A call with a name. `None` and `false` are the call's usual refusal: `EEXIST` or `ENOENT`.
    pub(super) enum NameOp {
        Open(found: Option<Ino>) = 1,
        OpenOrCreate(found: Ino) = 2,
        CreateExclusive(created: Option<Ino>) = 3,
        Stat(found: Option<Status>) = 4,
        Unlink { has_removed: bool } = 5,
        /// It has an `ino` if the process knows which file it moves.
        Rename { to: String, ino: Option<Ino>, has_moved: bool } = 6,
    }
}

coded! {
    /// A call with a descriptor. `Store` and `Load` use a shared mapping.
    pub(super) enum FileOp {
        Write { span: Span, tag: u32 } = 1,
        Store { span: Span, tag: u32 } = 2,
        Append(run: Run) = 3,
        Truncate(size: u64) = 4,
        /// The runs are shorter than the span if the file has ended.
        Read { span: Span, runs: Vec<Run> } = 5,
        Load { span: Span, runs: Vec<Run> } = 6,
        Size(size: u64) = 7,
        /// `None` is `ENXIO`.
        SeekData { offset: u64, found: Option<u64> } = 8,
        SeekHole { offset: u64, found: Option<u64> } = 9,
        /// A descriptor has one lock at a time.
        Lock { lock: Lock, is_granted: bool } = 10,
        Unlock = 11,
        Sync = 12,
        SyncMapping = 13,
        Close = 14,
    }
}

coded! {
    /// What was called, and its result. All names of a history lie in one directory.
    pub(super) enum Op {
        Name { name: String, op: NameOp } = 1,
        File { descriptor: Descriptor, op: FileOp } = 2,
        List(entries: Vec<Entry>) = 3,
        Failed(error: String) = 4,
    }
}

coded! {
    /// One entry of a history.
    pub(super) struct Call {
        pub(super) process: ProcessId,
        pub(super) begin: Moment,
        pub(super) end: Moment,
        pub(super) op: Op,
    }
}

impl Call {
    pub(super) fn mount(&self) -> u32 {
        self.process.mount()
    }

    pub(super) fn overlaps(&self, other: &Self) -> bool {
        self.begin <= other.end && other.begin <= self.end
    }
}

impl fmt::Display for Call {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { process, begin, end, op } = self;
        let op = String::from_iter(format!("{op:?}").chars().take(SHOWN_CHARACTERS));
        write!(out, "{begin}..{end} mount={} process={} {op}", process.mount(), process.0)
    }
}

/// The runs of some bytes. It compares slices, because a loop is slow in an unoptimised build.
pub(super) fn runs_of(bytes: &[u8]) -> Vec<Run> {
    let (mut runs, mut left) = (Vec::<Run>::new(), vec![bytes]);
    while let Some(part) = left.pop() {
        let Some((&first, rest)) = part.split_first() else { continue };
        if *rest != part[..rest.len()] {
            let (front, back) = part.split_at(part.len() / 2);
            left.extend([back, front]);
            continue;
        }

        let run = Run { tag: first.into(), length: part.len() as u64 };
        match runs.last_mut() {
            Some(last) if last.tag == run.tag => last.length += run.length,
            _ => runs.push(run),
        }
    }
    runs
}
