//! Ends a stream from outside, and wakes those who wait on it.

use crate::Refusal;
use futures_util::task::AtomicWaker;
use std::io;
use std::sync::OnceLock;
use std::task::{Context, Poll};

/// Why a stream was ended.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(crate) enum End {
    #[error("connection was cut: {0}")]
    Refused(Refusal),
    #[error("connection was ended to be made anew, because a host has a new certificate")]
    Outdated,
}

/// The reading or the writing of a stream. Each may have its own task.
#[derive(Clone, Copy)]
pub(crate) enum Side {
    Read,
    Write,
}

#[derive(Default, Debug)]
pub(crate) struct KillSwitch {
    end: OnceLock<End>,
    wakers: [AtomicWaker; 2],
}

impl KillSwitch {
    /// The first reason stays.
    pub(crate) fn turn_off(&self, end: End) {
        let _ = self.end.set(end);
        self.wakers.iter().for_each(AtomicWaker::wake);
    }

    /// Polls `io`, unless the stream has been ended.
    pub(crate) fn guard<T>(
        &self,
        side: Side,
        cx: &mut Context<'_>,
        io: impl FnOnce(&mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        self.check()?;
        let polled = io(cx);
        if polled.is_pending() {
            self.wakers[side as usize].register(cx.waker());
            self.check()?;
        }
        polled
    }

    fn check(&self) -> io::Result<()> {
        self.end
            .get()
            .map_or(Ok(()), |end| Err(io::Error::new(io::ErrorKind::ConnectionAborted, *end)))
    }
}
