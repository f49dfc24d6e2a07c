//! Suspends a client in the middle of a direct read or write.

use crate::plan::chance;
use crate::{coverage, kernel, trace};
use bytes::Bytes;
use futures_util::future::{LocalBoxFuture, poll_fn};
use spline_fileclient::Chunkservers;
use spline_files::{Receipt, Span};
use spline_types::{Epoch, Era, Fault};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

const RESUME_POLL: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Suspension {
    #[default]
    None,
    /// It begins in the next transfer.
    Armed,
    /// It lasts until the state changes.
    Begun,
}

/// The real direct path, and the state of its mount's suspension.
pub(super) struct Suspendable {
    pub(super) real: Box<dyn Chunkservers>,
    pub(super) suspension: Rc<Cell<Suspension>>,
}

impl Suspendable {
    /// A client has one thread, so all of it stands still.
    fn interrupt<'a, T: 'a>(
        &'a self,
        counter: &'static str,
        mut transfer: LocalBoxFuture<'a, T>,
    ) -> LocalBoxFuture<'a, T> {
        Box::pin(poll_fn(move |cx| {
            if self.suspension.get() == Suspension::Armed && chance(0.7) {
                trace::event(format_args!("FAULT {counter}"));
                coverage::add(counter, 1);
                self.suspension.set(Suspension::Begun);
                while self.suspension.get() == Suspension::Begun {
                    kernel::sleep(RESUME_POLL);
                }
            }
            transfer.as_mut().poll(cx)
        }))
    }
}

impl Chunkservers for Suspendable {
    fn ban(&self, chunkservers: &[u32]) {
        self.real.ban(chunkservers);
    }

    fn distrust_leaders(&self) {
        self.real.distrust_leaders();
    }

    fn read(&self, epoch: Epoch, span: Span) -> LocalBoxFuture<'_, Result<Bytes, Fault>> {
        self.interrupt("fault.suspended_in_read", self.real.read(epoch, span))
    }

    fn write(
        &self,
        epoch: Epoch,
        era: Era,
        address: u64,
        data: Bytes,
    ) -> LocalBoxFuture<'_, Result<Vec<Receipt>, Fault>> {
        self.interrupt("fault.suspended_in_write", self.real.write(epoch, era, address, data))
    }
}
