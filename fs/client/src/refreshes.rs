//! The answered queries whose replies wait for work on the kernel's pages: attributes that show
//! another mount's change of an open file, and seeks over data that may be only in a mapping.
//!
//! Their slots stay unanswered, so the next connection or client simply asks again.

use crate::invalidations::{DROP_LIMIT, Invalidations, Position};
use crate::kernel::{Invalidation, Kernel, Reply};
use crate::pages::Pages;
use crate::slots::{Operation, Request};
use crate::state::State;
use spline_files::{Answer, Attributes, ChangeNumber, Ino, Query, ToServer, Value};
use spline_process::clock::Moment;
use std::collections::BTreeMap;
use std::time::Duration;

/// What a refresh works on.
pub(crate) struct Context<'a> {
    pub(crate) state: &'a mut State,
    pub(crate) pages: &'a mut Pages,
    pub(crate) invalidations: &'a mut Invalidations,
    pub(crate) kernel: &'a mut dyn Kernel,
    pub(crate) outbox: &'a mut Vec<ToServer>,
    pub(crate) now: Moment,
}

#[derive(Clone, Copy)]
pub(crate) enum Goal {
    /// No old page, and this size.
    Show(Attributes),
    /// The pages from this offset on are written back. The server is then asked again.
    WriteBack { ino: Ino, offset: u64 },
}

#[derive(Clone, Copy)]
enum Step {
    /// For the file's reads up to this slot. Their pages are locked, and an invalidation that waits
    /// for a cold read would hold up those of all other files.
    AwaitsReads(ChangeNumber),
    /// Only data can raise the kernel's size, so the server is asked for the file's last byte.
    /// That is of this version, or newer.
    AwaitsByte {
        version: Option<u64>,
        until: Moment,
    },
    AwaitsKernel {
        position: Position,
        until: Moment,
    },
    AskedAgain,
}

struct Refresh {
    goal: Goal,
    step: Step,
}

#[derive(Default)]
pub(crate) struct Refreshes {
    all: BTreeMap<ChangeNumber, Refresh>,
}

impl Refreshes {
    pub(crate) fn are_under_way(&self) -> bool {
        !self.all.is_empty()
    }

    /// Returns false for a seek that has had its write-back.
    pub(crate) fn begin(&mut self, number: ChangeNumber, goal: Goal, state: &State) -> bool {
        let step = Step::AwaitsReads(state.slots.last_unanswered());
        self.all.insert(number, Refresh { goal, step }).is_none()
    }

    /// Returns whether the answer has a file's last byte, and so is not for the caller.
    pub(crate) fn take_byte(&mut self, answer: &Answer, cx: &mut Context) -> bool {
        let number = ChangeNumber(answer.id);
        let Some(Refresh { goal: Goal::Show(file), step }) = self.all.get_mut(&number) else {
            return false;
        };

        let Step::AwaitsByte { version, until } = *step else { return false };

        let byte = match &answer.result {
            Ok(Value::Bytes(bytes)) if bytes.is_empty() || cx.pages.has_shrunk(file) => {
                self.all.remove(&number);
                cx.outbox.extend(cx.state.slots.message(number, cx.now));
                return true;
            }
            // Other readers may have a newer page, which this byte would spoil.
            Ok(_) if version != cx.pages.version(file.ino) && cx.pages.lacks_size(file) => {
                *step = cx.ask_for_byte(number, file, until);
                return true;
            }
            Ok(Value::Bytes(bytes)) => bytes.first().copied(),
            _ => None,
        };
        if !cx.is_changing(file.ino) {
            cx.pages.grow(file, byte, cx.invalidations, cx.kernel);
        }
        *step = cx.await_kernel(cx.pages.refreshed_at(file.ino));
        true
    }

    pub(crate) fn advance(&mut self, cx: &mut Context) {
        self.all.retain(|number, refresh| {
            cx.state.slots.get(*number).is_some() && refresh.advance(*number, cx)
        });
    }
}

impl Refresh {
    /// Returns whether it goes on.
    fn advance(&mut self, number: ChangeNumber, cx: &mut Context) -> bool {
        if let Step::AwaitsReads(last) = self.step {
            self.step = self.begin(number, last, cx).unwrap_or(self.step);
        }
        let is_due = match self.step {
            Step::AwaitsReads(_) | Step::AskedAgain => false,
            Step::AwaitsByte { until, .. } => until <= cx.now,
            Step::AwaitsKernel { position, until } => {
                cx.invalidations.has_finished(position) || until <= cx.now
            }
        };
        if !is_due {
            return true;
        }

        let Goal::Show(attributes) = self.goal else {
            cx.outbox.extend(cx.state.slots.message(number, cx.now));
            self.step = Step::AskedAgain;
            return true;
        };
        if let Step::AwaitsByte { .. } = self.step {
            cx.pages.grow(&attributes, None, cx.invalidations, cx.kernel);
        }
        if let Some(slot) = cx.state.slots.get(number) {
            let reply = Reply::Attributes { attributes, timeout: Duration::ZERO };
            cx.kernel.reply(slot.request.value.caller, Ok(reply));
        }
        cx.state.slots.remove(&mut cx.state.records, number);
        false
    }

    /// `None` while the reads up to `last` are in the way.
    fn begin(&self, number: ChangeNumber, last: ChangeNumber, cx: &mut Context) -> Option<Step> {
        let file = match self.goal {
            Goal::Show(file) => file,
            Goal::WriteBack { ino, .. } if cx.is_reading(ino, last) => return None,
            Goal::WriteBack { ino, offset } => {
                let pages = Invalidation::PagesFrom { ino, offset };
                let position = cx.invalidations.begin(cx.kernel, pages);
                return Some(cx.await_kernel(position));
            }
        };

        if cx.pages.is_stale(file.ino) {
            if cx.is_reading(file.ino, last) {
                return None;
            }
            let sharing = cx.state.handles.sharing(file.ino);
            cx.pages.drop_all(&file, sharing, cx.invalidations, cx.kernel);
        }
        let has_writer =
            cx.state.handles.of(file.ino).any(|it| it.has_written && !it.bypasses_pages);
        if cx.pages.may_map_last_byte(&file, has_writer) {
            cx.pages.grow(&file, None, cx.invalidations, cx.kernel);
        }
        if !cx.pages.lacks_size(&file) || cx.is_changing(file.ino) {
            return Some(cx.await_kernel(cx.pages.refreshed_at(file.ino)));
        }

        Some(cx.ask_for_byte(number, &file, cx.now + DROP_LIMIT))
    }
}

impl Context<'_> {
    fn ask_for_byte(&mut self, number: ChangeNumber, file: &Attributes, until: Moment) -> Step {
        let query = Query::Read { ino: file.ino, offset: file.size - 1, length: 1 };
        self.outbox.push(ToServer::Query { id: number.0, query });
        Step::AwaitsByte { version: self.pages.version(file.ino), until }
    }

    fn await_kernel(&self, position: Position) -> Step {
        Step::AwaitsKernel { position, until: self.now + DROP_LIMIT }
    }

    fn is_reading(&self, file: Ino, last: ChangeNumber) -> bool {
        let reads = |it: &Request| matches!(it.operation, Operation::Query(Query::Read { ino, .. }) if ino == file);
        self.state.slots.unanswered_up_to(last).any(reads)
    }

    /// A byte from the server could then replace a newer one in the kernel's page.
    fn is_changing(&self, file: Ino) -> bool {
        self.state.slots.unanswered().any(|request| request.changed_file() == Some(file))
    }
}
