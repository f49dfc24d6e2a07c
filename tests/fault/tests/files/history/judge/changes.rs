//! Sorts the calls by file, and finds out when other mounts must see each change of content.

use crate::history::call::{Call, FileOp, MOUNTS, Moment, NameOp, Op, Run, Span};
use spline_files::Ino;
use std::collections::BTreeMap;

pub(super) struct Change<'a> {
    pub(super) call: &'a Call,
    /// That of a truncation begins at the new size. That of an append is not known at first.
    pub(super) span: Span,
    /// A truncation has none.
    pub(super) tag: Option<u32>,
    /// With the end of this call, the change binds other mounts.
    pub(super) publisher: Option<&'a Call>,
}

impl Change<'_> {
    pub(super) fn published(&self) -> Moment {
        self.publisher.map_or(Moment::NEVER, |call| call.end)
    }

    /// Whether it has surely taken effect for a call of `mount` that begins at `begin`.
    pub(super) fn is_before(&self, mount: u32, begin: Moment) -> bool {
        if self.call.mount() == mount { self.call.end < begin } else { self.published() < begin }
    }

    pub(super) fn precedes(&self, other: &Change<'_>) -> bool {
        self.is_before(other.call.mount(), other.call.begin)
    }

    pub(super) fn is_append(&self) -> bool {
        matches!(self.call.op, Op::File { op: FileOp::Append(_), .. })
    }

    fn is_mapped(&self) -> bool {
        matches!(self.call.op, Op::File { op: FileOp::Store { .. }, .. })
    }
}

/// A call that tells of content or size.
pub(super) struct Observation<'a> {
    pub(super) call: &'a Call,
    /// When its descriptor was opened, or got the lock that it has. A `stat` by name has none.
    pub(super) refreshed: Option<Moment>,
}

#[derive(Default)]
pub(super) struct FileHistory<'a> {
    pub(super) changes: Vec<Change<'a>>,
    pub(super) observations: Vec<Observation<'a>>,
    /// How many descriptors each mount has opened.
    pub(super) descriptors: [usize; MOUNTS as usize],
}

#[derive(Default)]
struct DescriptorState {
    locked: Option<Moment>,
    /// Indexes of its file's changes.
    unpublished: Vec<usize>,
}

pub(super) fn by_file(calls: &[Call]) -> BTreeMap<Ino, FileHistory<'_>> {
    let mut files = BTreeMap::<Ino, FileHistory<'_>>::new();
    let mut states = BTreeMap::<_, DescriptorState>::new();
    for call in calls {
        match &call.op {
            Op::File { descriptor, op } => {
                let file = files.entry(descriptor.ino).or_default();
                let state = states.entry((call.process, *descriptor)).or_insert_with(|| {
                    file.descriptors[call.mount() as usize] += 1;
                    DescriptorState::default()
                });
                file.add(call, op, descriptor.opened, state);
            }
            Op::Name { op: NameOp::Stat(Some(status)), .. } => {
                let observation = Observation { call, refreshed: None };
                files.entry(status.ino).or_default().observations.push(observation);
            }
            _ => {}
        }
    }
    files
}

impl<'a> FileHistory<'a> {
    fn add(&mut self, call: &'a Call, op: &FileOp, opened: Moment, state: &mut DescriptorState) {
        match *op {
            FileOp::Write { span, tag } | FileOp::Store { span, tag } => {
                self.add_change(call, span, Some(tag), state);
            }
            FileOp::Append(Run { tag, length }) => {
                self.add_change(call, Span::new(0, length), Some(tag), state);
            }
            FileOp::Truncate(size) => self.add_change(call, Span::onwards(size), None, state),

            FileOp::Lock { is_granted, .. } => state.locked = is_granted.then_some(call.end),
            FileOp::Unlock | FileOp::Close => {
                state.locked = None;
                self.publish(call, false, state);
            }
            FileOp::Sync => self.publish(call, false, state),
            FileOp::SyncMapping => self.publish(call, true, state),

            FileOp::Load { .. } => {
                self.observations.push(Observation { call, refreshed: Some(opened) });
            }
            FileOp::Read { .. }
            | FileOp::Size(_)
            | FileOp::SeekData { .. }
            | FileOp::SeekHole { .. } => {
                let refreshed = state.locked.or(Some(opened));
                self.observations.push(Observation { call, refreshed });
            }
        }
    }

    fn add_change(
        &mut self,
        call: &'a Call,
        span: Span,
        tag: Option<u32>,
        state: &mut DescriptorState,
    ) {
        // The next holder of a lock must see what was written under it, even if the unlock has not
        // returned yet. Nobody else touches those bytes.
        let publisher = (tag.is_none() || state.locked.is_some()).then_some(call);
        if publisher.is_none() {
            state.unpublished.push(self.changes.len());
        }
        self.changes.push(Change { call, span, tag, publisher });
    }

    fn publish(&mut self, call: &'a Call, is_for_mapping: bool, state: &mut DescriptorState) {
        state.unpublished.retain(|at| {
            let change = &mut self.changes[*at];
            change.publisher = (change.is_mapped() == is_for_mapping).then_some(call);
            change.publisher.is_none()
        });
    }
}
