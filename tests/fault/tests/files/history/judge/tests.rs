//! Each wrong history stands beside a similar one that the guide allows.

use super::{Rule, judge};
use crate::history::call::FileOp::{Close, Size, Sync, SyncMapping, Truncate, Unlock};
use crate::history::call::{
    Call, Descriptor, Entry, FileOp, Lock, Moment, NameOp, Op, PROCESSES, ProcessId, REPEATS_MAX,
    Run, Span, Status, runs_of,
};
use spline_files::Ino;
use std::collections::BTreeMap;

/// Two processes of one mount, two of another, and one of the third.
const A: ProcessId = ProcessId(0);
const A2: ProcessId = ProcessId(1);
const B: ProcessId = ProcessId(4);
const B2: ProcessId = ProcessId(5);
const C: ProcessId = ProcessId(8);
const MILLISECOND: u64 = 1_000_000;

/// Calls come one after the other. Those with a descriptor are about one file.
#[derive(Clone, Default)]
struct History {
    calls: Vec<Call>,
    now: u64,
    opened: BTreeMap<ProcessId, Moment>,
}

impl History {
    fn then(&self, process: ProcessId, op: Op) -> Self {
        let mut next = Self { now: self.now + MILLISECOND, ..self.clone() };
        let (begin, end) = (Moment(next.now), Moment(next.now + MILLISECOND / 2));
        next.calls.push(Call { process, begin, end, op });
        next
    }

    fn file(&self, process: ProcessId, op: FileOp) -> Self {
        let opened = self.opened.get(&process).copied().unwrap_or_default();
        self.then(process, Op::File { descriptor: Descriptor { ino: Ino(1), opened }, op })
    }

    fn name(&self, process: ProcessId, name: &str, op: NameOp) -> Self {
        self.then(process, Op::Name { name: name.into(), op })
    }

    fn reopened(&self, process: ProcessId) -> Self {
        let mut next = Self { now: self.now + MILLISECOND, ..self.clone() };
        next.opened.insert(process, Moment(next.now));
        next
    }

    /// The next call runs at the same time as the last.
    fn meanwhile(&self) -> Self {
        Self { now: self.now - MILLISECOND, ..self.clone() }
    }

    fn much_later(&self) -> Self {
        Self { now: self.now + 1000 * MILLISECOND, ..self.clone() }
    }

    #[track_caller]
    fn breaks(&self, rules: &[Rule]) {
        let violations = judge(&self.calls).violations;
        let examples = Vec::from_iter(violations.values().map(|it| &it.example));
        assert_eq!(Vec::from_iter(violations.keys().copied()), rules, "{examples:#?}");
    }

    #[track_caller]
    fn is_right(&self) {
        self.breaks(&[]);
    }
}

fn write(start: u64, length: u64, tag: u32) -> FileOp {
    FileOp::Write { span: Span::new(start, length), tag }
}

/// Asks for just these bytes.
fn read(start: u64, bytes: &[u8]) -> FileOp {
    FileOp::Read { span: Span::new(start, bytes.len() as u64), runs: runs_of(bytes) }
}

fn read_to_end(start: u64, bytes: &[u8]) -> FileOp {
    FileOp::Read { span: Span::new(start, 100), runs: runs_of(bytes) }
}

fn load(start: u64, bytes: &[u8]) -> FileOp {
    FileOp::Load { span: Span::new(start, bytes.len() as u64), runs: runs_of(bytes) }
}

fn append(tag: u8, length: u64) -> FileOp {
    FileOp::Append(Run { tag: tag.into(), length })
}

fn lock(is_flock: bool, is_exclusive: bool, start: u64, is_granted: bool) -> FileOp {
    FileOp::Lock { lock: Lock { is_flock, is_exclusive, span: Span::new(start, 2) }, is_granted }
}

fn create(ino: u64) -> NameOp {
    NameOp::CreateExclusive(Some(Ino(ino)))
}

fn open(ino: u64) -> NameOp {
    NameOp::Open(Some(Ino(ino)))
}

fn rename(to: &str, ino: Option<u64>) -> NameOp {
    NameOp::Rename { to: to.into(), ino: ino.map(Ino), has_moved: true }
}

/// The file has two bytes with the tag 1.
fn written() -> History {
    History::default().file(A, write(0, 2, 1)).file(A, Sync)
}

#[test]
fn runs_and_tags_tell_writes_apart() {
    let run = |tag, length| Run { tag, length };
    assert_eq!(runs_of(&[7, 7, 7, 0, 7]), [run(7, 3), run(0, 1), run(7, 1)]);
    assert!(runs_of(&[]).is_empty());

    for process in (0..PROCESSES).map(ProcessId) {
        for writes in 0..100 {
            let tag = process.tag(writes);
            assert!(u8::try_from(tag).is_ok() && tag != process.tag(writes + 1));
            assert_eq!(ProcessId::of_tag(tag), Some(process));
        }
    }
}

#[test]
fn a_write_binds_its_mount_at_once_and_others_when_it_is_published() {
    let unpublished = written().file(A, write(0, 2, 2));
    unpublished.meanwhile().file(A2, read(0, &[2, 1])).is_right();
    unpublished.file(A2, read(0, &[2, 1])).breaks(&[Rule::Data]);
    unpublished.file(B, read(0, &[2, 1])).is_right();
    unpublished.file(B, read(0, &[2, 3])).breaks(&[Rule::Data]);
    unpublished.file(A2, Close).file(B, read(0, &[1, 1])).is_right();

    for publisher in [Close, Sync, Unlock] {
        let published = unpublished.file(A, publisher);
        published.meanwhile().file(B, read(0, &[1, 1])).is_right();
        published.file(B, read(0, &[2, 2])).is_right();
        published.file(B, read(0, &[2, 1])).breaks(&[Rule::Data]);
    }
    written().file(B, read(0, &[2, 2])).file(A, write(0, 2, 2)).breaks(&[Rule::Data]);
}

#[test]
fn unpublished_writes_of_two_mounts_have_no_order() {
    let first = History::default().file(A, write(0, 1, 1));
    let second = |history: History| history.file(B, write(0, 1, 2)).file(B, Close);
    second(first.clone()).file(A, Close).file(C, read(0, &[1])).is_right();
    second(first.file(A, Close)).file(C, read(0, &[1])).breaks(&[Rule::Data]);
}

#[test]
fn a_mount_that_writes_too_may_miss_writes_until_an_open_or_a_lock() {
    let both = written().file(B2, write(1, 1, 3)).file(A, write(0, 1, 2)).file(A, Close);
    both.file(B, read(0, &[1, 3])).is_right();
    both.reopened(B).file(B, read(0, &[1, 3])).breaks(&[Rule::Data]);
    both.file(B, lock(false, true, 0, true)).file(B, read(0, &[1, 3])).breaks(&[Rule::Data]);
}

#[test]
fn a_descriptor_may_miss_growth_only_during_a_local_write() {
    let grown = written().file(A, write(2, 2, 2)).file(A, Close).reopened(B);
    let writing = grown.file(B2, write(0, 1, 3));
    writing.meanwhile().file(B, read_to_end(1, &[1])).is_right();
    writing.file(B, read_to_end(1, &[1])).breaks(&[Rule::Size]);

    let stat = NameOp::Stat(Some(Status { ino: Ino(1), size: 2 }));
    let named = grown.name(A, "file", create(1)).file(B2, write(0, 1, 3));
    named.meanwhile().name(B, "file", stat.clone()).breaks(&[Rule::Size]);

    let truncating = grown.name(A, "file", create(1)).file(B2, Truncate(9));
    truncating.meanwhile().name(B, "file", stat.clone()).is_right();
    truncating.name(B, "file", stat).breaks(&[Rule::Size]);
}

#[test]
fn a_truncation_can_fall_between_the_pages_of_another_mounts_write() {
    let zeros_after = |writer, start| {
        let writing = History::default().file(writer, write(start, 4, 1));
        let cut = writing.meanwhile().file(B, Truncate(0)).file(writer, Close);
        cut.file(C, read(start, &[0, 0, 1, 1]))
    };
    zeros_after(A, 4094).is_right();
    zeros_after(A, 100).breaks(&[Rule::Zeros]);
    zeros_after(B2, 4094).breaks(&[Rule::Zeros]);

    let later = History::default().file(B, Truncate(0)).file(A, write(4094, 4, 1)).file(A, Close);
    later.file(C, read(4094, &[0, 0, 1, 1])).breaks(&[Rule::Zeros]);
}

#[test]
fn only_a_read_beside_another_descriptor_may_give_zeros_behind_a_truncation() {
    let cut = written().file(B, Size(2)).file(A, Truncate(1));
    cut.file(B, read(0, &[1, 0])).breaks(&[Rule::Zeros]);

    let shared = cut.file(B2, Size(1));
    shared.file(B, read(0, &[1, 0])).is_right();
    shared.file(B, read(0, &[1, 1])).breaks(&[Rule::Data]);
    shared.file(B, Size(2)).breaks(&[Rule::Size]);
}

#[test]
fn the_next_holder_of_a_lock_sees_the_write_before_the_unlock_returns() {
    let mut history = written().file(A, lock(false, true, 0, true)).file(A, write(0, 2, 2));
    history = history.file(A, Unlock);
    history.calls.last_mut().expect("the unlock").end = Moment(1000 * MILLISECOND);

    let locked = history.file(B, lock(false, false, 0, true));
    locked.file(B, read(0, &[2, 2])).is_right();
    locked.file(B, read(0, &[1, 1])).breaks(&[Rule::Data]);
}

#[test]
fn zeros_are_right_only_in_holes() {
    let growing = written().file(A, write(4, 1, 2));
    growing.file(B, read(0, &[1, 1, 0, 0, 2])).is_right();
    growing.file(B, read(0, &[1, 1, 0, 0, 0])).breaks(&[Rule::Zeros]);
    growing.file(B, read(0, &[0])).breaks(&[Rule::Zeros]);

    let cut = growing.file(A, Truncate(1));
    cut.meanwhile().file(B, read(0, &[1, 0])).is_right();
    cut.file(B, read(0, &[1, 0])).breaks(&[Rule::Zeros]);
    cut.file(A, Truncate(2)).file(B, read_to_end(0, &[1, 0])).is_right();
    cut.file(A, Truncate(2)).file(B, read_to_end(0, &[1, 1])).breaks(&[Rule::Data]);
}

#[test]
fn a_size_is_current() {
    written().file(B, Size(2)).is_right();
    written().file(B, Size(0)).breaks(&[Rule::Size]);
    written().file(B, Size(3)).breaks(&[Rule::Size]);
    written().file(B, read_to_end(0, &[1])).breaks(&[Rule::Size]);

    for size in [1, 5] {
        let resized = written().file(A, Truncate(size));
        resized.meanwhile().file(B, Size(2)).is_right();
        resized.file(B, Size(size)).is_right();
        resized.file(B, Size(2)).breaks(&[Rule::Size]);
    }
}

#[test]
fn mapped_pages_are_exchanged_at_msync_and_open() {
    let stored = written().file(A, FileOp::Store { span: Span::new(0, 1), tag: 2 });
    stored.file(A2, load(0, &[1])).breaks(&[Rule::Data]);
    stored.file(A, Sync).file(B, read(0, &[1])).is_right();

    let synced = stored.file(A, SyncMapping);
    synced.file(B, read(0, &[1])).breaks(&[Rule::Data]);
    synced.file(B, load(0, &[1])).is_right();
    synced.reopened(B).file(B, load(0, &[1])).breaks(&[Rule::Data]);
}

#[test]
fn a_seek_skips_no_dirty_page_of_its_mount() {
    let sparse = History::default().file(A, Truncate(10));
    let stored = sparse.file(A, FileOp::Store { span: Span::new(4, 2), tag: 1 });
    let data = |found| FileOp::SeekData { offset: 0, found };
    let hole = |found| FileOp::SeekHole { offset: 4, found };

    for right in [data(Some(0)), data(Some(4)), hole(Some(6)), hole(Some(10))] {
        stored.file(A2, right).is_right();
    }
    for wrong in [data(None), data(Some(5)), hole(Some(4))] {
        stored.file(B, wrong.clone()).is_right();
        stored.file(A2, wrong).breaks(&[Rule::Seek]);
    }
    stored.file(B, hole(None)).breaks(&[Rule::Seek]);
}

#[test]
fn appends_are_whole_and_there_once_in_order() {
    let [a, b] = [A, B].map(|process| process.tag(0) as u8);
    let first = History::default().file(A, append(a, 2));
    let unordered = first.file(B, append(b, 1)).file(A, Close).file(B, Close);
    unordered.file(C, read_to_end(0, &[b, a, a])).is_right();
    for wrong in [&[a, b, a][..], &[a, a], &[a, a, b, b], &[a, a, b, a, a], &[a, a, 0, b]] {
        unordered.file(C, read_to_end(0, wrong)).breaks(&[Rule::Append]);
    }

    let ordered = first.file(A, Close).file(B, append(b, 1)).file(B, Close);
    ordered.file(C, read_to_end(0, &[a, a, b])).is_right();
    ordered.file(C, read_to_end(0, &[b, a, a])).breaks(&[Rule::Append]);
}

#[test]
fn a_growing_log_has_no_zeros() {
    let [first, second] = [0, 1].map(|writes| A.tag(writes) as u8);
    let growing = History::default().file(A, append(first, 1)).file(A, append(second, 1));
    let with =
        |read| growing.file(B, read).file(A, Close).file(C, read_to_end(0, &[first, second]));
    with(read_to_end(0, &[first])).is_right();
    with(read(0, &[0, second])).breaks(&[Rule::Zeros]);
}

#[test]
fn an_old_name_is_right_only_beside_a_waiting_call() {
    let old = History::default().name(A, "name", create(2)).name(A, "new", create(3));
    let replaced = old.name(A, "new", rename("name", Some(3)));
    replaced.meanwhile().name(B, "name", open(2)).is_right();
    replaced.meanwhile().name(B, "name", NameOp::Open(None)).breaks(&[Rule::Name]);
    replaced.name(B, "name", open(3)).is_right();
    replaced.name(B, "name", open(2)).breaks(&[Rule::Name]);
    replaced.name(B, "new", open(3)).breaks(&[Rule::Name]);

    let wait = |history: History, process| history.name(process, "other", NameOp::Stat(None));
    wait(replaced.clone(), B2).meanwhile().name(B, "name", open(2)).is_right();
    wait(replaced.clone(), A2).meanwhile().name(A, "name", open(2)).breaks(&[Rule::Name]);
    wait(replaced.clone(), B2).name(B, "name", open(2)).breaks(&[Rule::Name]);

    let blocked = wait(replaced.meanwhile(), B2);
    blocked.name(B, "name", open(2)).is_right();
    blocked.much_later().name(B, "name", open(2)).breaks(&[Rule::Name]);
}

#[test]
fn one_of_two_rivals_for_a_name_wins() {
    let created = History::default().name(A, "name", create(2));
    created.meanwhile().name(B, "name", NameOp::CreateExclusive(None)).is_right();
    created.meanwhile().name(B, "name", create(3)).breaks(&[Rule::Creation]);

    let moved = created.name(A, "name", rename("a", None));
    moved.meanwhile().name(B, "name", create(3)).is_right();
    moved.meanwhile().name(B, "name", NameOp::Unlink { has_removed: false }).is_right();
    moved.meanwhile().name(B, "name", rename("b", None)).breaks(&[Rule::Removal]);

    // As if the call had run twice.
    History::default().name(A, "name", NameOp::CreateExclusive(None)).breaks(&[Rule::Name]);
    created.name(A, "name", NameOp::Unlink { has_removed: false }).breaks(&[Rule::Name]);
}

#[test]
fn a_listing_ends_and_has_each_unchanged_name_once() {
    let list = |times| Op::List(vec![Entry { name: "name".into(), ino: Ino(2) }; times]);
    let created = History::default().name(A, "name", create(2));
    History::default().then(B, list(1)).breaks(&[Rule::Listing]);
    created.then(B, list(1)).is_right();

    for times in [0, 2] {
        created.meanwhile().then(B, list(times)).is_right();
        created.then(B, list(times)).breaks(&[Rule::Listing]);
    }
    created.meanwhile().then(B, list(REPEATS_MAX + 1)).breaks(&[Rule::Listing]);
}

#[test]
fn locks_exclude_each_other_and_nothing_else() {
    for is_flock in [false, true] {
        let exclusive = |is_granted| lock(is_flock, true, 1, is_granted);
        let shared = History::default().file(A, lock(is_flock, false, 0, true));
        shared.file(B, lock(is_flock, false, 1, true)).is_right();
        shared.file(B, lock(is_flock, false, 1, false)).breaks(&[Rule::Lock]);
        shared.file(B, lock(is_flock, true, 2, true)).is_right();
        shared.file(B, lock(!is_flock, true, 1, true)).is_right();
        shared.file(B, exclusive(false)).is_right();
        shared.file(A2, exclusive(true)).file(A, Unlock).breaks(&[Rule::Lock]);

        let unlocked = shared.file(A, Unlock);
        unlocked.meanwhile().file(B, exclusive(true)).is_right();
        unlocked.meanwhile().file(B, exclusive(false)).is_right();
        unlocked.file(B, exclusive(false)).breaks(&[Rule::Lock]);

        let after_close: &[Rule] = if is_flock { &[] } else { &[Rule::Lock] };
        shared.file(A, Close).file(B, exclusive(false)).breaks(after_close);
    }
}

#[test]
fn each_kind_of_violation_is_reported_with_its_calls() {
    let stale = written().file(A, write(0, 2, 2)).file(A, Close).file(B, read_to_end(0, &[1]));
    let history = stale.then(C, Op::Failed("close: EIO".into()));
    history.breaks(&[Rule::Data, Rule::Size, Rule::Success]);

    let verdict = judge(&history.calls);
    let example = &verdict.violations[&Rule::Data].example;
    assert!(stale.calls.iter().all(|call| example.contains(&call.to_string())), "{example}");
}
