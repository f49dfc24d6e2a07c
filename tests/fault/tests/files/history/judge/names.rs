//! Judges what calls say of the names of a directory, and that one of several rivals wins.

use super::{Evidence, Rule, Verdict, latest};
use crate::history::call::{Call, Entry, NameOp, Op, REPEATS_MAX};
use spline_files::Ino;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// An invalidation that a call has blocked goes on when the call returns, so it can not be over
/// at once. A host may use the old name for so much longer.
const UNBLOCKING: Duration = Duration::from_millis(250);

/// What a name leads to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Target {
    Missing,
    AnyFile,
    File(Ino),
}

impl Target {
    fn of(ino: Option<Ino>) -> Self {
        ino.map_or(Self::Missing, Self::File)
    }

    fn of_presence(is_present: bool) -> Self {
        if is_present { Self::AnyFile } else { Self::Missing }
    }

    fn agrees(self, other: Self) -> bool {
        match (self, other) {
            (Self::AnyFile, Self::File(_)) | (Self::File(_), Self::AnyFile) => true,
            _ => self == other,
        }
    }
}

struct Change<'a> {
    call: &'a Call,
    target: Target,
}

impl Change<'_> {
    /// An `open` with `O_CREAT` may have changed nothing.
    fn is_certain(&self) -> bool {
        !matches!(self.call.op, Op::Name { op: NameOp::OpenOrCreate(_), .. })
    }

    fn is_exclusive(&self) -> bool {
        matches!(self.call.op, Op::Name { op: NameOp::CreateExclusive(_), .. })
    }

    fn removes(&self) -> bool {
        self.target == Target::Missing
    }
}

struct Directory<'a> {
    calls: &'a [Call],
    changes: BTreeMap<&'a str, Vec<Change<'a>>>,
}

pub(super) fn judge(calls: &[Call], verdict: &mut Verdict) {
    let directory = Directory::new(calls);
    for call in calls {
        match &call.op {
            Op::Name { name, op } => {
                let Some(target) = seen_by(op) else { continue };
                verdict.note(Rule::Name, directory.refute(call, name, target));
            }
            Op::List(entries) => {
                verdict.note(Rule::Listing, directory.refute_listing(call, entries));
            }
            _ => {}
        }
    }

    for changes in directory.changes.values() {
        judge_rivals(changes, verdict);
    }
}

/// What the name must have led to before the call.
fn seen_by(op: &NameOp) -> Option<Target> {
    Some(match *op {
        NameOp::Open(found) => Target::of(found),
        NameOp::OpenOrCreate(_) => return None,
        NameOp::CreateExclusive(created) => Target::of_presence(created.is_none()),
        NameOp::Stat(found) => Target::of(found.map(|status| status.ino)),
        NameOp::Unlink { has_removed } => Target::of_presence(has_removed),
        NameOp::Rename { has_moved, .. } => Target::of_presence(has_moved),
    })
}

/// Each exclusive create but the first needs a removal of its own, and each removal a new name.
fn judge_rivals(changes: &[Change<'_>], verdict: &mut Verdict) {
    for change in changes {
        let end = change.call.end;
        let ended = || changes.iter().filter(|it| it.call.end <= end);
        let begun = || changes.iter().filter(|it| it.call.begin <= end);
        let evidence = |text: &str| {
            let rivals = latest(begun().map(|it| it.call).collect());
            Evidence { text: text.into(), calls: [vec![change.call], rivals].concat() }
        };

        if change.is_exclusive() {
            let created = ended().filter(|it| it.is_exclusive()).count();
            let is_wrong = created > 1 + begun().filter(|it| it.removes()).count();
            verdict.note(Rule::Creation, is_wrong.then(|| evidence("a name is created twice")));
        } else if change.removes() {
            let removed = ended().filter(|it| it.removes()).count();
            let is_wrong = removed > begun().filter(|it| !it.removes()).count();
            verdict.note(Rule::Removal, is_wrong.then(|| evidence("a name is removed twice")));
        }
    }
}

impl<'a> Directory<'a> {
    fn new(calls: &'a [Call]) -> Self {
        let mut changes = BTreeMap::<&str, Vec<Change<'a>>>::new();
        for call in calls {
            let Op::Name { name, op } = &call.op else { continue };
            let target = match op {
                NameOp::OpenOrCreate(ino) | NameOp::CreateExclusive(Some(ino)) => {
                    Target::File(*ino)
                }
                NameOp::Unlink { has_removed: true } => Target::Missing,
                NameOp::Rename { to, ino, has_moved: true } => {
                    let target = ino.map_or(Target::AnyFile, Target::File);
                    changes.entry(to.as_str()).or_default().push(Change { call, target });
                    Target::Missing
                }
                _ => continue,
            };
            changes.entry(name.as_str()).or_default().push(Change { call, target });
        }
        Self { calls, changes }
    }

    fn changes_of(&self, name: &str) -> &[Change<'a>] {
        self.changes.get(name).map(Vec::as_slice).unwrap_or_default()
    }

    fn refute(&self, call: &'a Call, name: &str, seen: Target) -> Option<Evidence<'a>> {
        let changes = self.changes_of(name);
        let allows = |is_excused: &dyn Fn(&Call) -> bool| {
            let ended = changes.iter().filter(|it| it.is_certain() && it.call.end < call.begin);
            let last = ended.filter(|it| !is_excused(it.call)).map(|it| it.call.begin).max();
            let mut sources = changes.iter().filter(|it| it.call.begin <= call.end);
            (last.is_none() && seen == Target::Missing)
                || sources.any(|it| Some(it.call.end) >= last && it.target.agrees(seen))
        };
        // The first look is much cheaper.
        if allows(&|_| false) || allows(&|change| self.may_miss(call, change)) {
            return None;
        }
        Some(self.evidence(call, name, format!("{name} can not lead to {seen:?}")))
    }

    /// The exception for a host of which another call waits in the directory.
    fn may_miss(&self, call: &Call, change: &Call) -> bool {
        let others = || self.calls.iter().filter(|it| it.mount() == call.mount() && *it != call);
        let is_recent = |it: &Call| it.begin <= call.end && call.begin.since(it.end) < UNBLOCKING;
        change.mount() != call.mount()
            && (others().any(|it| it.overlaps(call))
                || (others().any(|it| it.overlaps(change)) && others().any(is_recent)))
    }

    fn refute_listing(&self, call: &'a Call, entries: &[Entry]) -> Option<Evidence<'a>> {
        let listed = entries.iter().map(|entry| entry.name.as_str());
        let names = BTreeSet::from_iter(listed.chain(self.changes.keys().copied()));
        names.into_iter().find_map(|name| {
            let lines = Vec::from_iter(entries.iter().filter(|entry| entry.name == name));
            // POSIX leaves open whether such a name is listed.
            let is_changing = self.changes_of(name).iter().any(|it| it.call.overlaps(call));
            let lines_max = if is_changing { REPEATS_MAX } else { 1 };

            if lines.len() > lines_max {
                Some(self.evidence(call, name, format!("{name} is listed {} times", lines.len())))
            } else if is_changing {
                None
            } else {
                self.refute(call, name, Target::of(lines.first().map(|entry| entry.ino)))
            }
        })
    }

    fn evidence(&self, call: &'a Call, name: &str, text: String) -> Evidence<'a> {
        let changes = self.changes_of(name).iter().map(|it| it.call);
        let shown = latest(changes.filter(|it| it.begin <= call.end).collect());
        Evidence { text, calls: [vec![call], shown].concat() }
    }
}
