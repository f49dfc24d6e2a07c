//! A channel as a stream for a reading and a writing task, and a handle for a third that watches
//! it.

use crate::channel::Channel;
use crate::credit_flow::{CreditFlow, MessageCounts};
use futures_util::task::AtomicWaker;
use spline_types::lock::Mutex;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;

/// A byte stream over a channel. It has no end of its own: its [`Monitor`] is told of that. A
/// shutdown ends both directions.
pub struct Buffers(Arc<Shared>);

/// Watches and ends a [`Buffers`]. Dropping it ends the stream, after what has arrived.
pub struct Monitor(Arc<Shared>);

struct Shared {
    state: Mutex<State>,
    tasks: Arc<Tasks>,
    /// Wakes both tasks. Any message may be for either, and a descriptor keeps only one waker.
    waker: Waker,
    ended: Notify,
    sent: Notify,
}

struct State {
    flow: CreditFlow,
    has_ended: bool,
    /// Why the channel has failed.
    failure: Option<String>,
    /// The monitor waits for the next write.
    is_awaited: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    Read,
    Write,
}

#[derive(Default)]
struct Tasks([AtomicWaker; 2]);

impl Wake for Tasks {
    fn wake(self: Arc<Self>) {
        self.0.iter().for_each(AtomicWaker::wake);
    }
}

impl Buffers {
    /// Makes the stream, and its monitor.
    pub fn new(channel: Box<dyn Channel>) -> (Self, Monitor) {
        let flow = CreditFlow::new(channel);
        let state = Mutex::new(State { flow, has_ended: false, failure: None, is_awaited: false });
        let (tasks, ended, sent): (Arc<Tasks>, _, _) = Default::default();
        let shared = Arc::new(Shared { state, waker: tasks.clone().into(), tasks, ended, sent });
        (Self(Arc::clone(&shared)), Monitor(shared))
    }
}

impl Shared {
    /// Does `work` as soon as its side can go on. `None` if the stream has ended before.
    fn poll<T>(
        &self,
        side: Side,
        cx: &mut Context<'_>,
        work: impl FnOnce(&mut State) -> io::Result<T>,
    ) -> Poll<io::Result<Option<T>>> {
        // A stream that is always ready must let other tasks run, as a socket does.
        let turn = ready!(tokio::task::coop::poll_proceed(cx));
        let mut state = self.state.lock();
        if let Some(failure) = &state.failure {
            return Poll::Ready(Err(io::Error::other(failure.clone())));
        }

        let is_possible = ready!(self.poll_possible(&mut state, side, cx));
        let done = is_possible.and_then(|it| it.then(|| work(&mut state)).transpose());
        turn.made_progress();
        Poll::Ready(done.inspect_err(|error| self.fail(&mut state, error)))
    }

    fn poll_possible(
        &self,
        state: &mut State,
        side: Side,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<bool>> {
        loop {
            self.collect(state, Some(side))?;
            let is_possible = match side {
                Side::Read => state.flow.can_read(),
                Side::Write => state.flow.can_write() && !state.has_ended,
            };
            if is_possible || state.has_ended {
                return Poll::Ready(Ok(is_possible));
            }

            self.tasks.0[side as usize].register(cx.waker());
            ready!(state.flow.channel.poll_arrival(&mut Context::from_waker(&self.waker)))?;
        }
    }

    /// Takes the messages that have arrived, and wakes the other tasks if these can go on.
    fn collect(&self, State { flow, .. }: &mut State, by: Option<Side>) -> io::Result<()> {
        let before = [flow.can_read(), flow.can_write()];
        flow.collect()?;
        for (side, can) in [(Side::Read, flow.can_read()), (Side::Write, flow.can_write())] {
            if can && !before[side as usize] && by != Some(side) {
                self.tasks.0[side as usize].wake();
            }
        }
        Ok(())
    }

    fn fail(&self, state: &mut State, error: &io::Error) {
        state.failure.get_or_insert_with(|| error.to_string());
        self.end(state);
    }

    fn end(&self, state: &mut State) {
        state.has_ended = true;
        self.waker.wake_by_ref();
        self.ended.notify_one();
    }
}

impl AsyncRead for Buffers {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.0.poll(Side::Read, cx, |state| state.flow.read(to)).map_ok(drop)
    }
}

impl AsyncWrite for Buffers {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(self.0.poll(Side::Write, cx, |state| {
            if std::mem::take(&mut state.is_awaited) {
                self.0.sent.notify_one();
            }
            state.flow.write(parts)
        }))?;
        Poll::Ready(written.ok_or(io::ErrorKind::BrokenPipe.into()))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.end(&mut self.0.state.lock());
        Poll::Ready(Ok(()))
    }
}

impl Drop for Buffers {
    fn drop(&mut self) {
        self.0.end(&mut self.0.state.lock());
    }
}

impl Monitor {
    /// Waits until the stream is shut down or dropped, or fails. Returns why it has failed.
    pub async fn ended(&self) -> Option<String> {
        while !self.0.state.lock().has_ended {
            self.0.ended.notified().await;
        }
        self.0.state.lock().failure.clone()
    }

    /// Waits until more than so many messages were sent.
    pub async fn sent_more_than(&self, count: u64) {
        loop {
            {
                let mut state = self.0.state.lock();
                if state.flow.counts().sent > count {
                    return;
                }
                state.is_awaited = true;
            }
            self.0.sent.notified().await;
        }
    }

    /// The counts, with the messages that have arrived although nobody reads now.
    pub fn counts(&self) -> MessageCounts {
        let mut state = self.0.state.lock();
        if state.failure.is_none()
            && let Err(error) = self.0.collect(&mut state, None)
        {
            self.0.fail(&mut state, &error);
        }
        state.flow.counts()
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        self.0.end(&mut self.0.state.lock());
    }
}
