//! Judges what reads, mappings, seeks and sizes say of each byte of a file.

use super::changes::{Change, FileHistory, Observation};
use super::{Evidence, Rule, Verdict, latest};
use crate::history::call::{Call, FileOp, MOUNTS, Moment, NameOp, Op, Run, Span};
use std::collections::BTreeSet;

/// Linux may split a write at each multiple of this.
const PAGE_BYTES: u64 = 4096;

/// What a result says of a byte.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Byte {
    Tag(u32),
    Zero,
    BehindEnd,
    ZeroOrBehindEnd,
    BeforeEnd,
}

struct Claim {
    rule: Rule,
    span: Span,
    byte: Byte,
}

pub(super) fn judge(file: &FileHistory<'_>, verdict: &mut Verdict) {
    for observation in &file.observations {
        let (view, claims) = (View::new(file, observation), claims_of(observation.call));
        for rule in BTreeSet::from_iter(claims.iter().map(|claim| claim.rule)) {
            let mut own = claims.iter().filter(|claim| claim.rule == rule);
            verdict.note(rule, own.find_map(|claim| view.refute(claim)));
        }
    }
}

fn claims_of(call: &Call) -> Vec<Claim> {
    let of_size = |size: u64| {
        let last = Span { start: size.saturating_sub(1), end: size };
        vec![
            Claim { rule: Rule::Size, span: last, byte: Byte::BeforeEnd },
            Claim { rule: Rule::Size, span: Span::onwards(size), byte: Byte::BehindEnd },
        ]
    };
    let seek = |span, byte| Claim { rule: Rule::Seek, span, byte };

    let op = match &call.op {
        Op::File { op, .. } => op,
        Op::Name { op: NameOp::Stat(Some(status)), .. } => return of_size(status.size),
        _ => return Vec::new(),
    };
    match *op {
        FileOp::Read { span, ref runs } | FileOp::Load { span, ref runs } => of_runs(span, runs),
        FileOp::Size(size) => of_size(size),
        FileOp::SeekData { offset, found: Some(found) } => vec![
            seek(Span { start: offset, end: found }, Byte::ZeroOrBehindEnd),
            seek(Span::new(found, 1), Byte::BeforeEnd),
        ],
        FileOp::SeekData { offset, found: None } => {
            vec![seek(Span::onwards(offset), Byte::ZeroOrBehindEnd)]
        }
        FileOp::SeekHole { found: Some(found), .. } => {
            vec![seek(Span::new(found, 1), Byte::ZeroOrBehindEnd)]
        }
        FileOp::SeekHole { offset, found: None } => {
            vec![seek(Span::onwards(offset), Byte::BehindEnd)]
        }
        _ => Vec::new(),
    }
}

fn of_runs(asked: Span, runs: &[Run]) -> Vec<Claim> {
    let (mut claims, mut offset) = (Vec::new(), asked.start);
    for &Run { tag, length } in runs {
        let span = Span::new(offset, length);
        claims.push(match tag {
            0 => Claim { rule: Rule::Zeros, span, byte: Byte::Zero },
            _ => Claim { rule: Rule::Data, span, byte: Byte::Tag(tag) },
        });
        offset = span.end;
    }

    if offset < asked.end {
        claims.push(Claim { rule: Rule::Size, span: Span::onwards(offset), byte: Byte::BehindEnd });
    }
    claims
}

/// A file as one call may see it.
struct View<'a> {
    call: &'a Call,
    /// Those that have begun before the call's end.
    changes: Vec<&'a Change<'a>>,
    /// Changes of other mounts bind if they were published before.
    horizon: Moment,
    may_miss_size: bool,
    may_miss_truncation: bool,
}

impl<'a> View<'a> {
    /// Applies the exceptions for mappings, and for a file that another host truncates, or writes
    /// while this host does.
    fn new(file: &'a FileHistory<'a>, observation: &Observation<'a>) -> Self {
        let Observation { call, refreshed } = *observation;
        let changes = Vec::from_iter(file.changes.iter().filter(|it| it.call.begin <= call.end));
        let own = || changes.iter().filter(|it| it.call.mount() == call.mount());

        let is_mapped = matches!(call.op, Op::File { op: FileOp::Load { .. }, .. });
        let may_lag = |since: &Moment| is_mapped || own().any(|it| it.published() > *since);
        let horizon = refreshed.filter(may_lag).unwrap_or(call.begin);
        let hides_size = |it: &Change<'_>| refreshed.is_some() || it.tag.is_none();
        let may_miss_size = own().any(|it| it.call.overlaps(call) && hides_size(it))
            && own().count() < changes.len();
        let is_read = is_mapped || matches!(call.op, Op::File { op: FileOp::Read { .. }, .. });
        let may_miss_truncation = is_read && file.descriptors[call.mount() as usize] > 1;
        Self { call, changes, horizon, may_miss_size, may_miss_truncation }
    }

    fn binds(&self, change: &Change<'_>, byte: Byte) -> bool {
        let is_own = change.call.mount() == self.call.mount();
        // An own append lies behind those of others, so it is missed with them.
        let misses_size = self.may_miss_size && (!is_own || change.is_append());
        let misses_truncation = self.may_miss_truncation && !is_own && change.tag.is_none();
        let is_excused = (misses_size || misses_truncation) && !matches!(byte, Byte::Tag(_));
        let begin = if is_own { self.call.begin } else { self.horizon };
        !is_excused && change.is_before(self.call.mount(), begin)
    }

    /// Tries one byte between each two borders of changes.
    fn refute(&self, claim: &Claim) -> Option<Evidence<'a>> {
        let Claim { span, byte, .. } = *claim;
        let mut near = self.changes.clone();
        near.retain(|it| match byte {
            Byte::Tag(_) => it.span.overlaps(span),
            _ => it.span.end > span.start,
        });
        let borders = near.iter().flat_map(|it| [it.span.start, it.span.end]).chain([span.start]);
        let offsets = BTreeSet::from_iter(borders.filter(|offset| span.contains(*offset)));
        let offset = offsets.into_iter().find(|offset| !self.allows(&near, *offset, byte))?;

        // A size depends on the changes behind the byte too.
        if byte != Byte::BehindEnd && near.iter().any(|it| it.span.contains(offset)) {
            near.retain(|it| it.span.contains(offset));
        }
        let mut shown = latest(near.iter().map(|it| it.call).collect());
        let sources = near.iter().filter(|it| it.tag.map(Byte::Tag) == Some(byte));
        shown.extend(sources.map(|it| it.call).max_by_key(|call| call.begin));

        let mut calls = vec![self.call];
        for change in near.iter().filter(|it| shown.contains(&it.call)) {
            calls.push(change.call);
            calls.extend(change.publisher);
        }
        Some(Evidence { text: format!("byte {offset} can not be {byte:?}"), calls })
    }

    fn allows(&self, near: &[&Change<'_>], offset: u64, byte: Byte) -> bool {
        // Of each mount, the begin of the last change that binds.
        let mut last = [None; MOUNTS as usize];
        let mut sources = Vec::from_iter(near.iter().filter(|it| it.span.contains(offset)));
        for change in sources.iter().filter(|it| self.binds(it, byte)) {
            let begin = &mut last[change.call.mount() as usize];
            *begin = Some(change.call.begin).max(*begin);
        }
        for (mount, begin) in (0..MOUNTS).zip(last) {
            sources.retain(|it| begin.is_none_or(|begin| !it.is_before(mount, begin)));
        }

        // What may have left the byte behind the end: a truncation, or none in a new file.
        let is_new = last.iter().all(Option::is_none);
        let truncations = sources.iter().filter(|it| it.tag.is_none()).map(Some);
        let cuts = || truncations.clone().chain(is_new.then_some(None));
        // What then makes it a hole. An append never does.
        let extensions = || near.iter().filter(|it| it.span.start > offset && !it.is_append());

        let may_be_behind_end = || {
            cuts().any(|cut| {
                !extensions()
                    .any(|it| self.binds(it, byte) && cut.is_none_or(|cut| cut.precedes(it)))
            })
        };
        // A truncation can fall between the parts of a write, whose later part then makes the hole.
        let next_page = (offset + 1).next_multiple_of(PAGE_BYTES);
        let is_split_by = |cut: &Change<'_>| {
            let mut writes = near.iter().filter(|it| it.tag.is_some() && !it.is_append());
            writes.any(|it| {
                it.span.end > next_page
                    && it.call.mount() != cut.call.mount()
                    && !it.precedes(cut)
                    && !cut.precedes(it)
            })
        };
        // As on ext4, a read may see zeros where a truncation is under way.
        let may_be_zero = || {
            cuts().any(|cut| {
                cut.is_some_and(|cut| !self.binds(cut, byte) || is_split_by(cut))
                    || extensions().any(|it| cut.is_none_or(|cut| !it.precedes(cut)))
            })
        };
        match byte {
            Byte::Tag(tag) => sources.iter().any(|it| it.tag == Some(tag)),
            Byte::Zero => may_be_zero(),
            Byte::BehindEnd => may_be_behind_end(),
            Byte::ZeroOrBehindEnd => may_be_zero() || may_be_behind_end(),
            Byte::BeforeEnd => sources.iter().any(|it| it.tag.is_some()) || may_be_zero(),
        }
    }
}
